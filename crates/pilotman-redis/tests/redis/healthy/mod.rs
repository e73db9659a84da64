//! Healthy setups, which the defences against lost data must not delay, refuse or stop. Each runs on every version.

mod kept_locks;
mod no_delay;
mod no_refusal;
