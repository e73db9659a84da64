//! Uses the build dependencies, so that Cargo doesn't warn of them. They are there only for their features.

use proc_macro2 as _;
use syn as _;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
