//! Tests a server that ends idle sessions.

use crate::OwnServer;
use crate::helpers::{HEARTBEAT, SECOND, acquire, client, release};

/// Ported from the .NET library DistributedLock.
pub async fn keepalive_protects_from_idle_session_killer<F: OwnServer>(server: &mut F) {
    if F::LIFTS_IDLE_LIMIT {
        assert_sessions_are_exempt(server).await
    } else {
        assert_pings_protect_holds(server).await
    }
}

/// The limit passes before the holder's first ping. A session without holds is never pinged.
async fn assert_sessions_are_exempt(server: &mut impl OwnServer) {
    server.limit_idle_time(SECOND).await;
    let without_holds = client(server).counted().locks();
    without_holds.check().await.unwrap();
    let sessions = server.sessions().await;
    assert_eq!(sessions.len(), 1);
    let guard = acquire(&client(server).locks().mutex("m")).await;
    tokio::time::sleep(4 * SECOND).await;
    assert_eq!(server.sessions().await, sessions);
    release(guard).await;
}

async fn assert_pings_protect_holds(server: &mut impl OwnServer) {
    server.limit_idle_time(2 * HEARTBEAT).await;
    let guard = acquire(&client(server).heartbeat(HEARTBEAT).locks().mutex("m")).await;
    tokio::time::sleep(4 * HEARTBEAT + SECOND).await;
    release(guard).await;
}
