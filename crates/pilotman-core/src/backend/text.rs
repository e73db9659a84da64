//! Makes text from a server or another process safe to show.

/// Returns the first `max_chars` characters of `text`, with control and invisible characters escaped. Keeps quotes and
/// backslashes, which labels and server messages often contain.
pub fn printable(text: &str, max_chars: usize) -> String {
    let mut shown = String::new();
    for character in text.chars().take(max_chars) {
        if character.is_ascii_graphic() { shown.push(character) } else { shown.extend(character.escape_debug()) }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unprintable_characters_are_escaped() {
        assert_eq!(printable(r#"job="a\b" it's é"#, 100), r#"job="a\b" it's é"#);
        assert_eq!(printable("a\n\u{1b}[2J\u{202e}", 100), r"a\n\u{1b}[2J\u{202e}");
        assert_eq!(printable("é\nxyz", 2), r"é\n");
    }
}
