//! Many readers share holds, and keep all guarantees.

use std::collections::BTreeSet;

use pilotman_simulator::history::{Event, History};
use pilotman_simulator::{Run, has_many_readers};

/// A read hold is never handed off, so two readers with one owner id have shared it.
fn has_shared_hold(history: &History) -> bool {
    let mut seen = BTreeSet::new();
    history.entries.iter().any(|entry| match &entry.event {
        Event::Note(note) => note.starts_with("reads as ") && !seen.insert(note),
        _ => false,
    })
}

#[test]
fn seeds_with_many_readers_pass_and_most_share_a_hold() {
    const SEEDS: usize = 40;
    let mut sharing = 0;
    for seed in (0..).filter(|seed| has_many_readers(*seed)).take(SEEDS) {
        let report = Run { is_traced: true, ..Run::new(seed) }.simulate();
        assert!(report.is_clean(), "{report}");
        sharing += usize::from(has_shared_hold(&report.history));
    }
    println!("{sharing} of {SEEDS} seeds share a hold");
    assert!(sharing > SEEDS / 2);
}
