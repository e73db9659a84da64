//! Refuses session locks on a member of a [`Cluster`].
//!
//! The login only notes whether its server may be one. Each attempt on such a session asks again, so `status` costs
//! nothing more, and a refusal ends as soon as the cluster has one primary.

use pilotman_core::backend::{BackendError, Effect, Finding, within};
use pilotman_core::unstable::logs;
use pilotman_core::{Result, Waiver};
use pilotman_session::unstable::cluster::{Cluster, GROUP_IS_RUNNING};

use crate::failure;
use crate::session::MySqlSession;
use crate::variables::{self, Variables};

const WAY_OUT: &str = "add scope=lease to the URL, on all machines at once; if all of them always use the same \
                       member, add allow=cluster instead";

/// Returns whether a session needs a check before its first grant. `variables` is `None` if the login didn't get them.
pub(crate) fn is_possible(variables: Option<&Variables>) -> bool {
    variables.is_none_or(|variables| configured(variables).is_some())
}

fn configured(variables: &Variables) -> Option<Cluster> {
    Cluster::configured(|name| variables.get(name))
}

/// What a server shows about its cluster.
enum Membership {
    None,
    /// The server is set up for a group with several primaries. That isn't running, or the server is too old to say.
    Unconfirmed,
    Member(Cluster),
}

impl MySqlSession {
    /// Fails if this session must grant no lock, because other servers would grant it too.
    pub(crate) async fn refuse_cluster(&mut self) -> Result<()> {
        if !self.identity.may_be_in_cluster || self.accepts_cluster()? {
            return Ok(());
        }
        // A wait has no time limit of its own.
        let connector = self.connector.clone();
        let limit = connector.mysql.sessions.heartbeat;
        let found = within(&connector.environment.get()?.clock, limit, Box::pin(self.membership())).await;
        if let Membership::Member(cluster) = found.ok_or_else(|| self.give_up_after_timeout())?? {
            return Err(cluster.refusal(WAY_OUT));
        }
        self.identity.may_be_in_cluster = false;
        Ok(())
    }

    /// Returns whether the user has promised that all clients reach the same server, as `proxy=session` also does.
    fn accepts_cluster(&self) -> Result<bool> {
        Ok(self.mysql().trusts_proxy || self.connector.environment.get()?.allows(Waiver::Cluster))
    }

    /// Asks the server. Fails only if the session has ended.
    async fn membership(&mut self) -> Result<Membership> {
        let variables = match self.rows(&variables::query()).await {
            Err(error) if self.is_lost => return Err(failure::statement_error(error).with_effect(Effect::None)),
            answer => Variables::new(answer),
        };
        let Some(cluster) = variables.as_ref().and_then(configured) else { return Ok(Membership::None) };
        if cluster == Cluster::Group
            && let Err(error) = self.rows(GROUP_IS_RUNNING).await
        {
            if self.is_lost {
                return Err(failure::statement_error(error).with_effect(Effect::None));
            }
            logs::debug!(%error, "the server's replication group isn't running");
            return Ok(Membership::Unconfirmed);
        }
        Ok(Membership::Member(cluster))
    }

    /// Returns the doctor's finding about a cluster, if the server may be in one.
    pub(crate) async fn cluster_finding(&mut self) -> Result<Option<Finding>> {
        let finding = match self.membership().await? {
            Membership::None => return Ok(None),
            Membership::Unconfirmed => Finding::warning(
                "failover",
                "this server is set up for a replication group with several primaries, and each would have its own \
                 session locks",
            )
            .advice(WAY_OUT),
            Membership::Member(cluster) if self.accepts_cluster()? => {
                Finding::warning("failover", cluster.harm()).advice("make sure that all clients use the same member")
            }
            Membership::Member(cluster) => Finding::problem("failover", cluster.harm()).advice(WAY_OUT),
        };
        Ok(Some(finding))
    }
}
