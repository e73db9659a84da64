//! Refuses `GET_LOCK` on the user's connection to a member of a [`Cluster`].
//!
//! The check shares a round trip with the first attempt. It takes the server about a millisecond, so its result stays
//! in a variable of the session.

use pilotman_core::Result;
use pilotman_core::unstable::logs;

use super::last_row;
use crate::client::{Client, Failure, Request};
use crate::cluster::{Cluster, GROUP_IS_RUNNING, VARIABLES};
use crate::table::MYSQL;

const WAY_OUT: &str = "use table_backend in all programs; if all of them always use the same member, call \
                       allow(Waiver::Cluster) on the AdvisoryLock";

/// The first case of an attempt that follows [`find_cluster`].
pub(super) const UNLESS_MEMBER: &str = "WHEN @pilotman_cluster<>'none' THEN CAST(@pilotman_cluster AS CHAR)";

/// Returns the statement that applies [`Cluster::configured`] on the server. Each server skips the other's comment.
fn find_cluster() -> String {
    let has = |name: &str, value: &str| format!("SUM(variable_name='{name}' AND variable_value {value})>0");
    let is_galera = [has("wsrep_on", "='ON'"), has("wsrep_provider", "<>'none'")].join(" AND ");
    let is_group = has("group_replication_single_primary_mode", "='OFF'");
    format!(
        "SET @pilotman_cluster=IFNULL(@pilotman_cluster,(\
         SELECT CASE WHEN {is_galera} THEN 'galera' WHEN {is_group} THEN 'group' ELSE 'none' END \
         FROM /*M! information_schema.session_variables */ /*!50709 performance_schema.session_variables */ \
         WHERE variable_name IN ({VARIABLES})))"
    )
}

/// Makes an `attempt` that has the case [`UNLESS_MEMBER`], and returns its outcome. Returns `None` if the attempt must
/// be repeated without that case, because the check has failed or the group isn't running.
pub(super) async fn attempt_unless_member(client: &mut impl Client, attempt: Request) -> Result<Option<String>> {
    let outcome = match last_row(client, MYSQL.request(attempt.after(&find_cluster()), true)).await {
        Ok([outcome]) => outcome,
        // This class has the errors for a missing table or permission.
        Err(failure) if failure.sqlstate().is_some_and(|code| code.starts_with("42")) => {
            logs::debug!(?failure, "can't check whether the server is in a cluster");
            return Ok(None);
        }
        Err(failure) => return Err(failure.into_error()),
    };
    match outcome.as_str() {
        "galera" => Err(Cluster::Galera.refusal(WAY_OUT)),
        "group" => match Request::query(GROUP_IS_RUNNING).send(client).await {
            Ok(_) => Err(Cluster::Group.refusal(WAY_OUT)),
            Err(Failure::Broken(error)) => Err(error),
            Err(failure) => {
                logs::debug!(?failure, "the server's replication group isn't running");
                Ok(None)
            }
        },
        _ => Ok(Some(outcome)),
    }
}
