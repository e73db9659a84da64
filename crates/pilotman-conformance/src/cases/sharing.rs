//! A long line of readers in one process, which share a hold on a backend with a server.

use std::collections::BTreeSet;
use std::time::Duration;

use pilotman_core::{Fencing, Release};

use super::{only, test_case};
use crate::api::{Client, Hold, Kind, Wait};
use crate::case::{Case, Forms};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};

/// Enough for a long line, even if a few readers come too late for it.
const READERS: usize = 16;

pub(super) const CASES: &[Case] = &[
    only(Forms::Async, test_case("sharing", "keeps_writers_out", &["rw_lock"], keeps_writers_out)),
    only(
        Forms::Async,
        test_case("sharing", "each_release_reports_a_loss", &["rw_lock", "loss", "lose"], release_reports_loss),
    ),
];

/// Returns a client, and whether its readers share a hold.
fn client(ctx: &Ctx, has_tokens: bool) -> (Client, bool) {
    let (client, backend) = ctx.client_and_backend();
    let mut options = client.locks.default_options();
    options.token = has_tokens;
    options.without_token = !has_tokens;
    let shares = backend.extensions().shared_reads.is_some_and(|reads| !has_tokens || reads.can_mint_several());
    (Client { locks: client.locks.with_options(options), ..client }, shares)
}

/// Returns the token of a writer, and the readers that have waited for it.
fn read_after_write(client: &Client, name: &str) -> (Option<u64>, Vec<Hold>) {
    let writer = client.writer(name).take();
    let line: Vec<_> = (0..READERS).map(|_| client.reader(name).start(Wait::Forever)).collect();
    assert!(line[0].within(Duration::from_millis(100)).is_none(), "the writer should keep the readers out");
    let token = writer.token();
    writer.release();
    (token, line.iter().map(|reader| reader.hold_within(STEP_TIMEOUT).0).collect())
}

/// Returns the token of a writer, and the largest group of the readers after it that have one hold.
fn sharers(client: &Client, name: &str) -> (Option<u64>, Vec<Hold>) {
    let mut found = None;
    eventually(STEP_TIMEOUT, "readers share a hold", || {
        let (written, readers) = read_after_write(client, name);
        let owners: Vec<_> = readers.iter().map(|reader| reader.guard().owner_id()).collect();
        let most_shared = owners.iter().max_by_key(|owner| owners.iter().filter(|other| other == owner).count());
        let (sharers, others): (Vec<_>, Vec<_>) =
            readers.into_iter().partition(|reader| Some(&reader.guard().owner_id()) == most_shared);
        others.into_iter().for_each(Hold::release);
        if sharers.len() < 3 {
            return Err(format!("the owners {owners:?}"));
        }
        found = Some((written, sharers));
        Ok(())
    });
    found.expect("the wait has ended")
}

fn keeps_writers_out(ctx: &Ctx) {
    let other = ctx.client();
    for has_tokens in [false, ctx.capabilities.fencing != Fencing::None] {
        let (client, shares) = client(ctx, has_tokens);
        let name = ctx.name_for(Kind::Writer);
        let (written, mut readers) = if shares { sharers(&client, &name) } else { read_after_write(&client, &name) };
        let tokens = BTreeSet::from_iter(readers.iter().filter_map(Hold::token));
        assert_eq!(tokens.len(), if has_tokens { readers.len() } else { 0 }, "each reader should have its own token");
        assert!(tokens.iter().all(|token| Some(*token) > written), "{tokens:?} should follow {written:?}");

        let last = readers.remove(0);
        readers.into_iter().for_each(Hold::release);
        other.writer(&name).assert_contended();
        last.release();
        let writer = client.writer(&name).take();
        assert!(tokens.iter().all(|token| Some(*token) < writer.token()), "{tokens:?} should precede the next writer");
        writer.release();
    }
}

fn release_reports_loss(ctx: &Ctx) {
    let (client, shares) = client(ctx, false);
    if !shares {
        return assert!(ctx.capabilities.local, "the readers of a backend with a server should share a hold");
    }
    let name = ctx.name_for(Kind::Writer);
    let (_, readers) = sharers(&client, &name);
    if !ctx.lose(&client.reader(&name), &readers[0]) {
        return;
    }
    // The loss has taken effect once a writer gets the lock.
    ctx.client().writer(&name).take().release();
    for reader in readers {
        assert!(matches!(reader.try_release().unwrap(), Release::AlreadyLost(_)));
    }
}
