//! Fills in the Markdown between `<!-- generated: NAME -->` and `<!-- end of generated: NAME -->`.

use anyhow::{Context, Result, bail};

const START: &str = "<!-- generated: ";
const END: &str = "<!-- end of generated: ";

/// Replaces each generated block of `text` with what `generate` returns for its name.
///
/// # Errors
///
/// Fails if a block's start or end marker is missing, or `generate` fails.
pub(super) fn fill(text: &str, mut generate: impl FnMut(&str) -> Result<String>) -> Result<String> {
    let mut new = String::new();
    let mut lines = text.split_inclusive('\n');
    while let Some(line) = lines.next() {
        new.push_str(line);
        if let Some(name) = marker_name(line, END) {
            bail!("generated block {name} has no start marker");
        }
        let Some(name) = marker_name(line, START) else { continue };
        // Stop at the next marker of any kind, so that an unterminated block can't swallow the next one.
        let next = lines.find(|line| marker_name(line, START).or(marker_name(line, END)).is_some());
        let end = next.filter(|line| marker_name(line, END) == Some(name));
        let end = end.with_context(|| format!("generated block {name} is missing `{END}{name} -->`"))?;
        // Without the blank lines, Markdown wouldn't recognize a table next to the comment.
        new.push_str(&format!("\n{}\n\n", generate(name)?.trim_end()));
        new.push_str(end);
    }
    Ok(new)
}

/// Returns the block name if the line is a marker that begins with `prefix`.
fn marker_name<'a>(line: &'a str, prefix: &str) -> Option<&'a str> {
    line.trim_end().strip_prefix(prefix)?.strip_suffix(" -->")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn uppercase_name(name: &str) -> Result<String> {
        Ok(format!("{}!\n", name.to_uppercase()))
    }

    #[test]
    fn only_generated_blocks_are_replaced() {
        let text = "a\n<!-- generated: x -->\nold\n<!-- end of generated: x -->\nb";
        let new = fill(text, uppercase_name).unwrap();
        assert_eq!(new, "a\n<!-- generated: x -->\n\nX!\n\n<!-- end of generated: x -->\nb");
        assert_eq!(fill(&new, uppercase_name).unwrap(), new, "filling twice changes nothing");
        assert_eq!(fill("no block\r\n", uppercase_name).unwrap(), "no block\r\n");
    }

    #[test]
    fn unmatched_marker_is_an_error() {
        assert!(fill("<!-- generated: x -->\nold\n", uppercase_name).is_err());
        assert!(fill("old\n<!-- end of generated: x -->\n", uppercase_name).is_err());
        assert!(fill("<!-- generated: x -->\n<!-- end of generated: y -->\n", uppercase_name).is_err());
        let open = "<!-- generated: x -->\nkept\n<!-- generated: x -->\n<!-- end of generated: x -->\n";
        assert!(fill(open, uppercase_name).is_err());
    }

    #[test]
    fn unknown_block_is_an_error() {
        let text = "<!-- generated: x -->\n<!-- end of generated: x -->\n";
        assert!(fill(text, |name| bail!("no {name}")).is_err());
    }
}
