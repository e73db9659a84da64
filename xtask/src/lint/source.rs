//! A Rust file, as text and as tokens.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// A parsed Rust file.
pub(super) struct Source {
    pub(super) path: PathBuf,
    pub(super) text: String,
    pub(super) tokens: TokenStream,
}

impl Source {
    /// Reads and parses a file.
    ///
    /// # Errors
    ///
    /// Fails if it can't be read or is not Rust.
    pub(super) fn read(path: &Path) -> Result<Self> {
        let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        Self::parse(path, text)
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    ///
    /// Fails if it is not Rust.
    pub(super) fn parse(path: &Path, text: String) -> Result<Self> {
        let tokens: TokenStream = text.parse().map_err(|error: proc_macro2::LexError| {
            anyhow!("{}:{}: syntax error: {error}", path.display(), error.span().start().line)
        })?;
        Ok(Self { path: path.to_owned(), text, tokens })
    }
}

/// Calls `visit` for every list of sibling tokens: the top-level list, and the list inside each pair of brackets.
pub(super) fn for_each_token_list(tokens: &TokenStream, visit: &mut impl FnMut(&[TokenTree])) {
    let list: Vec<TokenTree> = tokens.clone().into_iter().collect();
    visit(&list);
    for tree in &list {
        if let TokenTree::Group(group) = tree {
            for_each_token_list(&group.stream(), visit);
        }
    }
}

/// Whether this token is the given identifier or keyword.
pub(super) fn is_ident(tree: Option<&TokenTree>, word: &str) -> bool {
    matches!(tree, Some(TokenTree::Ident(ident)) if ident == word)
}

/// Whether this token is the given punctuation character.
pub(super) fn is_punct(tree: Option<&TokenTree>, sign: char) -> bool {
    matches!(tree, Some(TokenTree::Punct(punct)) if punct.as_char() == sign)
}

/// Returns the inner tokens if this token is a `[…]` group, as in an attribute.
pub(super) fn bracketed(tree: Option<&TokenTree>) -> Option<Vec<TokenTree>> {
    match tree {
        Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Bracket => {
            Some(group.stream().into_iter().collect())
        }
        _ => None,
    }
}

/// Returns the 1-based line number of a token.
pub(super) fn line_of(tree: &TokenTree) -> usize {
    tree.span().start().line
}

#[cfg(test)]
pub(super) fn sample(text: &str) -> Source {
    Source::parse(Path::new("sample.rs"), text.to_owned()).unwrap()
}
