#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod api;
mod case;
mod cases;
mod child_process;
mod context;
#[cfg(test)]
mod dotnet;
pub mod faults;
#[cfg(test)]
mod mutation_tests;
mod repository;
mod runner;
mod under_test;

pub use runner::{main, main_all};
pub use under_test::{LeaseCases, LoseHold, UnderTest};
