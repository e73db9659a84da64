//! Limits the length of source files, so that each covers one topic.

use super::Finding;
use super::source::Source;

const MAX_LINES: usize = 600;

/// Checks one file.
pub(super) fn check(source: &Source) -> Option<Finding> {
    let lines = source.text.lines().count();
    let message = format!("file has {lines} lines, but the limit is {MAX_LINES}: split it by topic");
    (lines > MAX_LINES).then(|| Finding::new(&source.path, 0, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lint::source::sample;

    #[test]
    fn line_limit_is_inclusive() {
        assert_eq!(check(&sample(&"\n".repeat(MAX_LINES))), None);
        assert!(check(&sample(&"\n".repeat(MAX_LINES + 1))).is_some());
    }
}
