//! The callers of one process that have missed the same value. Together they are a *flight*.

use std::pin::pin;
use std::sync::{Arc, Mutex};

use foldhash::HashMap;
use tokio::sync::{OwnedMutexGuard, SetOnce};

use crate::Name;
use crate::select::{Either, either};
use crate::sync::lock;

/// The flights of an engine, by the name of their mutex. A flight is removed when its last member leaves.
#[derive(Default)]
pub(crate) struct Flights(Mutex<HashMap<Name, Entry>>);

#[derive(Default)]
struct Entry {
    flight: Arc<Flight>,
    members: usize,
}

#[derive(Default)]
struct Flight {
    /// Held by the one member that repeats its look-up.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Set when a member has the value.
    ended: SetOnce<()>,
}

impl Flights {
    pub(super) fn join<'a>(&'a self, name: &'a Name) -> Member<'a> {
        let mut flights = lock(&self.0);
        let entry = flights.entry(name.clone()).or_default();
        // The value of a flight that has ended may have expired since.
        if entry.flight.ended.initialized() {
            entry.flight = Arc::default();
        }
        entry.members += 1;
        Member { flights: self, name, flight: entry.flight.clone(), turn: None }
    }
}

/// One caller's part in a flight. Dropping it passes the turn on, however the caller has ended.
pub(super) struct Member<'a> {
    flights: &'a Flights,
    name: &'a Name,
    flight: Arc<Flight>,
    turn: Option<OwnedMutexGuard<()>>,
}

impl Member<'_> {
    /// Waits until it is this member's turn to repeat the look-up. Returns `false` if the flight ends first.
    pub(super) async fn await_turn(&mut self) -> bool {
        if self.turn.is_none() {
            let turn = pin!(self.flight.turn.clone().lock_owned());
            match either(pin!(self.flight.ended.wait()), turn).await {
                Either::First(_) => return false,
                Either::Second(turn) => self.turn = Some(turn),
            }
        }
        true
    }

    /// Completes when a member has the value.
    pub(super) async fn ended(&self) {
        self.flight.ended.wait().await;
    }

    /// Tells the other members that the value is there.
    pub(super) fn end_flight(&self) {
        // An error only means that another member was first.
        _ = self.flight.ended.set(());
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        let mut flights = lock(&self.flights.0);
        let Some(entry) = flights.get_mut(self.name) else { return };
        entry.members -= 1;
        if entry.members == 0 {
            flights.remove(self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_member_starts_a_new_flight_and_the_last_one_removes_the_name() {
        let (flights, name) = (Flights::default(), Name::new("a").unwrap());
        let early = flights.join(&name);
        early.end_flight();
        let late = flights.join(&name);
        assert!(!late.flight.ended.initialized());

        drop(early);
        assert!(Arc::ptr_eq(&flights.join(&name).flight, &late.flight));
        drop(late);
        assert!(lock(&flights.0).is_empty());
    }
}
