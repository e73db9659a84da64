//! Rejects disabled tests, and comments that mark broken code. Clippy rejects `todo!` and `unimplemented!`.

use proc_macro2::TokenTree;

use super::Finding;
use super::source::{self, Source, bracketed, is_ident, is_punct};

/// The marker for broken code, split in two so that this file passes its own lint.
const FIX_MARKER: &str = concat!("FIX", "ME");

/// Checks one file.
pub(super) fn check(source: &Source) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in source.text.lines().enumerate() {
        if line.contains(FIX_MARKER) {
            findings.push(Finding::new(
                &source.path,
                index + 1,
                format!("{FIX_MARKER} comments are not allowed: fix the problem"),
            ));
        }
    }
    // Scan tokens rather than text, to ignore mentions in strings but still find uses in macro bodies.
    source::for_each_token_list(&source.tokens, &mut |list| {
        for (index, tree) in list.iter().enumerate() {
            if let Some(message) = violation_at(list, index) {
                findings.push(Finding::new(&source.path, source::line_of(tree), message));
            }
        }
    });
    findings
}

fn violation_at(list: &[TokenTree], index: usize) -> Option<String> {
    if is_punct(list.get(index), '#') {
        let attribute = bracketed(list.get(index + 1))?;
        let is_conditionally_ignored = is_ident(attribute.first(), "cfg_attr")
            && matches!(attribute.get(1), Some(TokenTree::Group(group))
                if group.stream().into_iter().any(|tree| is_ident(Some(&tree), "ignore")));
        // `#[ignore]` is allowed on a slow test, because `cargo xtask test --full` still runs it.
        let is_long = matches!(attribute.get(2), Some(reason) if reason.to_string().starts_with("\"long: "));
        if (is_ident(attribute.first(), "ignore") && !is_long) || is_conditionally_ignored {
            return Some("test is ignored: enable it, or use `#[ignore = \"long: …\"]` if it is just slow".to_owned());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count_findings(text: &str) -> usize {
        check(&source::sample(text)).len()
    }

    #[test]
    fn marker_of_broken_code_is_found() {
        assert_eq!(count_findings(&format!("// {FIX_MARKER}: wrong\nfn f() {{}}")), 1);
    }

    #[test]
    fn ignored_tests_are_found() {
        assert_eq!(count_findings("#[test]\n#[ignore]\nfn f() {}"), 1);
        assert_eq!(count_findings("#[test]\n#[ignore = \"slow\"]\nfn f() {}"), 1);
        assert_eq!(count_findings("#[test]\n#[cfg_attr(windows, ignore)]\nfn f() {}"), 1);
        assert_eq!(count_findings("mod m { #[ignore] fn f() {} }"), 1);
        assert_eq!(count_findings("#[test]\n#[ignore = \"long: a hundred restarts\"]\nfn f() {}"), 0);
    }

    #[test]
    fn identifiers_and_strings_are_not_flagged() {
        assert_eq!(count_findings("fn f() { let ignore = \"#[ignore]\"; }"), 0);
        assert_eq!(count_findings("#[allow(unused)] fn ignore(list: [u8; 2]) {}"), 0);
    }

    #[test]
    fn finding_has_the_correct_line_number() {
        assert_eq!(check(&source::sample("\n#[test]\n#[ignore]\nfn f() {}"))[0].line, 3);
    }
}
