//! The background task of a session. It sends heartbeats, deletes empty lock nodes and the nodes of expired holds, and
//! closes the session when it is idle.

use std::sync::Arc;

use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use zookeeper_client::SessionState;

use crate::connection::tls;
use crate::nodes::attempt_node::AttemptNode;
use crate::nodes::parents::ParentCleanup;
use crate::options::ZooKeeper;
use crate::session::session_deadline::SessionDeadline;
use crate::session::session_limits;
use crate::session::state::Session;

/// Runs until the session ends.
pub(crate) async fn run(zookeeper: ZooKeeper, parents: Arc<ParentCleanup>, session: Arc<Session>) {
    spawn_limits_check(&zookeeper, &session);
    let mut states = session.client.state_watcher();
    let mut next_heartbeat = session.now();
    loop {
        tokio::select! {
            state = states.changed() => match state {
                SessionState::SyncConnected => {
                    session.send_heartbeat();
                    // The session may have reconnected to another member, or to one with a new configuration.
                    spawn_limits_check(&zookeeper, &session);
                }
                SessionState::Disconnected | SessionState::ConnectedReadOnly => session.set_at_risk(),
                state => {
                    // The session's holders don't know yet.
                    let _held_back = logs::hold_back();
                    logs::debug!(?state, "the session has ended");
                    break;
                }
            },
            () = Sleep::until(session.clock().clone(), next_heartbeat) => {
                next_heartbeat = session.now().after(SessionDeadline::heartbeat_interval(session.timeout()));
                session.send_heartbeat();
                if !do_periodic_work(&zookeeper, &parents, &session) {
                    break;
                }
            }
            () = session.closing.notified() => break,
        }
        if session.has_ended() {
            break;
        }
        // New certificates can arrive at any time during an outage.
        if let (Some(tls), SessionState::Disconnected) = (&zookeeper.tls, session.client.state()) {
            tls::refresh(tls);
        }
    }
    session.end();
}

fn spawn_limits_check(zookeeper: &ZooKeeper, session: &Arc<Session>) {
    let zookeeper = zookeeper.clone();
    // Hold a weak reference, so that an unresponsive member can't keep a closed session alive.
    let clock = session.clock().clone();
    let session = Arc::downgrade(session);
    tokio::spawn(async move { session_limits::apply(&zookeeper, &session, &clock).await });
}

/// Runs once per heartbeat interval. Returns `false` if the session is idle and must end.
fn do_periodic_work(zookeeper: &ZooKeeper, parents: &Arc<ParentCleanup>, session: &Arc<Session>) -> bool {
    session.report_early_expiry();
    for state in session.begin_sweeps() {
        let node = AttemptNode { state, session: session.clone() };
        tokio::spawn(async move { node.sweep().await });
    }
    if !parents.is_empty() {
        let parents = parents.clone();
        let session = session.clone();
        tokio::spawn(async move { parents.remove(&session.client, Some(session.now())).await });
        return true;
    }
    // This function first runs before any caller can use the new session. To keep that run from closing the session,
    // the idle timeout is at least one heartbeat interval.
    if session.retire_if_idle(zookeeper.idle_timeout.max(SessionDeadline::heartbeat_interval(session.timeout()))) {
        logs::debug!("closing the idle session");
        return false;
    }
    true
}
