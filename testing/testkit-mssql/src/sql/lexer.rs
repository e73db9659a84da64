//! Splits SQL text into tokens.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Token {
    /// A keyword or unquoted name, in its original case.
    Word(String),
    /// A name in brackets or double quotes.
    Name(String),
    /// `@x` or `@@x`.
    Variable(String),
    Text(String),
    Number(i64),
    Binary(Vec<u8>),
    Symbol(&'static str),
}

const SYMBOLS: [&str; 17] = ["<>", "<=", ">=", "!=", "(", ")", ",", ";", ".", "=", "<", ">", "+", "-", "*", "/", "%"];

/// Returns the tokens of `text`, or an error that contains the invalid part.
pub(super) fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let characters: Vec<char> = text.chars().collect();
    let mut tokens = Vec::new();
    let mut position = 0;
    while let Some(&character) = characters.get(position) {
        let next = characters.get(position + 1).copied();
        if character.is_whitespace() || character == '\u{feff}' {
            position += 1;
        } else if character == '-' && next == Some('-') {
            position = (position..characters.len()).find(|&end| characters[end] == '\n').unwrap_or(characters.len());
        } else if character == '/' && next == Some('*') {
            position = skip_block_comment(&characters, position)?;
        } else if character == '\'' || (matches!(character, 'N' | 'n') && next == Some('\'')) {
            let (text, end) = quoted(&characters, if character == '\'' { position } else { position + 1 }, '\'')?;
            tokens.push(Token::Text(text));
            position = end;
        } else if character == '[' || character == '"' {
            let (name, end) = quoted(&characters, position, if character == '[' { ']' } else { '"' })?;
            tokens.push(Token::Name(name));
            position = end;
        } else if character == '0' && matches!(next, Some('x' | 'X')) {
            let end = (position + 2..characters.len())
                .find(|&end| !characters[end].is_ascii_hexdigit())
                .unwrap_or(characters.len());
            tokens.push(Token::Binary(hex(&characters[position + 2..end])));
            position = end;
        } else if character.is_ascii_digit() {
            let end =
                (position..characters.len()).find(|&end| !characters[end].is_ascii_digit()).unwrap_or(characters.len());
            let digits: String = characters[position..end].iter().collect();
            tokens.push(Token::Number(digits.parse().map_err(|_| digits)?));
            position = end;
        } else if character == '@' || character == '_' || character == '#' || character.is_alphabetic() {
            let is_word_character =
                |character: char| character.is_alphanumeric() || matches!(character, '@' | '_' | '#' | '$');
            let end = (position..characters.len())
                .find(|&end| !is_word_character(characters[end]))
                .unwrap_or(characters.len());
            let word: String = characters[position..end].iter().collect();
            tokens.push(if character == '@' { Token::Variable(word.to_lowercase()) } else { Token::Word(word) });
            position = end;
        } else {
            let found =
                SYMBOLS.iter().find(|known| known.chars().eq(characters[position..].iter().copied().take(known.len())));
            let found = found.ok_or_else(|| character.to_string())?;
            tokens.push(Token::Symbol(found));
            position += found.len();
        }
    }
    Ok(tokens)
}

/// Returns the position after a block comment. Comments nest.
fn skip_block_comment(characters: &[char], start: usize) -> Result<usize, String> {
    let (mut depth, mut position) = (0, start);
    while position + 1 < characters.len() {
        match (characters[position], characters[position + 1]) {
            ('/', '*') => (depth, position) = (depth + 1, position + 2),
            ('*', '/') => (depth, position) = (depth - 1, position + 2),
            _ => position += 1,
        }
        if depth == 0 {
            return Ok(position);
        }
    }
    Err("/*".to_owned())
}

/// Reads from the quote at `start` to the next `closing` character that isn't doubled. Returns the text between them,
/// and the position after the closing character.
fn quoted(characters: &[char], start: usize, closing: char) -> Result<(String, usize), String> {
    let mut text = String::new();
    let mut position = start + 1;
    while let Some(&character) = characters.get(position) {
        if character != closing {
            text.push(character);
            position += 1;
        } else if characters.get(position + 1) == Some(&closing) {
            text.push(closing);
            position += 2;
        } else {
            return Ok((text, position + 1));
        }
    }
    Err(text)
}

/// Decodes hex digits into bytes. If their number is odd, the first digit is a byte of its own.
fn hex(digits: &[char]) -> Vec<u8> {
    let digit = |character: char| u8::try_from(character.to_digit(16).unwrap_or(0)).unwrap_or(0);
    let odd = digits.len() % 2;
    let first = digits[..odd].iter().map(|&character| digit(character));
    first.chain(digits[odd..].chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1]))).collect()
}
