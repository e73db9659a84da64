//! Tests that one caller among several clients fills a missing value.

use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::{Error, blocking};

use super::test_case;
use crate::api::{Api, Client};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] =
    &[test_case("fill", "one_caller_fills_for_all", &["mutex"], one_caller_fills_for_all)];

const CALLERS: usize = 8;
/// Long enough for the other callers to wait at the server.
const FILL_TIME: Duration = Duration::from_millis(200);

fn one_caller_fills_for_all(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let name = ctx.mutex_name();
    let fills = AtomicUsize::new(0);
    let start = Barrier::new(CALLERS);
    std::thread::scope(|scope| {
        for client in clients.iter().cycle().take(CALLERS) {
            scope.spawn(|| {
                start.wait();
                assert_eq!(get_or_fill(client, &name, &fills), 1, "each caller should get the first fill's value");
            });
        }
    });
    assert_eq!(fills.into_inner(), 1, "only one caller should fill");
    // The waits that the value has ended leave nothing behind.
    ctx.client().mutex(&name).take().release();
}

/// The value is the number of finished fills, and is missing while that is zero.
fn get_or_fill(client: &Client, name: &str, fills: &AtomicUsize) -> usize {
    let look_up = || Ok::<_, Error>(Some(fills.load(Ordering::SeqCst)).filter(|count| *count > 0));
    let store = || Ok(fills.fetch_add(1, Ordering::SeqCst) + 1);
    let answer = match &client.api {
        Api::Async(handle) => {
            let fill = async |_| {
                tokio::time::sleep(FILL_TIME).await;
                store()
            };
            handle.block_on(client.locks.mutex(name).get_or_fill(STEP_TIMEOUT, async || look_up(), fill))
        }
        Api::Blocking => {
            let fill = |_| {
                std::thread::sleep(FILL_TIME);
                store()
            };
            blocking::Locks::from(client.locks.clone()).mutex(name).get_or_fill(STEP_TIMEOUT, look_up, fill)
        }
    };
    answer.flatten().expect("the call failed")
}
