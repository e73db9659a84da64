//! The budget of a request that several calls share, its *members*.
//!
//! Each member keeps its own time limit, and the request waits as long as the most patient one. While it waits for the
//! program's pool, they all do. Otherwise they would take that wait for the server's silence.

use std::sync::Arc;

use super::{Budget, Call, CallKind, Queueing};
use crate::clock::Time;

impl Budget {
    /// Returns the budget for one request on behalf of all these calls. Its waits and answers count for each of them.
    pub fn shared_by(members: Vec<Self>) -> Self {
        let members: Vec<_> = members.into_iter().filter_map(|member| member.0).collect();
        let Some(slowest) = members.iter().max_by_key(|member| member.timeout) else { return Self(None) };
        let queueing = Queueing {
            is_urgent: members.iter().any(|member| member.is_urgent()),
            patience: members.iter().map(|member| member.patience()).max().unwrap_or_default(),
        };
        let request = Call::starting_now(&slowest.pace, CallKind::Unlimited, slowest.timeout, queueing, Time::NEVER);
        Self(Some(Arc::new(Call { members, ..request })))
    }
}
