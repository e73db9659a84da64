//! The code blocks of a Markdown page.

/// A code block between two lines of backticks (Markdown's *fences*).
#[derive(Debug)]
pub(crate) struct Block {
    /// The 1-based line number of the opening fence.
    pub(crate) line: usize,
    /// The info string after the opening fence, such as `rust,no_run`.
    pub(crate) info: String,
    /// The text between the fences.
    pub(crate) code: String,
}

impl Block {
    /// Returns whether the block has this language or attribute, such as `rust` or `no_run`.
    pub(crate) fn is(&self, tag: &str) -> bool {
        self.info.split(',').any(|word| word == tag)
    }
}

/// Returns the fenced blocks of a page.
pub(crate) fn blocks(text: &str) -> Vec<Block> {
    let mut found = Vec::new();
    let mut lines = text.lines().enumerate();
    while let Some((index, line)) = lines.next() {
        if let Some(info) = line.strip_prefix("```") {
            let code = lines.by_ref().map(|(_, line)| line).take_while(|line| !line.starts_with("```"));
            let code = code.fold(String::new(), |code, line| code + line + "\n");
            found.push(Block { line: index + 1, info: info.to_owned(), code });
        }
    }
    found
}
