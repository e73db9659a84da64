//! Replaces `#[test]` in a test program that imports this crate with `#[macro_use]`.

#![forbid(unsafe_code)]

use proc_macro::{Delimiter, Group, TokenStream, TokenTree};

/// Declares a test whose body runs in `pilotman_testkit::harness::skip_if_missing`. The test must return `()`.
#[proc_macro_attribute]
pub fn test(_: TokenStream, function: TokenStream) -> TokenStream {
    let parse = |code: &str| code.parse::<TokenStream>().expect("valid tokens");
    let mut signature: Vec<TokenTree> = function.into_iter().collect();
    let mut closure = parse("||");
    closure.extend(signature.pop());
    let mut body = parse("::pilotman_testkit::harness::skip_if_missing");
    body.extend([TokenTree::from(Group::new(Delimiter::Parenthesis, closure))]);
    let mut test = parse("#[::core::prelude::v1::test]");
    test.extend(signature);
    test.extend([TokenTree::from(Group::new(Delimiter::Brace, body))]);
    test
}
