//! Bursts fill the engine's slots.

use pilotman_simulator::history::{Event, History};
use pilotman_simulator::{Run, is_burst};

fn notes(history: &History, process: Option<usize>) -> impl Iterator<Item = &str> {
    let entries = history.entries.iter().filter(move |entry| entry.process == process);
    entries.filter_map(|entry| if let Event::Note(note) = &entry.event { Some(note.as_str()) } else { None })
}

/// Returns how many attempts process 0 sends to a server with leases, before that answers the first one.
fn first_wave(history: &History) -> usize {
    let attempts = notes(history, Some(0)).filter(|note| note.contains(r#"("acquire""#));
    attempts.take_while(|note| note.starts_with("sends")).count()
}

#[test]
fn acquires_and_jobs_wait_for_one_of_the_64_slots() {
    let mut unseen = vec!["workloads: [Burst]", "workloads: [Schedules]"];
    for seed in (0..10_000).filter(|seed| is_burst(*seed)) {
        let history = Run { is_traced: true, ..Run::new(seed) }.simulate().history;
        if first_wave(&history) == 64 {
            let plan = notes(&history, None).next().unwrap();
            unseen.retain(|workload| !plan.contains(workload));
        }
        if unseen.is_empty() {
            return;
        }
    }
    panic!("no seed with {unseen:?} fills the slots");
}
