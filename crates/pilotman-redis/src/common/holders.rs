//! Parses the holders that an inspection reports.

use std::num::NonZeroU32;
use std::time::{Duration, SystemTime};

use pilotman_core::Primitive;
use pilotman_core::backend::Holder;
use redis::Value;

use crate::process;
use crate::push::parse_id;
use crate::values::text;

/// Parses a time to live. Returns `None` for a malformed reply, and `Some(None)` for a negative number (no expiry).
fn remaining(ms_left: &Value) -> Option<Option<Duration>> {
    match ms_left {
        Value::Int(ms_left) => Some(u64::try_from(*ms_left).ok().map(Duration::from_millis)),
        _ => None,
    }
}

/// Derives the grant time from a token. Tokens are timestamps unless the clock went back.
fn grant_time(token: u64) -> Option<SystemTime> {
    let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_micros(token))?;
    (at <= SystemTime::now()).then_some(at)
}

fn holder(owner: &str, id: &str, primitive: &'static str, remaining: Option<Duration>, token: Option<u64>) -> Holder {
    let mut holder = Holder::default();
    let process = process::shown(owner);
    holder.set_process(&process);
    holder.owner_id = parse_id(id).map(|id| id.public());
    holder.owner = process + &holder.owner_id.as_ref().map(|id| format!(" ({id})")).unwrap_or_default();
    holder.primitive = Some(primitive);
    holder.remaining = remaining;
    holder.token = token.filter(|token| *token > 0);
    holder.since = holder.token.and_then(grant_time);
    holder
}

/// Parses the holder of a mutex. Returns `None` for a malformed reply, and `Some(None)` for a free lock.
pub(crate) fn mutex_holder(value: &Value, ms_left: &Value) -> Option<Option<Holder>> {
    let value = text(value)?;
    if value.is_empty() {
        return Some(None);
    }
    let remaining = remaining(ms_left)?;
    let mut parts = value.splitn(5, ':');
    if let (Some("pm" | "pq"), Some(id), Some(token), Some(_), Some(owner)) =
        (parts.next(), parts.next(), parts.next(), parts.next(), parts.next())
    {
        return Some(Some(holder(owner, &format!("pm:{id}"), "mutex", remaining, token.parse().ok())));
    }
    let (_, hash) = value.split_once(':')?;
    let mut other = Holder::default();
    other.owner = format!("another program ({hash})");
    other.primitive = Some("mutex");
    other.remaining = remaining;
    Some(Some(other))
}

pub(crate) fn shared_holder(hold: &Value) -> Option<Holder> {
    let Value::Array(parts) = hold else { return None };
    let [member, ms_left, details] = &parts[..] else { return None };
    let member = text(member)?;
    let details = text(details)?;
    // Members without a mode prefix are permits held by .NET clients.
    let (mode, id) = member.split_once(':').filter(|(mode, _)| mode.len() == 1).unwrap_or(("p", ""));
    let primitive = match mode {
        "r" => Primitive::Read.as_str(),
        "w" => Primitive::Write.as_str(),
        _ => Primitive::Permit(NonZeroU32::MIN).as_str(),
    };
    let (token, owner) = details.split_once(':')?;
    let owner = match owner {
        // The server has evicted the details.
        "" if parse_id(id).is_some() => "an unknown process".to_owned(),
        // The hash distinguishes this holder from later ones, so that a forced release doesn't end a later holder's
        // hold.
        "" => format!("another program ({:.12})", redis::Script::new(&member).get_hash()),
        owner => owner.to_owned(),
    };
    Some(holder(&owner, id, primitive, remaining(ms_left)?, token.parse().ok()))
}
