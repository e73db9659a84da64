//! Fits text to the width of a terminal.

use unicode_width::UnicodeWidthStr;

/// Returns the number of columns of standard output. A pipe or a file has no limit.
pub(crate) fn columns() -> usize {
    let size = terminal_size::terminal_size_of(std::io::stdout());
    size.map_or(usize::MAX, |(width, _)| usize::from(width.0))
}

/// Formats a message for standard error. A terminal would break its lines in the middle of a word. A log gets them
/// whole.
pub(crate) fn message(text: &str) -> String {
    let size = terminal_size::terminal_size_of(std::io::stderr());
    let columns = size.map_or(usize::MAX, |(width, _)| usize::from(width.0));
    let (first, list) = text.split_once('\n').unwrap_or((text, ""));
    let mut page = wrap("pilotman: ", first, 2, columns);
    page.extend(list.lines().map(|item| wrap("", item, 4, columns)));
    page
}

/// Breaks `text` at spaces into lines of at most `columns`. The first line starts with `first`, and the others are
/// indented by `indent`. A long word stays whole, so that it can be copied.
pub(crate) fn wrap(first: &str, text: &str, indent: usize, columns: usize) -> String {
    let mut page = first.to_owned();
    let mut used = first.width();
    for (index, word) in text.split(' ').enumerate() {
        if index > 0 {
            let fits = used + 1 + word.width() <= columns;
            page += &if fits { " ".to_owned() } else { format!("\n{:indent$}", "") };
            used = if fits { used + 1 } else { indent };
        }
        page += word;
        used += word.width();
    }
    page + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_at_spaces_and_keep_long_words() {
        assert_eq!(wrap("> ", "one two three /a/long/path x", 1, 9), "> one two\n three\n /a/long/path\n x\n");
        assert_eq!(wrap("", "a  b", 2, usize::MAX), "a  b\n");
        assert_eq!(wrap("", "漢漢 漢漢", 0, 8), "漢漢\n漢漢\n");
    }
}
