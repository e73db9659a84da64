//! Tests what a process can still do after it has lost a lock: it can't renew, detach, upgrade or hand off the hold,
//! and its release and its records don't affect the next holder.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordVersion};
use pilotman_core::{ErrorKind, HoldState, Name, Release};

use super::{for_kinds, only, test_case};
use crate::api::{Client, Hold, Kind, Wait};
use crate::case::Exclusive::{Mutex, Reader, Semaphore2, Upgradeable, Writer};
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};
use crate::faults::{Faults, Operation};

const KINDS: &[Exclusive] = &[Mutex, Writer, Reader, Upgradeable, Semaphore2];

/// Reads are never handed off, and upgradeable reads can't ask for a token.
const FENCED_KINDS: &[Exclusive] = &[Mutex, Writer, Semaphore2];

pub(super) const CASES: &[Case] = &[
    stale(KINDS, "is_not_renewed", &["lease", "loss", "lose"], is_not_renewed),
    stale(KINDS, "release_spares_the_next_holder", &["loss", "lose"], release_spares_the_next_holder),
    stale(FENCED_KINDS, "is_not_handed_off", &["fencing", "loss", "lose"], is_not_handed_off),
    stale(&[Mutex], "is_not_detached", &["lease", "detach", "loss", "lose"], is_not_detached),
    stale(&[Upgradeable], "is_not_upgraded", &["loss", "lose"], is_not_upgraded),
    only(Forms::Async, test_case("stale", "record_is_refused", &["mutex", "fencing", "records"], record_is_refused)),
];

const fn stale(
    kinds: &'static [Exclusive],
    name: &'static str,
    needs: &'static [&'static str],
    run: fn(&Ctx, Exclusive),
) -> Case {
    only(Forms::Async, for_kinds(kinds, "stale", name, needs, run))
}

/// Returns the kinds of hold that can follow one of this kind.
fn successors(kind: &Kind) -> Vec<Kind> {
    match kind {
        Kind::Reader | Kind::Writer | Kind::Upgradeable => vec![Kind::Writer, Kind::Reader],
        kind => vec![kind.clone()],
    }
}

fn permits(kind: &Kind) -> u32 {
    if let Kind::Permit(permits) = kind { *permits } else { 1 }
}

/// Takes the lock, or all permits of a semaphore.
fn fill(client: &Client, kind: &Kind, name: &str) -> Vec<Hold> {
    (0..permits(kind)).map(|_| client.lock(kind.clone(), name).take()).collect()
}

fn release_all(holds: Vec<Hold>) {
    for hold in holds {
        hold.release();
    }
}

fn is_not_renewed(ctx: &Ctx, primitive: Exclusive) {
    let other = ctx.long_lease_client();
    let name = primitive.name(ctx);
    let kind = primitive.kind(&name);
    for successor in successors(&kind).into_iter().map(Some).chain([None]) {
        let (client, faults) = ctx.uninformed_client();
        // A live hold in the same batch of renewals must not answer for the lost one.
        let _neighbour = primitive.lock(&client, &primitive.name(ctx)).take();
        let lock = primitive.lock(&client, &name);
        let lost = lock.take();
        if !ctx.lose(&lock, &lost) {
            return;
        }
        let next = successor.map(|successor| fill(&other, &successor, &name));
        renew_until_lost(&faults, &lost);
        // The guard still exists, so no release has removed a hold that a renewal brought back.
        release_all(next.unwrap_or_else(|| fill(&other, &kind.rival(), &name)));
    }
}

/// Makes renewals due until the guard shows the loss.
fn renew_until_lost(faults: &Faults, lost: &Hold) {
    /// A member of a cluster may learn of the loss a little later.
    const MAX_RENEWALS: usize = 40;
    faults.clear_log();
    let start = Instant::now();
    loop {
        faults.report_reconnected();
        std::thread::sleep(Duration::from_millis(50));
        let renewals = faults.calls(Operation::Renew);
        match lost.state() {
            HoldState::Lost => return,
            HoldState::Held => assert!(renewals < MAX_RENEWALS, "a lost hold was renewed"),
            _ => {}
        }
        assert!(start.elapsed() < 2 * STEP_TIMEOUT, "no renewal has revealed the loss");
    }
}

/// The circumstances of a release, which can decide the backend's code path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ReleasePath {
    /// The engine may use the backend's direct or local calls.
    Ordinary,
    /// No notification has revealed the loss.
    Uninformed,
    /// A third process waits for the lock.
    WithWaiter,
}

/// The holder doesn't watch for the loss, so its release may be the first request to meet it.
fn release_spares_the_next_holder(ctx: &Ctx, primitive: Exclusive) {
    let other = ctx.long_lease_client();
    let third = ctx.client();
    let name = primitive.name(ctx);
    let kind = primitive.kind(&name);
    let mut rounds = Vec::from_iter(successors(&kind).into_iter().map(|next| (ReleasePath::Ordinary, next)));
    rounds.push((ReleasePath::Uninformed, kind.rival()));
    rounds.push((ReleasePath::WithWaiter, kind.rival()));
    for (path, successor) in rounds {
        let is_uninformed = path == ReleasePath::Uninformed;
        let client = if is_uninformed { ctx.uninformed_client().0 } else { ctx.client() };
        let lock = primitive.lock(&client, &name);
        let lost = lock.take();
        if !ctx.lose(&lock, &lost) {
            return;
        }
        let next = fill(&other, &successor, &name);
        let rival = third.lock(successor.rival(), &name);
        let waiter = (path == ReleasePath::WithWaiter).then(|| rival.start_waiting());
        // The release of a lock file looks for a loss only if the last check is a second old. One round waits for that.
        let is_file = client.locks.backend_kind() == "file";
        if is_file && is_uninformed {
            std::thread::sleep(Duration::from_millis(1100));
        }

        let release = lost.try_release();
        // This waits for a release in the background.
        client.close();
        match &waiter {
            Some(waiter) => assert!(waiter.is_waiting(), "the wait ended, though the next holder has the lock"),
            None => rival.assert_contended(),
        }
        release_all(next);
        if let Some(waiter) = waiter {
            waiter.hold_within(2 * STEP_TIMEOUT).0.release();
        }
        if is_uninformed || !is_file {
            assert!(!matches!(release, Ok(Release::Released)), "the release should report the loss");
        }
    }
}

/// The next task of the process has to acquire the lock anew, whether another process still holds it or has left.
fn is_not_handed_off(ctx: &Ctx, primitive: Exclusive) {
    let other = ctx.long_lease_client();
    for has_successor_left in [false, true] {
        let (client, faults) = ctx.uninformed_client();
        let name = primitive.name(ctx);
        let [ours, theirs] = [&client, &other].map(|client| primitive.lock(client, &name).fenced());
        let permits = permits(ours.kind());
        // With all permits in this process, its next task waits without asking the backend.
        let mut lost: Vec<_> = (0..permits).map(|_| ours.take()).collect();
        if permits > 1 {
            other.force_release(ours.kind(), &name).expect("force_release");
        } else if !ctx.lose(&ours, &lost[0]) {
            return;
        }
        let mut next: Vec<_> = (0..permits).map(|_| theirs.take()).collect();
        let last_token = next.iter().map(Hold::fenced_token).max();
        if has_successor_left {
            release_all(std::mem::take(&mut next));
        }

        faults.clear_log();
        let waiter = ours.start(Wait::Forever);
        drop(lost.pop());
        if !has_successor_left {
            eventually(2 * STEP_TIMEOUT, "the next task asks for the lock", || {
                let attempts = faults.calls(Operation::TryAcquire) + faults.calls(Operation::Enqueue);
                if let Some(ended) = waiter.within(Duration::from_millis(50)) {
                    panic!("another process has the lock, but the next task got {:?}", ended.result);
                }
                if attempts > 0 { Ok(()) } else { Err("no attempt".into()) }
            });
            release_all(next);
        }

        let (hold, _) = waiter.hold_within(2 * STEP_TIMEOUT);
        assert!(hold.token() > last_token, "the token {:?} follows {last_token:?}", hold.token());
        let other_permits = (1..permits).map(|_| theirs.take()).collect();
        theirs.assert_contended();
        release_all(other_permits);
        hold.release();
    }
}

fn is_not_detached(ctx: &Ctx, primitive: Exclusive) {
    let other = ctx.long_lease_client();
    for has_successor in [true, false] {
        let (client, _) = ctx.uninformed_client();
        let name = primitive.name(ctx);
        let [ours, theirs] = [&client, &other].map(|client| primitive.lock(client, &name));
        let lost = ours.take();
        assert!(ctx.lose(&ours, &lost));
        let next = has_successor.then(|| theirs.take());
        let error = lost.detach(Duration::from_secs(3600)).expect_err("a lost hold was detached");
        assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
        next.unwrap_or_else(|| theirs.take()).release();
    }
}

/// The lock is free again, but a writer has changed what the holder has read.
fn is_not_upgraded(ctx: &Ctx, primitive: Exclusive) {
    let other = ctx.long_lease_client();
    for wait in [Wait::Try, Wait::Forever] {
        let (client, _) = ctx.uninformed_client();
        let name = primitive.name(ctx);
        let lock = primitive.lock(&client, &name);
        let mut lost = lock.take();
        if !ctx.lose(&lock, &lost) {
            return;
        }
        other.writer(&name).take().release();
        let error = lost.try_upgrade(wait).expect_err("the upgrade should report the loss");
        assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    }
}

/// One client's access to a record. Jobs and elections choose their versions themselves, so it calls the backend.
struct RecordAccess<'a> {
    ctx: &'a Ctx,
    backend: &'a Arc<dyn Backend>,
    key: &'a RecordKey,
}

impl RecordAccess<'_> {
    /// A listing of jobs may come across the record, and reads this as a job that has never run.
    fn value(text: &str) -> String {
        format!("withdrawn {text}")
    }

    fn write(&self, token: u64, revision: u32, text: &str) -> bool {
        let record = NewRecord { version: RecordVersion { token, revision }, value: Self::value(text), keep: None };
        let records = self.backend.extensions().records.expect("`records` is claimed");
        self.ctx.call_backend(&**self.backend, async { records.write(self.key, &record).await })
    }

    #[track_caller]
    fn assert_reads(&self, token: u64, revision: u32, text: &str) {
        let records = self.backend.extensions().records.expect("`records` is claimed");
        let expected = (RecordVersion { token, revision }, Self::value(text));
        // Some nodes of a quorum get a write only after it has returned.
        eventually(STEP_TIMEOUT, &format!("the record is {expected:?}"), || {
            let found = self.ctx.call_backend(&**self.backend, async { records.read(self.key).await });
            let found = found.map(|record| (record.version, record.value));
            if found.as_ref() == Some(&expected) { Ok(()) } else { Err(format!("{found:?}")) }
        });
    }
}

/// A record with an older token or revision is refused. One with the stored version is written, because it may be the
/// repetition of a write whose reply was lost.
fn record_is_refused(ctx: &Ctx) {
    let clients = [(); 2].map(|()| ctx.client_and_backend());
    for kind in [RecordKind::Election, RecordKind::Job] {
        let name = ctx.mutex_name();
        let key = RecordKey { name: Name::new(name.as_str()).expect("a valid name"), kind };
        let [earlier, later] = clients.each_ref().map(|(_, backend)| RecordAccess { ctx, backend, key: &key });

        let hold = clients[0].0.mutex(&name).fenced().take();
        let old = hold.fenced_token();
        assert!(earlier.write(old, 20, "first"), "the first record was refused");
        hold.release();

        let hold = clients[1].0.mutex(&name).fenced().take();
        let new = hold.fenced_token();
        assert!(later.write(new, 9, "second"), "a newer token with a lower revision was refused");
        assert!(later.write(new, 10, "third"), "a newer revision was refused");
        // Nines come last if numbers are compared as text.
        assert!(!later.write(new, 9, "late"), "an older revision was written");
        let nines = 10_u64.pow(new.ilog10()) - 1;
        for (token, revision) in [(old, 21), (old, 10), (old, 1), (nines, 21)] {
            assert!(!earlier.write(token, revision, "late"), "the older token {token} was written after {new}");
        }
        earlier.assert_reads(new, 10, "third");

        assert!(later.write(new, 10, "third"), "a repeated write was refused");
        assert!(later.write(new, 10, "fourth"), "an equal version was refused");
        later.assert_reads(new, 10, "fourth");
        hold.release();
        assert!(!earlier.write(old, 22, "late"), "an older token was written while the lock was free");
        assert!(!later.write(new, 9, "late"), "an older revision was written while the lock was free");
        later.assert_reads(new, 10, "fourth");
    }
}
