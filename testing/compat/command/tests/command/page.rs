//! Reads the tables of the pages in `documented`.

/// A table and the heading that it stands under.
#[derive(Debug)]
pub struct Table {
    pub heading: String,
    /// The rows below the line of dashes, each with its cells.
    pub rows: Vec<Vec<String>>,
}

/// The tables of a page, in their order.
pub fn tables(page: &str) -> Vec<Table> {
    let mut tables: Vec<Table> = Vec::new();
    let mut heading = "";
    let mut is_header = true;
    for line in page.lines() {
        if let Some(text) = line.strip_prefix("## ") {
            heading = text;
        }
        if !line.starts_with('|') {
            is_header = true;
        } else if line.starts_with("|-") || line.starts_with("| -") {
            tables.push(Table { heading: heading.to_owned(), rows: Vec::new() });
            is_header = false;
        } else if !is_header {
            tables.last_mut().expect("a table begins with a header").rows.push(cells(line));
        }
    }
    tables
}

/// The cells of a row. In a cell a bar is written `\|`.
fn cells(line: &str) -> Vec<String> {
    let hidden = line.trim().replace("\\|", "\0");
    let inner = hidden.trim_matches('|');
    inner.split('|').map(|cell| cell.trim().replace('\0', "|")).collect()
}

/// The texts of a cell that are marked as code.
pub fn code(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

#[test]
fn tables_are_read_with_their_headings() {
    let page = "# Page\n\n## one\n\n| a | b |\n|---|---|\n| `x` | `1\\|2` `3` |\n\n## two\ntext\n| c |\n| --- |\n| |\n";
    let found = tables(page);
    assert_eq!(found.len(), 2);
    assert_eq!((found[0].heading.as_str(), found[0].rows.len()), ("one", 1));
    assert_eq!(code(&found[0].rows[0][1]), ["1|2", "3"]);
    assert_eq!((found[1].heading.as_str(), &found[1].rows[0][..]), ("two", &[String::new()][..]));
}
