//! Lists the locks that are held. Windows doesn't report their holders.

use std::collections::{BTreeMap, BTreeSet};

use pilotman_core::backend::{Holder, Inspection};
use pilotman_core::{Error, NameRule, Primitive, Result};

use super::directory;
use super::failure::failed;
use super::lock_thread::LockThread;
use super::lock_thread_loop::MAX_TRIED_PERMITS;
use super::object::Object;
use super::physical::{self, AUXILIARY_PREFIX, LOCAL, Layout, PERMIT, Physical, STRICT_PREFIX};
use crate::names::GLOBAL;
use crate::options::{OsOptions, Scope};

fn holder(primitive: &'static str) -> Holder {
    let mut holder = Holder::default();
    holder.owner = "a process that Windows doesn't report".to_owned();
    holder.is_anonymous = true;
    holder.primitive = Some(primitive);
    holder
}

/// Returns one entry for each holder of a lock.
pub(crate) fn holders(physical: Physical, primitive: Primitive) -> Result<Vec<Holder>> {
    let count = match physical.layout {
        Layout::Mutex | Layout::Permits(_) => {
            let mut count = 0;
            // The caller may not know the number of permits, and nothing stores it.
            let objects = if matches!(physical.layout, Layout::Mutex) { 1 } else { MAX_TRIED_PERMITS };
            for index in 0..objects {
                let name = physical.object_name(index);
                if is_owned(&name).map_err(|code| failed("can't check", &name, code))? {
                    count += 1;
                }
            }
            count
        }
        Layout::Event | Layout::Semaphore(_) => LockThread::first()?.probe(&physical.into())?,
    };
    Ok((0..count).map(|_| holder(primitive.as_str())).collect())
}

fn is_owned(name: &str) -> Result<bool, super::object::Code> {
    Object::open_existing(name)?.map_or(Ok(false), |object| object.is_owned())
}

/// Lists the held mutexes and semaphores whose names match these options. Other programs' mutexes are included.
pub(crate) fn list(options: &OsOptions) -> Result<Vec<Inspection>> {
    if options.dotnet_compatible {
        return Err(Error::unsupported("Windows can't tell which events and semaphores are locks")
            .with_advice("query each lock by its name"));
    }
    let session = physical::session();
    let global = (GLOBAL, r"\BaseNamedObjects".to_owned());
    let local = (LOCAL, format!(r"\Sessions\{session}\BaseNamedObjects"));
    // Windows session 0 has no directory of its own: its objects are in the global one.
    let directories = match (options.names, options.scope) {
        (NameRule::Exact, _) if session != 0 => vec![global, local],
        (_, Scope::Session) if session != 0 => vec![local],
        _ => vec![global],
    };
    let mut found: BTreeMap<String, Inspection> = BTreeMap::new();
    for (prefix, directory_path) in directories {
        // The directory repeats an entry if another object is created while it is being read.
        for object in BTreeSet::from_iter(directory::mutexes(&directory_path)?) {
            let Some((name, physical, primitive)) = lock_of(options.names, prefix, &object) else { continue };
            // Skip objects that are free, were closed in the meantime, or can't be opened.
            if !is_owned(&format!("{prefix}{object}")).unwrap_or(false) {
                continue;
            }
            let inspection = found.entry(physical).or_insert_with_key(|physical| {
                let mut inspection = Inspection::default();
                inspection.name = name;
                inspection.physical = physical.clone();
                inspection
            });
            inspection.holders.push(holder(primitive.as_str()));
        }
    }
    Ok(found.into_values().collect())
}

/// Returns the lock that a kernel mutex belongs to: the lock's name if it is known, its physical name and its
/// primitive.
fn lock_of(rule: NameRule, prefix: &str, object: &str) -> Option<(Option<String>, String, Primitive)> {
    let physical = format!("{prefix}{object}");
    if object.starts_with(AUXILIARY_PREFIX) {
        let (semaphore, number) = physical.rsplit_once('.')?;
        number.parse::<u32>().ok()?;
        let permit = Primitive::Permit(std::num::NonZeroU32::MIN);
        return semaphore.ends_with(PERMIT).then(|| (None, semaphore.to_owned(), permit));
    }
    match rule {
        NameRule::DotNet if !object.starts_with(STRICT_PREFIX) => {
            Some((Some(object.to_owned()), physical, Primitive::Mutex))
        }
        NameRule::Strict if object.starts_with(STRICT_PREFIX) => Some((None, physical, Primitive::Mutex)),
        NameRule::Exact => Some((Some(physical.clone()), physical, Primitive::Mutex)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_name_identifies_its_lock() {
        let of = |rule, object| {
            lock_of(rule, GLOBAL, object).map(|(name, physical, primitive)| (name, physical, primitive.as_str()))
        };
        let name = |name: &str| Some(name.to_owned());
        assert_eq!(of(NameRule::DotNet, "a"), Some((name("a"), r"Global\a".to_owned(), "mutex")));
        assert_eq!(of(NameRule::Exact, "a"), Some((name(r"Global\a"), r"Global\a".to_owned(), "mutex")));
        assert_eq!(of(NameRule::Strict, "a"), None);
        let strict = format!("{STRICT_PREFIX}00ff");
        assert_eq!(of(NameRule::DotNet, &strict), None);
        assert_eq!(of(NameRule::Strict, &strict), Some((None, format!("{GLOBAL}{strict}"), "mutex")));
        let permit = format!("{AUXILIARY_PREFIX}00ff{PERMIT}.7");
        assert_eq!(
            of(NameRule::DotNet, &permit),
            Some((None, format!("{GLOBAL}{AUXILIARY_PREFIX}00ff{PERMIT}"), "permit"))
        );
        for other in ["pilotman.00ff.permit.token", "pilotman.", "pilotman.7"] {
            assert_eq!(of(NameRule::DotNet, other), None, "{other}");
        }
    }
}
