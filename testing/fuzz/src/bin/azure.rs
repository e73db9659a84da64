//! Azure connection strings: the order of their parts doesn't matter, and no key or signature shows.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::azure::AzureBlob;
use pilotman_core::address::unquote;
use pilotman_fuzz::assert_hides_secret;

fuzz_target!(|text: &str| {
    let parse = |text: &str| AzureBlob::connection_string(text, "locks");
    let show = |text: &str| parse(text).ok().map(|parsed| format!("{parsed:?}"));
    // The semicolons keep a quote in the first or last part from enclosing the whole string.
    let reversed: Vec<_> = unquote(text).rsplit(';').collect();
    assert_eq!(show(text), show(&format!(";{};", reversed.join(";"))));

    assert_hides_secret(|secret| parse(&format!("{text};AccountKey={secret}")));
    assert_hides_secret(|secret| parse(&format!("SharedAccessSignature=sig={secret}&{text}")));
    assert_hides_secret(|secret| parse(&format!("BlobEndpoint=https://a.example/?sig={secret}&{text}")));
});
