//! Limits the length of source files, so that each covers one topic.

use super::Finding;
use super::source::Source;

const MAX_LINES: usize = 600;

/// Checks one file.
pub(super) fn check(source: &Source) -> Option<Finding> {
    let lines = source.text.lines().count();
    let message = format!("{lines} lines, more than {MAX_LINES}: part it by ideas");
    (lines > MAX_LINES).then(|| Finding::new(&source.path, 0, message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lint::source::sample;

    #[test]
    fn a_file_may_have_the_limit_and_no_more() {
        assert_eq!(check(&sample(&"\n".repeat(MAX_LINES))), None);
        assert!(check(&sample(&"\n".repeat(MAX_LINES + 1))).is_some());
    }
}
