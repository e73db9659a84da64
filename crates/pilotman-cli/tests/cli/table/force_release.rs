//! Tests what `release --force` says if the lock changes after the command has shown its holder.

use std::process::Output;
use std::sync::{Arc, Mutex};

use pilotman::blocking::Locks;
use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};
use pilotman_testkit::servers::shared;

use crate::common::*;

fn table_url(port: u16) -> String {
    let url = shared("postgres").unwrap().url().replace(&format!(":{}/", server_port()), &format!(":{port}/"));
    format!("{url}?scope=lease&operation-timeout=30s")
}

fn server_port() -> u16 {
    shared("postgres").unwrap().ports()[0]
}

/// Breaks the lock. `meddle` gets the second request for it, and the position of the name in that request.
fn force_release(name: &str, meddle: impl FnMut(&mut [u8], usize) + Send + 'static) -> Output {
    let needle = name.as_bytes().to_vec();
    let state = Arc::new(Mutex::new((0, meddle)));
    let new_hook = move || {
        let (needle, state) = (needle.clone(), state.clone());
        move |traffic: Traffic<'_>, _: Client<'_>| {
            let Traffic::Request(request) = traffic else { return };
            let Some(position) = request.windows(needle.len()).position(|bytes| bytes == needle) else { return };
            let (count, meddle) = &mut *state.lock().unwrap();
            *count += 1;
            if *count == 2 {
                meddle(request, position);
            }
        }
    };
    let proxy = Proxy::rewriting(server_port(), unframed, new_hook).unwrap();
    pilotman_command(&["--backend", &table_url(proxy.port()), "release", "--force", "--yes", name]).output().unwrap()
}

#[test]
fn new_holder_is_spared() {
    let name = format!("succeeded-{}", std::process::id());
    let mutex = Locks::connect(&table_url(server_port())).unwrap().mutex(&name);
    let holder = Arc::new(Mutex::new(Some(mutex.acquire().unwrap())));
    let next_holder = holder.clone();
    let output = force_release(&name, move |_, _| {
        let mut guard = next_holder.lock().unwrap();
        guard.take().unwrap().finish().unwrap();
        *guard = Some(mutex.acquire().unwrap());
    });
    assert_eq!((code(&output), &*out(&output)), (75, ""), "{output:?}");
    assert!(err(&output).contains(&format!("'{name}' now has a different holder; nothing was done")), "{output:?}");
    holder.lock().unwrap().take().unwrap().finish().unwrap();
}

#[test]
fn holder_that_survives_is_named() {
    let name = format!("survived-{}", std::process::id());
    let guard = Locks::connect(&table_url(server_port())).unwrap().mutex(&name).acquire().unwrap();
    // Under another name, the request finds no hold to end.
    let output = force_release(&name, |request, position| request[position] = b'_');
    assert_eq!((code(&output), &*out(&output)), (75, ""), "{output:?}");
    assert!(err(&output).contains(&format!("can't break every hold: '{name}' is still held by pid")), "{output:?}");
    guard.finish().unwrap();
}
