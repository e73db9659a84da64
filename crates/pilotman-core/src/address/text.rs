//! Removes what editors and shells add to text: byte-order marks, UTF-16 encoding and quotes.

/// Straight quotes, which some env-file parsers keep, and curly quotes from word processors.
const QUOTES: [(char, char); 4] = [('"', '"'), ('\'', '\''), ('“', '”'), ('‘', '’')];

/// Decodes a text file. `Err` describes the problem.
pub(super) fn decode(bytes: &[u8]) -> Result<String, &'static str> {
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, text @ ..] => String::from_utf8(text.to_vec()).ok(),
        [0xFF, 0xFE, text @ ..] => String::from_utf16le(text).ok(),
        [0xFE, 0xFF, text @ ..] => String::from_utf16be(text).ok(),
        // Without a byte-order mark, a zero in one of the first two bytes indicates ASCII text encoded as UTF-16.
        [first, 0, ..] if *first != 0 => String::from_utf16le(bytes).ok(),
        [0, second, ..] if *second != 0 => String::from_utf16be(bytes).ok(),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    match text {
        Some(text) if text.contains('\0') => Err("is not text"),
        Some(text) => Ok(text),
        None => Err("is not UTF-8"),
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

    #[test]
    fn utf8_and_utf16_are_decoded() {
        let utf16 = |text: &str, write: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(write).collect::<Vec<u8>>();
        for text in ["", "x", "p+w/d @%\r\n", "Paßwort", "🚂 x"] {
            assert_eq!(decode(text.as_bytes()).as_deref(), Ok(text));
            assert_eq!(decode(format!("\u{feff}{text}").as_bytes()).as_deref(), Ok(text));
            assert_eq!(decode(&utf16(&format!("\u{feff}{text}"), u16::to_le_bytes)).as_deref(), Ok(text));
            assert_eq!(decode(&utf16(&format!("\u{feff}{text}"), u16::to_be_bytes)).as_deref(), Ok(text));
        }
        assert_eq!(decode(&utf16("hunter2", u16::to_le_bytes)).as_deref(), Ok("hunter2"));
        assert_eq!(decode(&utf16("hunter2", u16::to_be_bytes)).as_deref(), Ok("hunter2"));
        // A Windows code page, a truncated character, and binary data.
        for (bytes, problem) in
            [(&b"Pa\xDFwort"[..], "is not UTF-8"), (b"\xFF\xFEx", "is not UTF-8"), (b"\0\0\0\0", "is not text")]
        {
            assert_eq!(decode(bytes), Err(problem), "{bytes:?}");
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
