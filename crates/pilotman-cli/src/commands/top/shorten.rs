//! Shortens the texts of a column, and marks each cut.

use std::collections::HashMap;

use unicode_width::{UnicodeWidthChar, UnicodeWidthStr};

/// Returns as many of the characters as fit into `width`.
fn take(characters: impl Iterator<Item = char>, width: usize) -> Vec<char> {
    let mut used = 0;
    let fits = |character: &char| {
        used += character.width().unwrap_or(0);
        used <= width
    };
    characters.take_while(fits).collect()
}

/// Cuts off the end of a text that is too wide.
pub(super) fn cut_end(text: &str, width: usize) -> String {
    if text.width() <= width {
        text.to_owned()
    } else {
        String::from_iter(take(text.chars(), width.saturating_sub(1))) + "…"
    }
}

fn cut_middle(text: &str, width: usize) -> String {
    if text.width() <= width {
        return text.to_owned();
    }
    let room = width.saturating_sub(1);
    let end = take(text.chars().rev(), room.div_ceil(2));
    take(text.chars(), room / 2).into_iter().chain(['…']).chain(end.into_iter().rev()).collect()
}

/// Cuts the middle out of names that are too wide. Names that would then look alike lose their common start instead.
pub(super) fn cut_names(names: &[String], width: usize) -> Vec<String> {
    let mut shown: Vec<String> = names.iter().map(|name| cut_middle(name, width)).collect();
    let mut alike: HashMap<String, Vec<usize>> = HashMap::new();
    for (index, text) in shown.iter().enumerate() {
        alike.entry(text.clone()).or_default().push(index);
    }
    for group in alike.values().filter(|group| group.iter().any(|index| names[*index] != names[group[0]])) {
        let common =
            |index: &usize| names[*index].chars().zip(names[group[0]].chars()).take_while(|(a, b)| a == b).count();
        // Keep some context before the first difference.
        let skipped = group.iter().map(common).min().unwrap_or(0).saturating_sub(width / 3);
        for index in group {
            shown[*index] = cut_end(&String::from_iter("…".chars().chain(names[*index].chars().skip(skipped))), width);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_names_are_marked_and_stay_apart() {
        let cut = |names: &[&str]| cut_names(&names.iter().map(ToString::to_string).collect::<Vec<_>>(), 9);
        assert_eq!(cut(&["short", "report:eu-1", "report:eu-2"]), ["short", "repo…eu-1", "repo…eu-2"]);
        assert_eq!(cut(&["report:eu-1:daily", "report:eu-2:daily"]), ["…eu-1:da…", "…eu-2:da…"]);
        assert_eq!(cut(&["漢漢漢漢漢漢"]), ["漢漢…漢漢"]);
        assert_eq!([cut_end("abc", 3), cut_end("abcd", 3), cut_end("a", 0)], ["abc", "ab…", "…"]);
    }
}
