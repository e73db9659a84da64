//! Runs the conformance suite on the store that the crate's page shows.

mod directory;

use directory::Directory;
use pilotman_conformance::UnderTest;
use pilotman_store::StoreBackend;

fn main() -> std::process::ExitCode {
    let path = |place: &str| std::env::temp_dir().join(format!("pilotman-store-{place}"));
    let connect = move |place: &str| {
        if place != "listing" {
            std::fs::create_dir_all(path(place)).unwrap();
        }
        StoreBackend::new(Directory(path(place)))
    };
    // A write that was cancelled may still be running, so a failure is possible, and harmless.
    let clean_up = move |place: &str| drop(std::fs::remove_dir_all(path(place)));
    pilotman_conformance::main(
        UnderTest::new("directory", connect).clean_up(clean_up).names(300).waiters(200).async_only(),
    )
}
