//! Maps lock names to Redis keys.
//!
//! | what | key, for the name `n` and the key format `{}` |
//! |---|---|
//! | a mutex | `n`: a string, as in other lock libraries |
//! | holders of a reader-writer lock | `pilotman:rw:{n}` |
//! | holders of a semaphore | `pilotman:semaphore:{n}` |
//! | each holder's token and owner | `pilotman:rw:details:{n}`, `pilotman:semaphore:details:{n}` |
//! | the marker of a mutex's free turn (a period in which `leave-free` keeps it free) | `pilotman:free:{n}` |
//! | election and job records | `pilotman:record:election:{n}`, `pilotman:record:job:{n}` |
//! | a mutex's waiters and their expiry | `pilotman:queue:mutex:{n}`, `pilotman:waiters:mutex:{n}` |
//! | the same for other locks | as for a mutex, with `rw` or `semaphore` in place of `mutex` |
//! | the token counter | `pilotman:token`; in a cluster one per slot: `pilotman:token:{1234}` |
//! | the mark that reveals a flush | `pilotman:mark`; in a cluster `pilotman:mark:{1234}` |
//! | the notes of all mutexes, on a server that can evict | `pilotman:notes`; in a cluster one per slot |
//! | the notes of another lock | `pilotman:notes:rw:{n}`, `pilotman:notes:semaphore:{n}` |
//! | the keys that a sweep will delete | `pilotman:due`; in a cluster one per slot |
//! | a short-lived record of a release, in a cluster | `pilotman:token:{1234}:released:…` |
//! | queues and counters on a quorum node | `pilotman:quorum:queue:…`, and so on |
//! | the node's quorum membership | `pilotman:quorum` |
//!
//! All keys start with the prefix of the key format, so one ACL pattern covers them. The keys of one lock share a slot,
//! whatever the lock's name contains.

use std::fmt;

use pilotman_core::backend::AttemptId;
use pilotman_core::{Error, Primitive, Result, Target};

use crate::slots;

/// The prefix of internal keys. In a key, it comes after the prefix of the key format.
const INTERNAL: &str = "pilotman:";

/// How names become keys.
#[derive(Clone, PartialEq, Eq, Default)]
pub(crate) struct KeyFormat {
    prefix: String,
    suffix: String,
}

impl KeyFormat {
    /// A format has one placeholder: `{}`, or `{0}` as in .NET.
    pub(crate) fn parse(format: &str) -> Result<Self> {
        let refuse = |why: &str| {
            Err(Error::misconfigured(format!("the key format '{format}' {why}"))
                .with_advice("write the placeholder {} once, as in 'redlock:{}'"))
        };
        let placeholder = if format.contains("{}") { "{}" } else { "{0}" };
        let Some((prefix, suffix)) = format.split_once(placeholder) else {
            return refuse("has no placeholder, so that all names would be one lock");
        };
        if [prefix, suffix].iter().any(|part| part.contains("{}") || part.contains("{0}")) {
            return refuse("has more than one placeholder");
        }
        if prefix.matches('{').count() != prefix.matches('}').count() || prefix.find('}') < prefix.find('{') {
            return refuse("has a lone brace before its placeholder");
        }
        Ok(Self { prefix: prefix.to_owned(), suffix: suffix.to_owned() })
    }

    /// The key of the lock itself.
    pub(crate) fn lock(&self, name: &str) -> String {
        let Self { prefix, suffix } = self;
        let key = [prefix, name, suffix].concat();
        let rest = &key[prefix.len()..];
        // Escape a name that would otherwise collide with internal keys.
        if rest.starts_with(INTERNAL) { format!("{prefix}{INTERNAL}name:{rest}") } else { key }
    }

    /// Returns the text before the placeholder.
    pub(crate) fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the full prefix of internal keys and channels.
    pub(crate) fn internal_prefix(&self) -> String {
        [&self.prefix, INTERNAL].concat()
    }

    /// Returns an internal key that all locks share. In a cluster, each slot has its own.
    pub(crate) fn shared_key(&self, purpose: &str, cluster_slot: Option<u16>) -> String {
        match cluster_slot {
            Some(slot) => format!("{}{INTERNAL}{purpose}:{{{}}}", self.prefix, slots::tag(slot)),
            None => [&self.prefix, INTERNAL, purpose].concat(),
        }
    }

    /// A pattern that matches the keys of all locks, for `SCAN`.
    pub(crate) fn pattern(&self) -> String {
        format!("{}*", escape_glob(&self.prefix))
    }

    /// Returns the name of the mutex with this key.
    pub(crate) fn name_of(&self, key: &str) -> Option<String> {
        let rest = key.strip_prefix(&self.prefix)?;
        let rest = rest.strip_prefix(INTERNAL).map_or(Some(rest), |internal| internal.strip_prefix("name:"))?;
        rest.strip_suffix(&self.suffix).map(str::to_owned)
    }
}

impl fmt::Display for KeyFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{{}}{}", self.prefix, self.suffix)
    }
}

impl fmt::Debug for KeyFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.to_string(), f)
    }
}

/// Escapes text for use in a pattern of `SCAN` or of an ACL rule.
pub(crate) fn escape_glob(text: &str) -> String {
    text.chars().fold(String::new(), |mut escaped, c| {
        if matches!(c, '*' | '?' | '[' | ']' | '\\') {
            escaped.push('\\');
        }
        escaped.push(c);
        escaped
    })
}

/// Returns the lock keys that could have produced this result of [`slots::tagged`].
pub(crate) fn untagged(tagged: &str) -> impl Iterator<Item = &str> {
    let whole = tagged.strip_prefix('{').and_then(|rest| rest.strip_suffix('}'));
    whole.into_iter().chain(tagged.split_once("}:").map(|(_, key)| key))
}

/// The keys of one lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Keys {
    /// The main key: a string for a mutex, or the holder set of a reader-writer lock or semaphore.
    pub(crate) lock: String,
    pub(crate) queue: String,
    /// The hash with the expiry of each queue entry.
    pub(crate) waiters: String,
    pub(crate) counter: String,
    /// The hash with each holder's token and owner. A mutex has no such hash, and uses this field for the key of
    /// its free-turn marker.
    pub(crate) details: String,
    /// The prefix of the per-process channels.
    pub(crate) channels: String,
    /// The node's quorum membership record.
    pub(crate) membership: String,
    pub(crate) slot: u16,
}

impl Keys {
    /// Returns a target's keys on a standalone Redis or a quorum node.
    pub(crate) fn for_target(format: &KeyFormat, clustered: bool, quorum: bool, target: &Target) -> Result<Self> {
        let name = target.name.as_str();
        let primitive = target.primitive;
        let keys = if target.name.is_physical() {
            Self::from_physical(format, clustered, name, primitive)?
        } else {
            Self::new(format, clustered, name, primitive)
        };
        Ok(if quorum { keys.on_quorum(format) } else { keys })
    }

    /// Returns the keys for an ordinary (not physical) lock name.
    pub(crate) fn new(format: &KeyFormat, clustered: bool, name: &str, primitive: Primitive) -> Self {
        Self::from_key(format, clustered, format.lock(name), primitive)
    }

    /// Returns the keys for a physical name, which is the lock's main key.
    fn from_physical(format: &KeyFormat, clustered: bool, physical: &str, primitive: Primitive) -> Result<Self> {
        let from_key = |key: &str| Self::from_key(format, clustered, key.to_owned(), primitive);
        let internal = format.internal_prefix();
        let kind = match primitive {
            Primitive::Mutex
                if !physical.starts_with(&internal) || physical.starts_with(&format!("{internal}name:")) =>
            {
                return Ok(from_key(physical));
            }
            Primitive::Mutex => {
                return Err(Error::invalid_name("the key is an internal key of pilotman, not a mutex")
                    .with_advice("if it is a reader-writer lock or a semaphore, specify that kind of lock"));
            }
            Primitive::Permit(_) => "semaphore",
            _ => "rw",
        };
        let start = format!("{internal}{kind}:");
        let tagged = physical.strip_prefix(&start).unwrap_or_default();
        untagged(tagged).map(from_key).find(|keys| keys.lock == physical).ok_or_else(|| {
            Error::invalid_name(format!("the key is not that of a {primitive} lock"))
                .with_advice(format!("such a key begins with '{start}'"))
        })
    }

    fn from_key(format: &KeyFormat, clustered: bool, key: String, primitive: Primitive) -> Self {
        let internal = format.internal_prefix();
        let slot = slots::slot(&key);
        let tagged = slots::tagged(&key);
        let (kind, lock, details) = match primitive {
            Primitive::Mutex => ("mutex", key, "free"),
            Primitive::Permit(_) => ("semaphore", format!("{internal}semaphore:{tagged}"), "semaphore:details"),
            Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => {
                ("rw", format!("{internal}rw:{tagged}"), "rw:details")
            }
        };
        let (counter, channels, membership) = if clustered {
            let tag = slots::tag(slot);
            let tagged = |purpose: &str| format!("{internal}{purpose}:{{{tag}}}");
            (tagged("token"), format!("{internal}push:{{{tag}}}:"), tagged("quorum"))
        } else {
            ["token", "push:", "quorum"].map(|purpose| [&internal, purpose].concat()).into()
        };
        Self {
            membership,
            details: [&internal, details, ":", &tagged].concat(),
            queue: [&internal, "queue:", kind, ":", &tagged].concat(),
            waiters: [&internal, "waiters:", kind, ":", &tagged].concat(),
            lock,
            counter,
            channels,
            slot,
        }
    }

    /// Returns the key of the election or job record that belongs to this mutex.
    pub(crate) fn record(&self, format: &KeyFormat, kind: &str) -> String {
        let internal = format.internal_prefix();
        let tagged = self.queue.strip_prefix(&internal).and_then(|key| key.split_once("queue:mutex:"));
        format!("{internal}record:{kind}:{}", tagged.map_or(self.lock.as_str(), |(_, tagged)| tagged))
    }

    /// Returns the key of the notes of a reader-writer lock or a semaphore.
    pub(crate) fn shared_notes(&self, format: &KeyFormat) -> String {
        let (prefix, rest) = self.waiters.split_at(format.prefix.len());
        [prefix, &rest.replacen("waiters:", "notes:", 1)].concat()
    }

    /// Returns the short-lived key that records the release of a hold.
    pub(crate) fn released(&self, id: AttemptId) -> String {
        format!("{}:released:{}", self.counter, id.public())
    }

    /// Returns the keys of this lock on a quorum node. The queue is separate from the single-node queue, because it is
    /// ordered differently. Each lock has its own token counter, because the grants of other locks would make a shared
    /// counter diverge between nodes.
    fn on_quorum(self, format: &KeyFormat) -> Self {
        let keys = self;
        let internal = format.internal_prefix();
        let kind_and_name =
            keys.queue.strip_prefix(&internal).and_then(|key| key.strip_prefix("queue:")).unwrap_or_default();
        let details = match keys.details.strip_prefix(&internal).and_then(|key| key.strip_prefix("free:")) {
            Some(tagged) => [&internal, "quorum:free:", tagged].concat(),
            None => keys.details,
        };
        Self {
            details,
            queue: [&internal, "quorum:queue:", kind_and_name].concat(),
            waiters: [&internal, "quorum:waiters:", kind_and_name].concat(),
            counter: [&internal, "quorum:token:", kind_and_name].concat(),
            ..keys
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn all(keys: &Keys) -> [&str; 7] {
        [&keys.lock, &keys.queue, &keys.waiters, &keys.counter, &keys.details, &keys.channels, &keys.membership]
    }

    const PRIMITIVES: [Primitive; 3] =
        [Primitive::Mutex, Primitive::Write, Primitive::Permit(std::num::NonZeroU32::MIN)];

    #[test]
    fn a_mutex_is_the_key_that_others_use() {
        let key = |format: &str| Keys::new(&KeyFormat::parse(format).unwrap(), false, "a", Primitive::Mutex).lock;
        assert_eq!(key("{}"), "a");
        assert_eq!(key("redlock:{0}"), "redlock:a");
        assert_eq!(key("{0}-redislock"), "a-redislock");
    }

    #[test]
    fn a_format_without_one_placeholder_is_refused() {
        for bad in ["", "redlock:", "{}{}", "{0}-{}", "{a", "{1}", "}{:{}", "{:{}"] {
            assert!(KeyFormat::parse(bad).is_err(), "{bad}");
        }
        for good in ["{}", "{0}", "{app}:{}", "lock:{}", "{}:x"] {
            assert!(KeyFormat::parse(good).is_ok(), "{good}");
        }
    }

    #[test]
    fn record_is_named_after_its_lock() {
        let format = KeyFormat::parse("app:{}").unwrap();
        let keys = Keys::new(&format, false, "a", Primitive::Mutex);
        for keys in [keys.clone(), keys.on_quorum(&format)] {
            assert_eq!(keys.record(&format, "job"), "app:pilotman:record:job:{app:a}");
        }
    }

    #[test]
    fn physical_name_must_be_a_key_of_its_primitive() {
        let format = KeyFormat::parse("app:{}").unwrap();
        let refused = |physical: &str, primitive| {
            let name = pilotman_core::Name::physical(physical).unwrap();
            Keys::for_target(&format, false, false, &Target { name, primitive }).unwrap_err().kind()
        };
        for (physical, primitive) in [
            ("app:pilotman:rw:{app:a}", Primitive::Mutex),
            ("app:pilotman:token", Primitive::Mutex),
            ("app:a", Primitive::Write),
            ("app:pilotman:rw:{app:a}", PRIMITIVES[2]),
            ("app:pilotman:rw:app:a", Primitive::Read),
            ("app:pilotman:rw:{x}:app:a", Primitive::Read),
        ] {
            assert_eq!(refused(physical, primitive), pilotman_core::ErrorKind::InvalidName, "{physical}");
        }
    }

    proptest! {
        #[test]
        fn physical_and_ordinary_names_give_the_same_keys(
            name in "[{}a:]{1,12}|\\PC{1,20}|pilotman:\\PC{0,5}",
            format in "(|x:|\\{t\\}:)\\{\\}(|:y|\\}|\\{z)"
        ) {
            let format = KeyFormat::parse(&format).unwrap();
            for primitive in PRIMITIVES {
                let keys = |name| Keys::for_target(&format, true, false, &Target { name, primitive }).unwrap();
                let by_name = keys(pilotman_core::Name::new(name.as_str()).unwrap());
                prop_assert_eq!(keys(pilotman_core::Name::physical(by_name.lock.as_str()).unwrap()), by_name);
            }
        }

        #[test]
        fn the_keys_of_a_lock_have_one_slot(name in "[{}a:]{1,12}|\\PC{1,20}", format in "(|x:|\\{t\\}:)\\{\\}(|:y|\\}|\\{z)") {
            let format = KeyFormat::parse(&format).unwrap();
            for primitive in PRIMITIVES {
                let keys = Keys::new(&format, true, &name, primitive);
                for keys in [keys.clone(), keys.on_quorum(&format)] {
                    let notes = format.shared_key("notes", Some(keys.slot));
                    let others = [keys.released(AttemptId(7)), keys.record(&format, "job"), keys.shared_notes(&format), notes];
                    for key in all(&keys).into_iter().chain(others.iter().map(String::as_str)) {
                        prop_assert_eq!(slots::slot(key), keys.slot, "{}", key);
                    }
                }
            }
        }

        #[test]
        fn different_locks_have_different_keys(a in "[{}a0:]{1,8}|pilotman:(name:)?[a{}]{1,3}", b in "[{}a0:]{1,8}|pilotman:(name:)?[a{}]{1,3}") {
            prop_assume!(a != b);
            let format = KeyFormat::default();
            let keys = |name: &str| {
                PRIMITIVES.map(|primitive| Keys::new(&format, false, name, primitive))
            };
            let first = keys(&a);
            let second = keys(&b);
            for one in &first {
                for other in &second {
                    for key in [&one.lock, &one.queue, &one.waiters, &one.details] {
                        for another in [&other.lock, &other.queue, &other.waiters, &other.details] {
                            prop_assert_ne!(key, another);
                        }
                    }
                }
            }
        }

        #[test]
        fn name_is_recovered_from_its_key(name in "\\PC{1,12}|pilotman:\\PC{0,5}", format in "(|x:)\\{\\}(|:y)") {
            let format = KeyFormat::parse(&format).unwrap();
            let key = Keys::new(&format, false, &name, Primitive::Mutex).lock;
            prop_assert_eq!(format.name_of(&key), Some(name));
        }
    }
}
