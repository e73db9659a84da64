//! Names stand for the same files, keys and rows as ever: releases that disagree don't exclude each other.

use crate::backends;
use crate::command::Scratch;

/// What `pilotman --backend URL name [-s|-x|--permits 3] NAME` of the release printed.
const RECORDED: &str = include_str!("documented/names.json");

#[test]
fn names_keep_their_physical_names() {
    let recorded: Vec<[String; 4]> = serde_json::from_str(RECORDED).unwrap();
    let (scratch, tested) = (Scratch::new(), backends::tested());
    let mut changed = Vec::new();
    for [url, kind, name, physical] in &recorded {
        if !tested.contains(&backends::kind_of(url)) {
            continue;
        }
        let mut arguments = vec!["--backend", url, "name"];
        arguments.extend(kind.split_whitespace());
        arguments.push(name);
        let ended = scratch.run(&arguments);
        if ended.status != 0 || ended.stdout.strip_suffix('\n') != Some(physical) {
            changed.push(format!("{arguments:?}: {:?} instead of {physical:?} {}", ended.stdout, ended.stderr));
        }
    }
    assert!(changed.is_empty(), "{} names have changed:\n{}", changed.len(), changed.join("\n"));
}
