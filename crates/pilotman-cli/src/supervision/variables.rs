//! The environment variables that tell a job about its lock.

use pilotman::Guard;

use super::client::Client;
use super::hold::Hold;
use super::nested;
use crate::backend::{CHOSEN_VARIABLE, Inheritance, Origin, VARIABLE, WITHHELD_VARIABLE};

/// Returns the variables to set, or to remove (`None`), so that no value of an outer `pilotman run` remains. None of
/// them contains a secret. `held` is the value of [`nested::VARIABLE`].
pub(crate) fn for_job(
    client: &Client<'_>,
    hold: &Hold,
    tick: Option<String>,
    held: String,
) -> Vec<(&'static str, Option<String>)> {
    let inheritance = client.backend.inheritance();
    let mut variables = vec![
        ("PILOTMAN_NAME", Some(hold.list(|guard| guard.name().into()))),
        ("PILOTMAN_TOKEN", hold.token().map(|token| token.to_string())),
        ("PILOTMAN_TICK", tick),
        ("PILOTMAN_OWNER", Some(hold.list(Guard::owner_id))),
        ("PILOTMAN_BACKEND_KIND", Some(client.locks.backend_kind().into())),
        (nested::VARIABLE, Some(held)),
        (CHOSEN_VARIABLE, (client.backend.origin == Origin::Argument).then(|| "1".into())),
        (WITHHELD_VARIABLE, (inheritance == Inheritance::Withheld).then(|| "1".into())),
    ];
    if inheritance != Inheritance::Kept {
        variables.push((VARIABLE, None));
    }
    variables
}
