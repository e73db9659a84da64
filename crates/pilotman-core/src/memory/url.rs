//! The URLs of the memory backend.

use std::sync::Arc;

use super::MemoryBackend;
use crate::address::{Address, UrlFormat};
use crate::backend::Backend;
use crate::{Error, Result};

/// The forms of `memory://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "memory",
    schemes: &["memory"],
    forms: &[
        ("memory://", "Locks for the tasks and threads that share one `Locks`."),
        ("memory://NAME", "Locks for every `Locks` of this process with the same `NAME`."),
    ],
    options: &[],
    parse: Address::parse,
    create,
};

fn create(address: &mut Address) -> Result<Arc<dyn Backend>> {
    let path = address.url.path().trim_matches('/');
    if !path.is_empty() || !address.url.username().is_empty() || address.url.password().is_some() {
        return Err(Error::misconfigured("a memory:// URL can have only a name").with_advice("write memory://name"));
    }
    Ok(Arc::new(match address.url.host_str() {
        None | Some("") => MemoryBackend::new(),
        Some(name) => MemoryBackend::shared(name),
    }))
}
