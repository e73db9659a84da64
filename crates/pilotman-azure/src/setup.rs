//! The setup that runs before the first attempt.

use std::sync::atomic::Ordering;

use futures_util::FutureExt;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Result};

use crate::answer::require_service_reply;
use crate::failure;
use crate::retry::retry;
use crate::store::{Store, within};

/// Creates the container if `create-container` is set, and gets the first Entra ID token if necessary.
pub(crate) async fn prepare(store: &Store) -> Result<()> {
    let limit = store.setup_timeout();
    let prepared = within(store.environment(), limit, prepare_without_timeout(store)).await;
    prepared.unwrap_or_else(|| {
        let error = if store.lacks_token() {
            Error::unavailable(format!("no Entra ID token arrived within {limit:?}"))
                .with_advice("check the connection to Entra ID, or raise connect-timeout")
        } else {
            Error::unavailable(format!("the service did not respond within {limit:?}"))
        };
        Err(error.with_effect(Effect::None))
    })?;
    store.is_prepared.store(true, Ordering::Release);
    Ok(())
}

async fn prepare_without_timeout(store: &Store) -> Result<()> {
    let Some(container) = store.container() else { return Ok(()) };
    if !store.options.create_container || store.is_prepared.load(Ordering::Acquire) {
        // Sending a request makes the SDK fetch the Entra ID token.
        // Any response from the service will do, even an error.
        return match retry(store, || container.get_properties(None).map(require_service_reply)).await.answer {
            Err(error) if failure::service_error(&error).is_none() => {
                Err(failure::error("can't reach the container", &error))
            }
            _ => Ok(()),
        };
    }
    match retry(store, || container.create(None).map(require_service_reply)).await.answer {
        Ok(_) => Ok(()),
        Err(error) if failure::has_code(&error, &["ContainerAlreadyExists"]) => Ok(()),
        // This client isn't allowed to create the container, but the container might already exist.
        Err(error) if failure::service_error(&error).is_some_and(|response| response.status == 403) => {
            // A SAS for the container can't read the container's properties, so query a blob.
            let blob = container.blob_client(&store.probe_blob_name());
            match retry(store, || blob.get_properties(None).map(require_service_reply)).await.answer {
                Ok(_) => Ok(()),
                Err(missing) if failure::is_missing_blob(&missing) => Ok(()),
                Err(outage) if failure::is_transient(&outage) => {
                    Err(failure::error("can't reach the container", &outage))
                }
                Err(_) => Err(store.request_error("can't create the container", &error)),
            }
        }
        Err(error) => Err(store.request_error("can't create the container", &error)),
    }
}
