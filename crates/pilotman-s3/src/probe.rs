//! Checks that the store honours conditions. Some stores with the API of S3 accept the headers and ignore them.

use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};
use pilotman_core::backend::{Environment, Finding};
use pilotman_core::unstable::retry::repeat;
use pilotman_core::{Error, Result};
use pilotman_store::Object;

use crate::client::Reply;
use crate::failure::{failure, is_absent, is_conflict, on_live_connection};
use crate::store::{fetch, put_options};

const BODY: &str = "pilotman checks conditional writes on this object\n";
/// How long the successful write of one process spares the others theirs. A store may limit the writes to one object.
const PROOF_LIFETIME: Duration = Duration::from_secs(60);

/// Returns a version that no object has.
fn wrong_version() -> Option<UpdateVersion> {
    Some(UpdateVersion { e_tag: Some(format!("\"{:032}\"", 0)), version: Some("1".to_owned()) })
}

#[derive(PartialEq)]
enum Outcome {
    Written,
    Refused,
    /// The write has met another one, which says nothing about its condition.
    Overlapped,
}

async fn write(store: &dyn ObjectStore, path: &Path, expected: Option<UpdateVersion>, body: &str) -> Result<Outcome> {
    let reply = Reply::default();
    let options = put_options(expected, &reply);
    match on_live_connection(|| store.put_opts(path, body.to_owned().into(), options.clone())).await {
        Ok(_) => Ok(Outcome::Written),
        // For an update, this is a 409.
        Err(object_store::Error::AlreadyExists { .. }) if options.mode != PutMode::Create => Ok(Outcome::Overlapped),
        Err(cause) if is_conflict(&cause, &reply) => Ok(Outcome::Refused),
        Err(cause) => Err(failure(cause, &reply)),
    }
}

/// The object that all processes test the store on.
pub(crate) struct Probe<'a> {
    pub(crate) store: &'a dyn ObjectStore,
    pub(crate) path: Path,
    pub(crate) environment: &'a Environment,
    /// Names the way to the store. A gateway may treat conditions differently.
    pub(crate) identity: String,
}

/// What a read of the probe has shown.
#[derive(Clone)]
pub(crate) struct Reading {
    version: UpdateVersion,
    /// Whether another process has just replaced the object, by the same way.
    has_proof: bool,
}

impl Probe<'_> {
    /// Returns `None` if the object doesn't exist.
    pub(crate) async fn read(&self) -> Result<Option<Reading>> {
        let (object, now) = fetch(self.store, &self.path).await?;
        Ok(object.map(|Object { body, version, written, .. }| {
            let is_recent = now.zip(written).is_some_and(|(now, written)| now < written + PROOF_LIFETIME);
            Reading { version, has_proof: is_recent && body.starts_with(&self.proof()) }
        }))
    }

    fn proof(&self) -> String {
        format!("{BODY}{}\n", self.identity)
    }

    async fn write(&self, expected: Option<UpdateVersion>, body: &str) -> Result<Outcome> {
        repeat(self.environment, || write(self.store, &self.path, expected.clone(), body)).await
    }

    /// Fails unless the store refuses the writes whose condition is false, and accepts one whose condition is true.
    pub(crate) async fn check_conditions(&self, earlier: Option<Reading>) -> Result<()> {
        let accepts = |expected| async { self.write(expected, BODY).await.map(|outcome| outcome == Outcome::Written) };
        let defect = if accepts(None).await? && accepts(None).await? {
            "ignores If-None-Match on writes, so a lock could have two holders"
        } else if accepts(wrong_version()).await? {
            "ignores If-Match on writes, so a lock could have two holders"
        } else if self.refuses_current_version(earlier).await? {
            "refuses If-Match with the ETag that it has sent, so no lock could be renewed or released"
        } else {
            return Ok(());
        };
        Err(Error::misconfigured(format!("the object store {defect}"))
            .with_advice("upgrade the server, or use another backend"))
    }

    async fn refuses_current_version(&self, earlier: Option<Reading>) -> Result<bool> {
        let read = || repeat(self.environment, || self.read());
        let reading = if earlier.is_some() { earlier } else { read().await? };
        let Some(Reading { version, has_proof: false }) = reading else { return Ok(false) };
        // Each text is new, so after a lost race the object has another ETag.
        let body = format!("{}{:016x}\n", self.proof(), self.environment.random.next());
        Ok(self.write(Some(version.clone()), &body).await? == Outcome::Refused
            && read().await?.is_some_and(|reading| reading.version == version))
    }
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
    Ok(Some(if write(store, path, wrong_version(), BODY).await? == Outcome::Written {
        Finding::note("deleted-object", "the store re-creates a deleted object despite If-Match")
            .advice("let nobody delete the objects of locks, and keep lifecycle rules away from them")
    } else {
        Finding::fine("deleted-object", "the store refuses to replace a deleted object")
    }))
}
