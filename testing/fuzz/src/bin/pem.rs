//! Certificate files: the repair undoes what editors and shells do, and an accepted file yields PEM.

#![no_main]

use base64::prelude::{BASE64_STANDARD, Engine};
use libfuzzer_sys::fuzz_target;
use pilotman_core::address::{Query, UrlOption, normalize_pem, tls};

/// Alters the line breaks and the encoding, as the bits of `how` say.
fn alter(pem: &str, how: u8) -> Vec<u8> {
    // As from joining files that lack their last line break.
    let pem = if how & 1 == 0 { pem.to_owned() } else { pem.replace("-\n-----BEGIN", "------BEGIN") };
    let line_break = ["\n", "\r\n", "\\n", "\\r\\n", "\n    ", " \n", "\n\t", "\t\r\n "][usize::from(how >> 1 & 7)];
    let pem = pem.trim_end().replace('\n', line_break);
    let marked = format!("\u{feff}{pem}");
    match how >> 4 & 3 {
        0 => pem.into_bytes(),
        1 => marked.into_bytes(),
        2 => marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        _ => marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
    }
}

fuzz_target!(|input: &[u8]| {
    let [how, content @ ..] = input else { return };
    let lines: String = content.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    let pem = format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n").repeat(2);
    assert_eq!(normalize_pem(&alter(&pem, *how)), pem);

    std::fs::write(pilotman_fuzz::directory().join("file"), content).unwrap();
    let option = |names| UrlOption { names, default: "", description: "" };
    let mut query = Query::new(["ca", "certificate", "key"].map(|name| (name.to_owned(), "file".to_owned())).into());
    if let Ok(Some(file)) = tls::authorities(&mut query, option(&["ca"])) {
        let pem = String::from_utf8(file.read().unwrap()).unwrap();
        assert!(pem.lines().any(|line| line.starts_with("-----BEGIN ") && line.contains("CERTIFICATE-")), "{pem}");
    }
    if let Ok(Some(files)) = tls::identity(&mut query, option(&["certificate"]), option(&["key"])) {
        let pem = String::from_utf8(files.read().unwrap().1).unwrap();
        assert!(pem.contains("PRIVATE KEY-") && !pem.contains("\n-----BEGIN ENCRYPTED PRIVATE KEY-"), "{pem}");
    }
});
