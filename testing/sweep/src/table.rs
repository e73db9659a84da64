//! Updates the table of results in the README of the sweep or the fault runs. It has one row for each backend.

use std::path::Path;
use std::{fs, io};

/// Replaces cells in the row of `backend`, from the column with the title `first_column` on. Adds a missing row.
///
/// # Errors
///
/// Fails if the page can't be read or written, or has no such column.
pub fn update(page: &Path, backend: &str, first_column: &str, values: &[String]) -> io::Result<()> {
    let text = with_cells(&fs::read_to_string(page)?, backend, first_column, values);
    fs::write(page, text.ok_or_else(|| io::Error::other(format!("{} has no column {first_column:?}", page.display())))?)
}

fn with_cells(text: &str, backend: &str, first_column: &str, values: &[String]) -> Option<String> {
    let mut lines: Vec<_> = text.lines().collect();
    let find_column = |line| cells(line).iter().position(|title| *title == first_column);
    let (header, column) = lines.iter().enumerate().find_map(|(index, &line)| Some((index, find_column(line)?)))?;
    let end = header + lines[header..].iter().take_while(|line| line.starts_with('|')).count();
    let index = (header..end).find(|&index| cells(lines[index]).first() == Some(&backend));
    let mut row = index.map_or(vec![backend], |index| cells(lines.remove(index)));
    row.resize(cells(lines[header]).len(), "");
    for (cell, value) in row.get_mut(column..column + values.len())?.iter_mut().zip(values) {
        *cell = value;
    }
    let row = format!("| {} |", row.join(" | "));
    lines.insert(index.unwrap_or(end), &row);
    Some(lines.join("\n") + "\n")
}

fn cells(line: &str) -> Vec<&str> {
    line.split_terminator('|').skip(1).map(str::trim).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_keeps_other_rows_and_columns() {
        let page = |rows| format!("Before.\n\n| backend | a | b |\n|---|---|---|\n{rows}\n\nAfter.\n");
        let update = |backend, column| with_cells(&page("| x | 1 | 2 |"), backend, column, &["9".to_owned()]);
        assert_eq!(update("x", "a"), Some(page("| x | 9 | 2 |")));
        assert_eq!(update("y", "b"), Some(page("| x | 1 | 2 |\n| y |  | 9 |")));
        assert_eq!(update("x", "c"), None);
    }
}
