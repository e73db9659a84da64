//! The engine's remote paths under simulated time: the memory backend behind [`Faulty`], with a clock and a runtime
//! that the test drives. Everything is deterministic, so the tests check exact times and counts.

mod direct;
mod leases;
mod outage;
mod waiting;
mod work;
mod world;
