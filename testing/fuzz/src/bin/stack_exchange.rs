//! StackExchange.Redis connection strings: a password arrives unchanged, and never shows.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::redis::URL_FORMAT;
use pilotman_core::address::{secret, split_scheme, unquote};
use pilotman_fuzz::assert_hides_secret;

fuzz_target!(|text: &str| {
    if !text.is_empty() && !text.contains(',') && unquote(text) == text {
        let mut address = URL_FORMAT.address(&format!("host,password={text}")).unwrap();
        assert_eq!(secret::take(&mut address.query, secret::PASSWORD, None).unwrap().as_deref(), Some(text));
    }
    // URLs have their own target.
    if split_scheme(text).is_some() {
        return;
    }
    let _ = URL_FORMAT.open(text);
    assert_hides_secret(|secret| URL_FORMAT.open(&format!("{text},password={secret}")));
    // The rest of a password that has a comma.
    assert_hides_secret(|secret| URL_FORMAT.open(&format!("host,password=a,{secret}{text}")));
});
