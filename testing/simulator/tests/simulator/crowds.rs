//! Crowds on a store make progress.

use std::collections::BTreeMap;

use pilotman_simulator::history::{Answer, Entry, Event, Mode};
use pilotman_simulator::{Report, Run, is_crowd};

/// No crowd has a fault that excuses a loss. Beyond the lock's capacity, the checkers would allow one.
fn assert_no_losses(count: usize) {
    for report in (0..).filter(|seed| is_crowd(*seed)).take(count).map(|seed| Run::new(seed).simulate()) {
        assert!(report.is_clean(), "{report}");
        let loss = report.history.entries.iter().find(|entry| matches!(entry.event, Event::Lost(_)));
        assert_eq!(loss, None, "{report}");
        if !report.history.guarantees.is_overloaded {
            assert_rough_order(&report);
        }
    }
}

/// A waiter has as much time to join the queue as any other write. No call that begins later may go first.
fn assert_rough_order(report: &Report) {
    let mut waiting = BTreeMap::new();
    for Entry { at, process, event } in &report.history.entries {
        match event {
            Event::Called { mode: Mode::Exclusive, .. } => _ = waiting.insert(process, *at),
            Event::Answered(_, Answer::Acquired(_)) => {
                let lead =
                    waiting.remove(process).zip(waiting.values().min()).map(|(own, first)| own.saturating_sub(*first));
                assert!(lead <= Some(report.history.guarantees.cleanup), "{lead:?} out of turn at {at:?}: {report}");
            }
            Event::Answered(..) | Event::Fault(..) => _ = waiting.remove(process),
            _ => {}
        }
    }
}

#[test]
fn a_few_crowds_lose_no_hold() {
    assert_no_losses(3);
}

#[test]
#[ignore = "long: runs crowds of up to 50 processes"]
fn many_crowds_lose_no_hold() {
    assert_no_losses(30);
}
