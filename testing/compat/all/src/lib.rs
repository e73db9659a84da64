//! Programs that need every feature.

pub mod inference;
pub mod macros;
pub mod v0_1_1;
pub mod v0_1_2;
pub mod v0_1_3;
pub mod v0_1_4;
