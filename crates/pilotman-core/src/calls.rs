//! The time limits and the order of calls to a backend. The engine and the backends both build on this module.
//!
//! Each call has a [budget]. New attempts pass the [admission], which hands out [slots], and [deadlines] end what takes
//! too long. A caller's own [lateness] doesn't count against the server. Many calls that ask the same question
//! are [merged](merging).

pub(crate) mod admission;
pub(crate) mod budget;
pub(crate) mod deadlines;
pub(crate) mod lateness;
pub(crate) mod merging;
pub(crate) mod slots;
pub(crate) mod timetable;
