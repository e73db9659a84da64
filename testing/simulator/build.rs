//! Copies the source of `pilotman-store`, and puts a switch for each deliberate defect into the copy.
//!
//! The protocol's rules can't be broken from outside, and the published source should have no switches. With all
//! switches off, the copy does what the crate does. If the text that a switch needs has changed, the build fails.

use std::fmt::Write as _;
use std::path::Path;
use std::{env, fs, io};

const SOURCE: &str = "../../crates/pilotman-store/src";

/// A variant of `Defect`, the file and the expression that it changes, and what it computes instead.
const SWITCHES: [(&str, &str, &str, &str); 9] = [
    ("SameNonce", "requests", "self.environment().random.next()", "7"),
    (
        "FailedWriteCounts",
        "change",
        "self.operation.note_in_doubt(nonce, result)",
        "if matches!(next, Next::Retry) {
            return Ok(result);
        }
        self.operation.note_in_doubt(nonce, result)",
    ),
    (
        "ErrorIsContention",
        "acquire",
        "self.poll(&contender, None).await?",
        "let Ok(outcome) = self.poll(&contender, None).await else {
            return Ok(Outcome::Contended { retry_after: None });
        };
        outcome",
    ),
    ("ClientClock", "view", "object.written.map(stamp)", "Some(requests.now().as_nanos() / 1000)"),
    ("AbandonOnlyReads", "holds", "!was_overwritten", "false"),
    ("TokenNotWritten", "holds", "draft.record.next_token(draft.store_time)", "draft.record.token + 1"),
    ("TokenNotWritten", "holds", "minted.is_some()", "false"),
    ("TokenIgnoresClock", "lock_record", "self.token.saturating_add(1).max(now)", "self.token + 1"),
    ("WatchWithoutTimer", "acquire", "until.since(now)", "Duration::from_secs(3600)"),
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={SOURCE}");
    let out = Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).to_owned();
    let mut root = String::new();
    let library = fs::read_to_string(format!("{SOURCE}/lib.rs"))?;
    // The copy has neither the crate's attributes and front page, nor the manual that the crate tests at its end.
    let lines = library.lines().filter(|line| !line.starts_with("#!") && !line.starts_with("//!"));
    for line in lines.take_while(|line| *line != "#[cfg(doctest)]") {
        if let Some(module) = line.strip_prefix("mod ").and_then(|rest| rest.strip_suffix(';')) {
            let path = out.join(format!("{module}.rs"));
            fs::write(&path, with_switches(module, &fs::read_to_string(format!("{SOURCE}/{module}.rs"))?))?;
            let _ = writeln!(root, "#[path = {path:?}]");
        }
        let _ = writeln!(root, "{line}");
    }
    fs::write(out.join("protocol.rs"), root)
}

fn with_switches(module: &str, source: &str) -> String {
    let mut source = source.replace("crate::", "crate::services::store::protocol::");
    for (defect, _, original, changed) in SWITCHES.into_iter().filter(|switch| switch.1 == module) {
        assert_eq!(source.matches(original).count(), 1, "{module}.rs must contain `{original}` once, for {defect}");
        let is_on = format!("crate::services::store::has_defect(crate::Defect::{defect})");
        source = source.replace(original, &format!("(if {is_on} {{ {changed} }} else {{ {original} }})"));
    }
    source
}
