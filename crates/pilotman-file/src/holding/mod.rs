//! What belongs to a hold: its open file, its fencing token and the record of its holder.

pub(crate) mod hold;
pub(crate) mod owner;
pub(crate) mod token;
