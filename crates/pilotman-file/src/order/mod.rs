//! Decides who gets a contended lock next: the first waiter in the `queue`, a writer at the `gate`, or a polling
//! program in one of the free `turns`.

pub(crate) mod gate;
pub(crate) mod queue;
pub(crate) mod turns;
