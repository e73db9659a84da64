//! Like [`busy`](crate::busy), for the locks that have several holders.

use pilotman_core::Primitive;

use crate::Fixture;
use crate::helpers::{client, permit_of};
use crate::rivals::{HOLD, Standbys, Turns};

/// Four rivals keep both permits busy.
pub async fn standby_gets_permits_in_real_time(server: &impl Fixture) {
    assert_gets_turns(server, permit_of(2), permit_of(2)).await;
}

/// The holds of four readers overlap, so the lock is never free by itself.
pub async fn standby_writes_between_readers_in_real_time(server: &impl Fixture) {
    assert_gets_turns(server, Primitive::Read, Primitive::Write).await;
}

async fn assert_gets_turns(server: &impl Fixture, of_rivals: Primitive, wanted: Primitive) {
    let replica = client(server).locks();
    let standbys = Standbys::start(server, &[&replica], 10).await;
    let mut turns = Turns::start((0..4).map(|_| client(server).locks().lock("busy", of_rivals)), HOLD).await;
    turns.join(replica.lock("busy", wanted));
    turns.until_each_has_had(1).await;
    // An equal share would be 40.
    let counts = turns.count_next(200).await;
    assert!(counts[4] >= 20, "turns of the rivals and the replica: {counts:?}");
    turns.stop().await;
    standbys.finish().await;
}
