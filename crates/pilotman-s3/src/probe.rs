//! Checks that the store honours conditions. Some stores with the API of S3 accept the headers and ignore them.

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, UpdateVersion};
use pilotman_core::backend::Finding;
use pilotman_core::{Error, Result};

use crate::client::Reply;
use crate::failure::{failure, is_absent, is_conflict, on_live_connection};
use crate::store::put_options;

const BODY: &str = "pilotman checks conditional writes on this object\n";

/// Returns a version that no object has.
fn wrong_version() -> Option<UpdateVersion> {
    Some(UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: Some("1".to_owned()) })
}

/// Returns whether the store accepts a write that expects this version.
async fn accepts(store: &dyn ObjectStore, path: &Path, expected: Option<UpdateVersion>) -> Result<bool> {
    let reply = Reply::default();
    let options = put_options(expected, &reply);
    match on_live_connection(|| store.put_opts(path, BODY.into(), options.clone())).await {
        Ok(_) => Ok(true),
        Err(cause) if is_conflict(&cause, &reply) => Ok(false),
        Err(cause) => Err(failure(cause, &reply)),
    }
}

/// Fails unless the store refuses to create an existing object, and to replace another version.
pub(crate) async fn check_conditions(store: &dyn ObjectStore, path: &Path) -> Result<()> {
    let attempt = |expected| accepts(store, path, expected);
    let ignored = if attempt(None).await? && attempt(None).await? {
        "If-None-Match"
    } else if attempt(wrong_version()).await? {
        "If-Match"
    } else {
        return Ok(());
    };
    Err(Error::misconfigured(format!("the object store ignores {ignored} on writes, so a lock could have two holders"))
        .with_advice("upgrade the server, or use another backend"))
}

/// Reports whether `If-Match` re-creates a missing object. Returns `None` if this user may not delete objects.
pub(crate) async fn check_missing_object(store: &dyn ObjectStore, path: &Path) -> Result<Option<Finding>> {
    match on_live_connection(|| store.delete(path)).await {
        // A bulk delete reports the refusal in the body of a successful response.
        Err(cause) if cause.to_string().contains("AccessDenied") => return Ok(None),
        Err(object_store::Error::PermissionDenied { .. }) => return Ok(None),
        Err(cause) if !is_absent(&cause, &Reply::default()) => return Err(failure(cause, &Reply::default())),
        _ => {}
    }
    Ok(Some(match accepts(store, path, wrong_version()).await? {
        true => Finding::note("deleted-object", "the store re-creates a deleted object despite If-Match")
            .advice("let nobody delete the objects of locks, and keep lifecycle rules away from them"),
        false => Finding::fine("deleted-object", "the store refuses to replace a deleted object"),
    }))
}
