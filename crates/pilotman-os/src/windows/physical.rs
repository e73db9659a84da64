//! The kernel objects of a lock: either a single object, or one per permit.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};

use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, NameRule, Primitive, Result, Target};
use sha2::{Digest, Sha512};
use windows_sys::Win32::System::RemoteDesktop::ProcessIdToSessionId;

use super::failure::failed;
use super::lock_thread_loop::MAX_TRIED_PERMITS;
use super::object::{Class, Object, last_error};
use super::security::Security;
use crate::names::{self, GLOBAL};
use crate::options::{OsOptions, Scope};

/// The namespace prefix for session-local objects.
pub(crate) const LOCAL: &str = r"Local\";
/// The prefix, after the namespace, of object names hashed by the strict rule.
pub(crate) const STRICT_PREFIX: &str = "pilotman-strict.";
/// The prefix, after the namespace, of a lock's auxiliary objects, such as permits.
pub(crate) const AUXILIARY_PREFIX: &str = "pilotman.";
/// The part of a permit's object name between the lock's hash and the permit's number.
pub(crate) const PERMIT: &str = ".permit";
/// The maximum number of handles that a semaphore keeps open. One attempt tries at most this many permits.
const MAX_OPEN: usize = MAX_TRIED_PERMITS as usize;

/// The kernel objects of one lock.
#[derive(Debug)]
pub(crate) struct Physical {
    pub(crate) name: String,
    pub(crate) layout: Layout,
    /// The common prefix of the object names of the lock's permits and token counter.
    derived_prefix: String,
    security: Arc<Security>,
    /// The cached handles of mutexes, by object index.
    open: Mutex<HashMap<u32, Arc<Object>>>,
}

/// The kinds of kernel object that implement a lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// A mutex.
    Mutex,
    /// A mutex for each permit.
    Permits(u32),
    /// An event, as in .NET.
    Event,
    /// A semaphore, as in .NET.
    Semaphore(i32),
}

impl Physical {
    pub(crate) fn new(options: &OsOptions, security: Arc<Security>, target: &Target) -> Result<Self> {
        let name = if target.name.is_physical() {
            exact(target.name.as_str(), session())?
        } else {
            object_name(options, target.name.as_str(), session())?
        };
        let layout = match (target.primitive, options.dotnet_compatible) {
            (Primitive::Mutex, false) => Layout::Mutex,
            (Primitive::Mutex, true) => Layout::Event,
            (Primitive::Permit(permits), false) => Layout::Permits(permits.get()),
            (Primitive::Permit(permits), true) => Layout::Semaphore(i32::try_from(permits.get()).map_err(|_| {
                Error::misconfigured(format!("a Windows semaphore can have at most {} permits", i32::MAX))
            })?),
            _ => return Err(Error::unsupported("Windows has no reader-writer lock between processes")),
        };
        // The hash keeps derived names within the length limit, however long `name` is.
        let hash = hex::encode(&Sha512::digest(name.as_bytes())[..24]);
        let prefix = if name.starts_with(LOCAL) { LOCAL } else { GLOBAL };
        let derived_prefix = match layout {
            Layout::Permits(_) if target.name.is_physical() => {
                // Expect the form that `display_name` returns for a semaphore: `derived_prefix` followed by `PERMIT`.
                let derived_prefix =
                    name.strip_suffix(PERMIT).filter(|rest| rest.starts_with(&format!("{prefix}{AUXILIARY_PREFIX}")));
                derived_prefix.map(str::to_owned).ok_or_else(|| {
                    Error::invalid_name("this is not the physical name of a semaphore")
                        .with_advice("use the name that `pilotman name` prints")
                })?
            }
            _ => format!("{prefix}{AUXILIARY_PREFIX}{hash}"),
        };
        Ok(Self { derived_prefix, name, layout, security, open: Mutex::default() })
    }

    /// Returns the physical name, as shown to users.
    pub(crate) fn display_name(&self) -> String {
        match self.layout {
            Layout::Permits(_) => format!("{}{PERMIT}", self.derived_prefix),
            _ => self.name.clone(),
        }
    }

    pub(crate) fn token_name(&self) -> String {
        match self.layout {
            Layout::Permits(_) | Layout::Semaphore(_) => format!("{}{PERMIT}.token", self.derived_prefix),
            _ => format!("{}.token", self.derived_prefix),
        }
    }

    pub(crate) fn security(&self) -> &Security {
        &self.security
    }

    /// Returns the number of objects.
    pub(crate) fn count(&self) -> u32 {
        match self.layout {
            Layout::Permits(permits) => permits,
            _ => 1,
        }
    }

    /// Returns the name of one of the objects.
    pub(crate) fn object_name(&self, index: u32) -> String {
        match self.layout {
            Layout::Permits(_) => format!("{}{PERMIT}.{index}", self.derived_prefix),
            _ => self.name.clone(),
        }
    }

    fn class(&self) -> Class {
        match self.layout {
            Layout::Mutex | Layout::Permits(_) => Class::Mutex,
            Layout::Event => Class::Event,
            Layout::Semaphore(permits) => Class::Semaphore(permits),
        }
    }

    /// Opens one of the objects. Handles to .NET-compatible objects are not cached: a dead holder's lock is freed only
    /// when no process has the object open.
    pub(crate) fn open(&self, index: u32) -> Result<Arc<Object>> {
        let keeps_open = self.class() == Class::Mutex;
        if keeps_open && let Some(object) = lock(&self.open).get(&index) {
            return Ok(object.clone());
        }
        let name = self.object_name(index);
        let object = Object::open(self.class(), Some(&name), &self.security)
            .map_err(|code| failed("can't open the kernel object", &name, code))?;
        let object = Arc::new(object);
        if keeps_open {
            let mut open = lock(&self.open);
            if open.len() < MAX_OPEN {
                open.insert(index, object.clone());
            }
        }
        Ok(object)
    }
}

/// Returns the Windows session id of this process.
pub(crate) fn session() -> u32 {
    static SESSION: OnceLock<u32> = OnceLock::new();
    *SESSION.get_or_init(|| {
        let mut session = 0;
        // SAFETY: `session` outlives the call.
        #[allow(unsafe_code)]
        let known = unsafe { ProcessIdToSessionId(std::process::id(), &raw mut session) };
        if known == 0 {
            logs::debug!(code = last_error(), "the session of this process is unknown; assuming an interactive one");
            session = u32::MAX;
        }
        session
    })
}

/// Returns the namespace prefix for a session. Session 0, where services run, uses the global namespace, so `Local\x`
/// and `Global\x` are the same object there. Using a single prefix there lets the thread that holds the locks
/// recognize objects that it already owns.
pub(crate) fn local(session: u32) -> &'static str {
    if session == 0 { GLOBAL } else { LOCAL }
}

/// Returns the name of the kernel object for a lock, as seen from the Windows session `session`.
fn object_name(options: &OsOptions, name: &str, session: u32) -> Result<String> {
    let prefix = match options.scope {
        Scope::Machine => GLOBAL,
        Scope::Session => local(session),
    };
    match options.names {
        NameRule::DotNet => {
            let name = names::dotnet(name);
            Ok(format!("{prefix}{}", name.strip_prefix(GLOBAL).unwrap_or(&name)))
        }
        NameRule::Strict => {
            let hash = hex::encode(&Sha512::digest(name.as_bytes())[..32]);
            Ok(format!("{prefix}{STRICT_PREFIX}{hash}"))
        }
        NameRule::Exact => exact(name, session),
        _ => Err(Error::unsupported("the os backend doesn't support this name rule")),
    }
}

/// Validates a full object name, and returns it with the prefix that applies in this Windows session.
fn exact(name: &str, session: u32) -> Result<String> {
    let refuse = |why: &str| Err(Error::invalid_name(format!("the exact name of a kernel object {why}")));
    let (prefix, rest) = match (name.strip_prefix(GLOBAL), name.strip_prefix(LOCAL)) {
        (Some(rest), _) => (GLOBAL, rest),
        (_, Some(rest)) => (local(session), rest),
        _ => return refuse(r"must begin with Global\ or Local\"),
    };
    if rest.is_empty() {
        return refuse("must not end after the prefix");
    }
    if rest.contains('\\') {
        return refuse("must have no backslash after the prefix");
    }
    if names::utf16_len(name) > names::MAX_UNITS {
        return refuse(&format!("must have at most {} UTF-16 units", names::MAX_UNITS));
    }
    Ok(format!("{prefix}{rest}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_core::ErrorKind;

    #[test]
    fn exact_names_are_object_names() {
        let options = OsOptions::new().names(NameRule::Exact);
        assert_eq!(object_name(&options, r"Global\a", 1).unwrap(), r"Global\a");
        assert_eq!(object_name(&options, r"Local\a/b", 1).unwrap(), r"Local\a/b");
        let long = format!("{GLOBAL}{}", "x".repeat(254));
        for bad in ["a", r"global\a", r"Global\", r"Local\", r"Global\a\b", &long] {
            assert_eq!(object_name(&options, bad, 1).unwrap_err().kind(), ErrorKind::InvalidName, "{bad}");
        }
    }

    #[test]
    fn service_session_has_one_name_for_each_object() {
        let session_scoped = OsOptions::new().scope(Scope::Session);
        for (session, names) in [(0, [r"Global\a", r"Global\a"]), (1, [r"Local\a", r"Global\a"])] {
            assert_eq!(
                [&session_scoped, &OsOptions::new()].map(|options| object_name(options, "a", session).unwrap()),
                names
            );
            let exact = OsOptions::new().names(NameRule::Exact);
            let found = [r"Local\a", r"Global\a"].map(|name| object_name(&exact, name, session).unwrap());
            assert_eq!(found, names);
        }
        assert_eq!(session(), session());
    }
}
