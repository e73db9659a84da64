//! Splits SQL text into tokens.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Token {
    /// A word as it is written.
    Word(String),
    /// A name in brackets or double quotes.
    Name(String),
    /// `@x` or `@@x`.
    Variable(String),
    Text(String),
    Number(i64),
    Binary(Vec<u8>),
    Sign(&'static str),
}

const SIGNS: [&str; 17] = ["<>", "<=", ">=", "!=", "(", ")", ",", ";", ".", "=", "<", ">", "+", "-", "*", "/", "%"];

/// Returns the tokens of `text`, or the part that is invalid.
pub(super) fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let characters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let mut at = 0;
    while let Some(&character) = characters.get(at) {
        let next = characters.get(at + 1).copied();
        if character.is_whitespace() || character == '\u{feff}' {
            at += 1;
        } else if character == '-' && next == Some('-') {
            at = (at..characters.len()).find(|&end| characters[end] == '\n').unwrap_or(characters.len());
        } else if character == '/' && next == Some('*') {
            at = comment(&characters, at)?;
        } else if character == '\'' || (matches!(character, 'N' | 'n') && next == Some('\'')) {
            let (text, end) = quoted(&characters, if character == '\'' { at } else { at + 1 }, '\'')?;
            tokens.push(Token::Text(text));
            at = end;
        } else if character == '[' || character == '"' {
            let (name, end) = quoted(&characters, at, if character == '[' { ']' } else { '"' })?;
            tokens.push(Token::Name(name));
            at = end;
        } else if character == '0' && matches!(next, Some('x' | 'X')) {
            let end = (at + 2..characters.len())
                .find(|&end| !characters[end].is_ascii_hexdigit())
                .unwrap_or(characters.len());
            tokens.push(Token::Binary(hex(&characters[at + 2..end])));
            at = end;
        } else if character.is_ascii_digit() {
            let end = (at..characters.len()).find(|&end| !characters[end].is_ascii_digit()).unwrap_or(characters.len());
            let digits: String = characters[at..end].iter().collect();
            tokens.push(Token::Number(digits.parse().map_err(|_| digits)?));
            at = end;
        } else if character == '@' || character == '_' || character == '#' || character.is_alphabetic() {
            let part = |character: char| character.is_alphanumeric() || matches!(character, '@' | '_' | '#' | '$');
            let end = (at..characters.len()).find(|&end| !part(characters[end])).unwrap_or(characters.len());
            let word: String = characters[at..end].iter().collect();
            tokens.push(if character == '@' { Token::Variable(word.to_lowercase()) } else { Token::Word(word) });
            at = end;
        } else {
            let found = SIGNS.iter().find(|known| known.chars().eq(characters[at..].iter().copied().take(known.len())));
            let found = found.ok_or_else(|| character.to_string())?;
            tokens.push(Token::Sign(found));
            at += found.len();
        }
    }
    Ok(tokens)
}

/// Returns the position after a block comment. Comments nest.
fn comment(characters: &[char], start: usize) -> Result<usize, String> {
    let (mut depth, mut at) = (0, start);
    while at + 1 < characters.len() {
        match (characters[at], characters[at + 1]) {
            ('/', '*') => (depth, at) = (depth + 1, at + 2),
            ('*', '/') => (depth, at) = (depth - 1, at + 2),
            _ => at += 1,
        }
        if depth == 0 {
            return Ok(at);
        }
    }
    Err("/*".to_owned())
}

/// Reads from the quote at `start` to the next `end` that isn't doubled. Returns the text and the next position.
fn quoted(characters: &[char], start: usize, end: char) -> Result<(String, usize), String> {
    let mut text = String::new();
    let mut at = start + 1;
    while let Some(&character) = characters.get(at) {
        if character != end {
            text.push(character);
            at += 1;
        } else if characters.get(at + 1) == Some(&end) {
            text.push(end);
            at += 2;
        } else {
            return Ok((text, at + 1));
        }
    }
    Err(text)
}

fn hex(digits: &[char]) -> Vec<u8> {
    let digit = |character: char| u8::try_from(character.to_digit(16).unwrap_or(0)).unwrap_or(0);
    let odd = digits.len() % 2;
    let first = digits[..odd].iter().map(|&character| digit(character));
    first.chain(digits[odd..].chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1]))).collect()
}
