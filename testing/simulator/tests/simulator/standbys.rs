//! The seeds with standbys reach the states that they are for.

use std::collections::BTreeSet;

use pilotman_simulator::history::{Answer, Entry, Event, History};
use pilotman_simulator::{Run, has_standbys};

fn histories() -> impl Iterator<Item = History> {
    let seeds = (0..10_000).filter(|seed| has_standbys(*seed));
    seeds.map(|seed| Run { is_traced: true, ..Run::new(seed) }.simulate().history)
}

/// Returns whether a grant crossed the cancel of a wait that its caller still wanted, in a process with faults.
fn has_race_with_displacement(history: &History) -> bool {
    let mut faulty = BTreeSet::new();
    let mut last_departure = None;
    for Entry { at, process, event } in &history.entries {
        match event {
            Event::Fault(..) => _ = faulty.insert(process),
            Event::Answered(_, Answer::Acquired(_)) => {}
            Event::Answered(..) => last_departure = Some(*at),
            Event::Note(note) if note.ends_with("was granted despite its cancel") => {
                let is_displaced = last_departure.is_none_or(|left| *at > left + history.guarantees.linger);
                if is_displaced && faulty.contains(process) {
                    return true;
                }
            }
            _ => {}
        }
    }
    false
}

#[test]
fn displaced_waits_race_with_grants() {
    assert!(histories().any(|history| has_race_with_displacement(&history)));
}

#[test]
fn full_server_refuses_a_pool_that_has_sessions() {
    let mut entries = histories().flat_map(|history| history.entries);
    assert!(entries.any(|entry| entry.event == Event::LoginRefused { has_session: true }));
}
