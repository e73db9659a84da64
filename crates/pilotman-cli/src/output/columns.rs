//! Aligns text in columns without borders, which suits both a terminal and a mail from cron.

use unicode_width::UnicodeWidthStr;

const GAP: usize = 2;

/// The widths of a table's columns. A long table is measured first, and then printed line by line.
#[derive(Default)]
pub(crate) struct Columns(Vec<usize>);

impl Columns {
    /// Makes room for a row.
    pub(crate) fn fit<'a>(&mut self, row: impl IntoIterator<Item = &'a str>) {
        for (column, cell) in row.into_iter().enumerate() {
            match self.0.get_mut(column) {
                Some(width) => *width = cell.width().max(*width),
                None => self.0.push(cell.width()),
            }
        }
    }

    /// Returns the columns that `is_shown` selects by their index.
    pub(crate) fn only(&self, is_shown: impl Fn(usize) -> bool) -> Self {
        Self(self.0.iter().enumerate().filter(|(column, _)| is_shown(*column)).map(|(_, width)| *width).collect())
    }

    /// Returns the width of the longest line.
    pub(crate) fn width(&self) -> usize {
        self.0.iter().map(|width| width + GAP).sum::<usize>().saturating_sub(GAP)
    }

    pub(crate) fn line<'a>(&self, row: impl IntoIterator<Item = &'a str>) -> String {
        let mut line = String::new();
        for (cell, width) in row.into_iter().zip(&self.0) {
            line += cell;
            line.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.width()) + GAP));
        }
        format!("{}\n", line.trim())
    }
}

/// Renders a short table.
pub(crate) fn render<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    let lines = || [header].into_iter().chain(rows.iter().map(|row| row.each_ref().map(String::as_str)));
    let mut columns = Columns::default();
    lines().for_each(|row| columns.fit(row));
    lines().map(|row| columns.line(row)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_follow_the_width_on_the_screen() {
        let rows = [["漢漢漢", "1", ""], ["a", "22", "x"]].map(|row| row.map(str::to_owned));
        assert_eq!(render(["NAME", "N", "LAST"], &rows), "NAME    N   LAST\n漢漢漢  1\na       22  x\n");
    }
}
