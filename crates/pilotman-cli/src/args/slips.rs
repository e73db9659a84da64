//! Finds slips in a name, a tick or a period that would silently select another lock or run.
//!
//! Only the subcommands that acquire or await a lock check them, so that `status` and `release` reach every lock.

use pilotman::unstable::{has_variable, stray_character};

use super::period::Period;
use crate::text::printable;

/// Refuses a name from a script with Windows line ends. Its lock doesn't exclude the one that other scripts take.
pub(super) fn check_name(name: &str) -> Result<(), String> {
    if !name.ends_with('\r') {
        return Ok(());
    }
    Err(format!(
        "the name '{}' ends with a carriage return, so it would select another lock than intended; save the script, \
         or the file that sets the name, with Unix line ends",
        printable(name)
    ))
}

/// Refuses a tick that never changes, because every run but the first would be skipped.
pub(super) fn check_tick(tick: &str) -> Result<(), &'static str> {
    if !has_variable(tick) {
        return Ok(());
    }
    Err("the tick contains an unexpanded variable, so every later run would be skipped; use double quotes, and let a \
         shell run this command")
}

/// Returns a warning for each of the first few names that may be a slip. Such a name may also be meant.
pub(crate) fn name_warnings<'a>(names: impl IntoIterator<Item = &'a str>) -> Vec<String> {
    const MAX_NAMES: usize = 3;
    names.into_iter().filter_map(name_warning).take(MAX_NAMES).collect()
}

fn name_warning(name: &str) -> Option<String> {
    let (problem, advice) = if has_variable(name) {
        ("what looks like an unexpanded variable", "check the quotes, and that a shell runs this command")
    } else if stray_character(name).is_some() {
        ("stray white space or an invisible character", "check the text that it comes from")
    } else {
        return None;
    };
    let name = printable(name);
    Some(format!("the name '{name}' contains {problem}, so it may select another lock than intended; {advice}"))
}

/// Returns a warning if `--tick` or `--once-per` may have a slip.
pub(crate) fn tick_warning(tick: Option<&str>, once_per: Option<Period>) -> Option<String> {
    if let Some(Period::PartOfDay { length, has_unit: false }) = once_per {
        let number = length.as_secs_f64();
        return Some(format!("--once-per {number} means {number} seconds; add a unit, such as s, m or h"));
    }
    let tick = printable(tick.filter(|tick| stray_character(tick).is_some())?);
    Some(format!(
        "the tick '{tick}' contains an invisible character, so it may name another run than intended; check the text \
         that it comes from"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_suspicious_names_get_a_warning() {
        for name in ["nightly\n", " b", "a\u{a0}", "\u{feff}a", "job-$HOST", "a${B}", "$(date)", "%USERNAME%"] {
            assert!(name_warning(name).is_some(), "{name:?}");
        }
        for name in ["nightly backup", "Outer$Inner", "5$", "$5", "a?b=c&d", "50%-60%", "Zürich"] {
            assert!(name_warning(name).is_none(), "{name:?}");
        }
    }
}
