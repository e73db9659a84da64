//! Programs as users wrote them, with nothing but the default features.

mod asynchronous;
mod blocking;
mod errors;
mod files;
mod primitives;
mod provider;
mod setup;
mod v0_1_1;
mod v0_1_2;
mod v0_1_3;
