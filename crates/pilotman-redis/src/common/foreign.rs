//! Decides whether another program's string in a mutex's key is a lock.
//!
//! A mutex's key is its bare name, so a program may cache data under it by mistake. Waiting for that data would skip
//! work, and a force release would delete it. So a value is a holder only if it looks like the random id of a lock
//! library, and it is never deleted, unless an option says that other programs lock these keys.

use pilotman_core::{Error, Name, Result};

use super::kind::HolderKind;
use crate::options::RedisNode;

fn shares_key(spec: &RedisNode, name: &Name) -> bool {
    spec.shares_keys || spec.foreign_without_expiry || spec.leave_free > 0 || name.is_physical()
}

/// Fails if what blocks a mutex is data rather than a holder. The value is never shown.
pub(crate) fn refuse_data(spec: &RedisNode, name: &Name, key: &str, holder: HolderKind) -> Result<()> {
    let way_out = match holder {
        HolderKind::Data if !spec.foreign_without_expiry => {
            "the lock of a program that sets no expiry, set foreign=no-expiry".to_owned()
        }
        HolderKind::Cached if !shares_key(spec, name) => format!("another program's lock, {}", how_to_share(spec)),
        _ => return Ok(()),
    };
    Err(Error::misconfigured(format!("the key '{key}' holds data that is not a lock"))
        .with_advice(format!("use another name, or a prefix for all of them (prefix=app:); if it is {way_out}")))
}

/// Fails if a force release could delete data.
pub(crate) fn refuse_deletion(spec: &RedisNode, name: &Name, key: &str, holder: HolderKind) -> Result<()> {
    refuse_data(spec, name, key, holder)?;
    if holder == HolderKind::OtherProgram && !shares_key(spec, name) {
        return Err(Error::misconfigured(format!(
            "another program has written the key '{key}', which may be its data"
        ))
        .with_advice(format!("if it is that program's lock, {}", how_to_share(spec))));
    }
    Ok(())
}

fn how_to_share(spec: &RedisNode) -> String {
    let in_place = if spec.key_format.prefix().is_empty() { "" } else { " in place of prefix" };
    format!("set key-format={}{in_place}, which changes no key", spec.key_format)
}
