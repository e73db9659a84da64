//! Keeps what the libraries hide from their documentation in each crate's module `unstable`.
//!
//! The author of a backend or a wrapper can't implement or forward what the documentation doesn't show.

use proc_macro2::TokenTree;

use super::Finding;
use super::source::{self, Source, bracketed, is_ident, is_punct};
use crate::workspace;

/// The hidden items that can't stand in a module, with their files.
const EXEMPT: [(&str, &str); 4] = [
    // A field.
    ("crates/pilotman-core/src/target.rs", "will_restart"),
    // The methods of a trait that users only name in bounds.
    ("crates/pilotman-core/src/election/term_return.rs", "failure"),
    ("crates/pilotman-core/src/election/term_return.rs", "into_output"),
    // A type that appears in the bounds of public functions.
    ("crates/pilotman-diesel/src/asynchronous.rs", "Adapter"),
];

const KEYWORDS: [&str; 11] = ["pub", "async", "const", "enum", "fn", "mod", "static", "struct", "trait", "type", "use"];

/// Checks one file.
pub(super) fn check(source: &Source) -> Vec<Finding> {
    let path = workspace::display(&source.path);
    if !path.starts_with("crates/") || !path.contains("/src/") || path.contains("/src/unstable") {
        return Vec::new();
    }
    let mut findings = Vec::new();
    source::for_each_token_list(&source.tokens, &mut |list| {
        for (index, tree) in list.iter().enumerate() {
            if !is_punct(Some(tree), '#') || !hides(list.get(index + 1)) {
                continue;
            }
            let name = item_name(&list[index..]).unwrap_or_default();
            let is_module = name == "unstable" && path.ends_with("/src/lib.rs");
            if !is_module && !EXEMPT.contains(&(&path, &name)) {
                let message = format!("`{name}` is hidden: document it, or move it to the crate's module `unstable`");
                findings.push(Finding::new(&source.path, source::line_of(tree), message));
            }
        }
    });
    findings
}

/// Returns whether these are the brackets of `#[doc(hidden)]`.
fn hides(brackets: Option<&TokenTree>) -> bool {
    let attribute = bracketed(brackets).unwrap_or_default();
    let [name, TokenTree::Group(arguments)] = &attribute[..] else { return false };
    is_ident(Some(name), "doc") && arguments.stream().into_iter().any(|word| is_ident(Some(&word), "hidden"))
}

/// Returns the first word that is no keyword. Attributes are in brackets, so their words don't count.
fn item_name(item: &[TokenTree]) -> Option<String> {
    let mut words = item.iter().filter(|tree| matches!(tree, TokenTree::Ident(_))).map(TokenTree::to_string);
    words.find(|word| !KEYWORDS.contains(&word.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(path: &str, text: &str) -> usize {
        check(&Source::parse(&workspace::root().join(path), text.to_owned()).unwrap()).len()
    }

    #[test]
    fn hidden_item_outside_of_unstable_is_found() {
        for text in [
            "impl Locks { #[doc(hidden)] #[must_use] pub async fn peek(&self) {} }",
            "pub struct Options { #[doc(hidden)] pub will_restart: bool }",
            "#[doc(hidden)] pub use line::RowWait;",
            "#[doc(hidden)] pub mod table;",
        ] {
            assert_eq!(count_findings("crates/pilotman-core/src/lib.rs", text), 1, "{text}");
            assert_eq!(count_findings("crates/pilotman-core/src/unstable/logs.rs", text), 0, "{text}");
        }
    }

    #[test]
    fn each_crate_may_hide_one_module() {
        let text = "#[doc(hidden)] pub mod unstable;";
        assert_eq!(count_findings("crates/pilotman-store/src/lib.rs", text), 0);
        assert_eq!(count_findings("crates/pilotman-store/src/line.rs", text), 1);
    }

    #[test]
    fn exempt_items_and_other_attributes_pass() {
        let text = "pub struct Options { #[doc(hidden)] pub will_restart: bool, #[doc(alias = \"hidden\")] pub a: u8 }";
        assert_eq!(count_findings("crates/pilotman-core/src/target.rs", text), 0);
    }
}
