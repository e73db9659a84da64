//! Speeds up startup on Linux with glibc.

use std::env;
use std::path::Path;
use std::process::Command;

/// Set this variable to keep the toolchain's defaults.
const OPT_OUT: &str = "PILOTMAN_DEFAULT_LINKING";

fn main() {
    println!("cargo::rerun-if-env-changed={OPT_OUT}");
    let variable = |name| env::var(name).unwrap_or_default();
    let (target, flags) = (variable("TARGET"), variable("CARGO_ENCODED_RUSTFLAGS"));
    // Cross builds, other linkers and distribution build flags may conflict with these arguments.
    let is_customized = !variable(OPT_OUT).is_empty()
        || !variable("RUSTC_LINKER").is_empty()
        || ["link", "relocation", "crt-static", "prefer-dynamic", "sanitizer"].iter().any(|word| flags.contains(word));
    if is_customized || target != variable("HOST") || !target.ends_with("-linux-gnu") {
        return;
    }
    // Linking the stack unwinder statically saves loading libgcc_s. `-static-libgcc` has no effect, because rustc links
    // libgcc_s explicitly.
    let found = Command::new("cc").arg("-print-file-name=libgcc_eh.a").output();
    if found.is_ok_and(|found| Path::new(String::from_utf8_lossy(&found.stdout).trim()).is_file()) {
        println!("cargo::rustc-link-arg-bins=-Wl,--whole-archive,-lgcc_eh,--no-whole-archive");
    }
}
