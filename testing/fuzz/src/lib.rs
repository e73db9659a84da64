//! What the fuzz targets share. No target connects to a server.

#![forbid(unsafe_code)]

use std::error::Error as _;
use std::fmt::{Debug, Write as _};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use percent_encoding::percent_decode_str;

/// Returns a directory for this process's files, which is also its working directory.
pub fn directory() -> &'static Path {
    static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
        let directory = std::env::temp_dir().join(format!("pilotman-fuzz-{}", std::process::id()));
        std::fs::create_dir(&directory).unwrap();
        std::env::set_current_dir(&directory).unwrap();
        directory
    });
    &DIRECTORY
}

/// Returns whether an option's value might name a file outside [`directory`]. Parsers read the files that options name.
pub fn may_name_other_file(text: &str) -> bool {
    directory();
    let mut text = text.replace(['\t', '\r', '\n'], "");
    // The options of a quorum can be URLs themselves.
    for _ in 0..2 {
        text = percent_decode_str(&text).decode_utf8_lossy().into_owned();
    }
    text.split(['=', '&', ';']).skip(1).any(|value| value.contains('/') && !value.contains("://"))
}

/// Asserts that neither the result nor the error of `parse` shows the secret that it gets as its argument.
#[track_caller]
pub fn assert_hides_secret<T: Debug>(parse: impl Fn(&str) -> pilotman::Result<T>) {
    // Both are valid base64, and survive case conversion.
    const SECRET: &str = "qzjxkvwq";
    const OTHER: &str = "wvkxjzqw";
    let show = |secret| match parse(secret) {
        Ok(parsed) => format!("{parsed:?}"),
        Err(error) => {
            let mut shown = format!("{error} {error:?}");
            for source in std::iter::successors(error.source(), |source| (*source).source()) {
                write!(shown, " {source}").unwrap();
            }
            shown
        }
    };
    let shown = show(SECRET);
    // The fuzzer can learn the secret, and put it into a part that isn't secret.
    assert!(!shown.contains(SECRET) || !show(OTHER).contains(OTHER), "{SECRET} shows in: {shown}");
}
