//! Tests how the engine handles a remote backend, under simulated time. [`Faulty`] makes the memory backend look
//! remote, and each test drives the clock and the runtime. Everything is deterministic, so the tests check exact times
//! and counts.

mod busy;
mod closing;
mod conversions;
mod direct;
mod late;
mod leases;
mod limits;
mod outage;
mod paused;
mod restored;
mod unsettled;
mod waiting;
mod work;
mod world;
