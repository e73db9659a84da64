//! The URLs of all backends: no panic, and no password in an error or in `Debug`.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman_core::address::{LOCK_OPTIONS, UrlFormat};
use pilotman_fuzz::{assert_hides_secret, may_name_other_file};

static FORMATS: std::sync::LazyLock<Vec<&UrlFormat>> = std::sync::LazyLock::new(|| {
    // libFuzzer's hook aborts at every panic, but the Oracle backend turns those of its driver's parser into errors.
    // A panic that nothing catches still counts.
    drop(std::panic::take_hook());
    pilotman::backends().iter().filter_map(|backend| backend.url_format).collect()
});

/// Replaces each `$` and the character after it with the name of one of the backend's options, and `=`.
fn with_option_names(text: &str, format: &UrlFormat) -> String {
    let options = format.options.iter().copied().flatten().chain(LOCK_OPTIONS);
    let names: Vec<_> = options.flat_map(|option| option.names).copied().collect();
    let (mut characters, mut expanded) = (text.chars(), String::new());
    while let Some(character) = characters.next() {
        match character {
            '$' => expanded.extend([names[characters.next().unwrap_or('$') as usize % names.len()], "="]),
            _ => expanded.push(character),
        }
    }
    expanded
}

// The first two bytes choose the backend and the scheme.
fuzz_target!(|input: &[u8]| {
    let [backend, scheme, rest @ ..] = input else { return };
    let format = FORMATS[usize::from(*backend) % FORMATS.len()];
    let scheme = format.schemes[usize::from(*scheme) % format.schemes.len()];
    let rest = with_option_names(&String::from_utf8_lossy(rest), format);
    if may_name_other_file(&rest) {
        return;
    }
    // Opening parses the URL and creates the backend, but doesn't start it.
    let _ = format.open(&format!("{scheme}://{rest}"));
    assert_hides_secret(|secret| format.open(&format!("{scheme}://user:{secret}@{rest}")));
    let separator = if rest.contains('?') { '&' } else { '?' };
    assert_hides_secret(|secret| format.open(&format!("{scheme}://{rest}{separator}password={secret}")));
});
