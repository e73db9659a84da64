//! Runs the conformance suite on the backend and the wrapper of the page *Add a backend*.

mod board;
mod counting;

use std::collections::HashMap;
use std::process::ExitCode;
use std::sync::{Arc, Mutex};

use board::Board;
use counting::Counting;
use pilotman_conformance::UnderTest;
use pilotman_core::memory::MemoryBackend;

fn main() -> ExitCode {
    // Instances in one place must share their locks.
    let servers = Mutex::new(HashMap::new());
    let board = UnderTest::new("board", move |place| {
        Board::new(Arc::clone(servers.lock().unwrap().entry(place.to_owned()).or_default()))
    });
    let counting =
        UnderTest::new("counting", |place| Counting { inner: MemoryBackend::shared(place), releases: Arc::default() });
    pilotman_conformance::main_all([board, counting])
}
