//! Reaches the members of the ensemble: addresses, TLS, login, and what each member supports.

pub(crate) mod fallback;
pub(crate) mod four_letter;
pub(crate) mod members;
pub(crate) mod multi_read;
pub(crate) mod sasl;
pub(crate) mod tasks;
pub(crate) mod tcp;
pub(crate) mod tls;
pub(crate) mod tunnel;
