//! Removes what editors and shells add to text: byte-order marks, UTF-16 encoding and quotes.

use std::fmt;

/// Straight quotes, which some env-file parsers keep, and curly quotes from word processors.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// The text of a file.
pub struct Decoded {
    /// Has the replacement character in place of invalid bytes.
    pub text: String,
    /// The name of the encoding, if some bytes are invalid in it.
    broken_encoding: Option<&'static str>,
}

/// The text may be a password.
impl fmt::Debug for Decoded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Decoded").finish_non_exhaustive()
    }
}

impl Decoded {
    /// Decodes UTF-8, unless a byte order mark names another encoding.
    pub fn new(bytes: &[u8]) -> Self {
        let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
        Self { text: text.into_owned(), broken_encoding: has_errors.then(|| encoding.name()) }
    }

    /// Says why a `part` of the text is not what its author wrote, if it isn't.
    pub fn problem_in(&self, part: &str) -> Option<String> {
        if part.contains('\0') {
            return Some("has zero bytes, like binary data or UTF-16 without a byte order mark".to_owned());
        }
        let encoding = self.broken_encoding.filter(|_| part.contains(char::REPLACEMENT_CHARACTER))?;
        Some(format!("is not valid {encoding}"))
    }
}

/// Returns the text without surrounding whitespace, a byte-order mark, and one pair of quotes.
pub fn unquote(text: &str) -> &str {
    fn trimmed(text: &str) -> &str {
        text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
    }
    let text = trimmed(text);
    let quoted = QUOTES.iter().find_map(|(open, close)| text.strip_prefix(*open)?.strip_suffix(*close));
    quoted.map_or(text, trimmed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(bytes: &[u8]) -> Result<String, String> {
        let file = Decoded::new(bytes);
        file.problem_in(&file.text).map_or(Ok(file.text), Err)
    }

    #[test]
    fn utf8_and_marked_utf16_are_decoded() {
        let utf16 = |text: &str, write: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(write).collect::<Vec<u8>>();
        for text in ["", "x", "p+w/d @%\r\n", "Paßwort", "🚂 x", "\u{fffd}"] {
            assert_eq!(decode(text.as_bytes()).as_deref(), Ok(text));
            assert_eq!(decode(format!("\u{feff}{text}").as_bytes()).as_deref(), Ok(text));
            assert_eq!(decode(&utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)).as_deref(), Ok(text));
            assert_eq!(decode(&utf16(&format!("\u{feff}{text}"), u16::to_be_bytes)).as_deref(), Ok(text));
        }
        for (bytes, problem) in [
            (&b"Pa\xDFwort"[..], "is not valid UTF-8"),
            (b"\xFF\xFEx", "is not valid UTF-16LE"),
            (&utf16("hunter2", u16::to_le_bytes), "without a byte order mark"),
            (&utf16("Paßwort", u16::to_be_bytes), "without a byte order mark"),
        ] {
            assert!(decode(bytes).unwrap_err().contains(problem), "{bytes:?}");
        }
    }

    #[test]
    fn unquote_removes_only_outer_quotes_and_spaces() {
        for (text, expected) in [
            ("a", "a"),
            (" a b\r\n", "a b"),
            ("\"a\"", "a"),
            ("\u{feff}'a\"'", "a\""),
            (" \" a \" ", "a"),
            ("“a”", "a"),
            ("\"\"a\"\"", "\"a\""),
            ("\"a", "\"a"),
            ("a\"", "a\""),
            ("\"", "\""),
            ("\"\"", ""),
            (" \n", ""),
        ] {
            assert_eq!(unquote(text), expected, "{text:?}");
        }
    }
}
