//! The keys of advisory locks, and their forms in SQL.

use std::fmt;
use std::str::FromStr;

use pilotman_core::{Error, Result, Target};
use pilotman_session::unstable::names::postgres::{Key, PERMIT_BITS};

/// A `pg_locks` condition that matches this database's advisory locks.
pub(crate) const THIS_DATABASE: &str = "locktype='advisory' and database=(select oid from pg_catalog.pg_database \
                               where datname=pg_catalog.current_database())";

/// The key of an advisory lock.
///
/// PostgreSQL has two separate key spaces: one 64-bit number, and two 32-bit numbers. The text of a key is 16
/// hexadecimal digits, or two groups of 8 with a comma between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PostgresKey {
    /// One number of 64 bits.
    Big(i64),
    /// Two numbers of 32 bits.
    Pair(i32, i32),
}

/// The number of keys that each semaphore has for its permits: its whole range, except for the first key (the gate).
pub(crate) const PERMIT_KEYS: u32 = (1 << PERMIT_BITS) - 1;

impl PostgresKey {
    /// Returns the key that the .NET library gives a name.
    ///
    /// | name | key |
    /// |---|---|
    /// | up to 9 ASCII characters | its characters, packed into two 32-bit numbers |
    /// | 16 hexadecimal digits, or two groups of 8 with a comma | that number, or those two |
    /// | any other | the first 8 bytes of its SHA-1 |
    pub fn of_name(name: &str) -> Self {
        Self::new(Key::of_name(name))
    }

    pub(crate) fn new(key: Key) -> Self {
        match key {
            Key::Big(key) => Self::Big(key),
            Key::Pair(first, second) => Self::Pair(first, second),
        }
    }

    /// Returns the key of a target. For a semaphore, this is the gate.
    pub(crate) fn for_target(target: &Target, strict: bool) -> Self {
        Self::new(Key::for_target(target, strict))
    }

    /// Returns the key for a sequence of fencing tokens. A session locks the key while it raises the sequence's value
    /// to the server's current time.
    pub(crate) fn for_sequence(name: &str) -> Self {
        Self::Big(Key::hashed("sequence", name).cast_signed())
    }

    /// Returns the key of permit `number`, where `self` is the semaphore's gate.
    pub(crate) fn permit(self, number: u32) -> Self {
        match self {
            Self::Big(gate) => Self::Big(gate.wrapping_add(1 + i64::from(number))),
            Self::Pair(..) => self,
        }
    }

    /// Returns the key as PostgreSQL's functions take it: `K` or `A,B`.
    pub fn decimal(self) -> String {
        match self {
            Self::Big(key) => key.to_string(),
            Self::Pair(first, second) => format!("{first},{second}"),
        }
    }

    /// Parses the output of [`Self::decimal`].
    pub(crate) fn from_decimal(text: &str) -> Option<Self> {
        match text.split_once(',') {
            None => text.parse().ok().map(Self::Big),
            Some((first, second)) => Some(Self::Pair(first.parse().ok()?, second.trim_start().parse().ok()?)),
        }
    }

    /// Returns whether this key can be the gate of a semaphore.
    pub(crate) fn is_gate(self) -> bool {
        matches!(self, Self::Big(key) if key.trailing_zeros() >= PERMIT_BITS)
    }

    /// Returns the short, printable ASCII name that maps to this key, if there is one. Half of all pairs have a name
    /// if control characters count, including the small numbers that other programs use.
    pub(crate) fn short_name(self) -> Option<String> {
        let Self::Pair(first, second) = self else { return None };
        let packed = u64::from(first.cast_unsigned()) << 32 | u64::from(second.cast_unsigned());
        let length = 63u32.checked_sub(packed.trailing_ones())? / 7;
        let name: String =
            (0..length).map(|index| char::from((packed >> (64 - 7 * (index + 1)) & 0x7F) as u8)).collect();
        (!name.is_empty() && !name.contains(char::is_control) && Self::of_name(&name) == self).then_some(name)
    }

    /// Returns the key as arguments of an SQL function.
    pub(crate) fn arguments(self) -> String {
        match self {
            Self::Big(key) => format!("'{key}'::int8"),
            Self::Pair(first, second) => format!("'{first}'::int4,'{second}'::int4"),
        }
    }

    /// Returns a `pg_locks` condition that matches `count` consecutive keys, starting with this one.
    pub(crate) fn pg_locks_condition(self, count: u32) -> String {
        format!("{THIS_DATABASE} and {}", self.key_condition(count))
    }

    /// Returns a `pg_locks` condition that matches `count` consecutive keys in the current session. Unlike
    /// [`Self::pg_locks_condition`], it doesn't read `pg_database`. Reading that table would lock it for the rest of
    /// the transaction, and would fail while the lock table is full.
    pub(crate) fn own_lock_condition(self, count: u32) -> String {
        format!("locktype='advisory' and pid=pg_catalog.pg_backend_pid() and {}", self.key_condition(count))
    }

    fn key_condition(self, count: u32) -> String {
        match self {
            Self::Big(first) => {
                let key = "(classid::int8<<32|objid::int8)";
                let last = first.wrapping_add(i64::from(count) - 1);
                let within = if first <= last {
                    format!("{key} between '{first}'::int8 and '{last}'::int8")
                } else {
                    format!("({key}>='{first}'::int8 or {key}<='{last}'::int8)")
                };
                format!("objsubid=1 and {within}")
            }
            Self::Pair(first, second) => {
                let first = first.cast_unsigned();
                let second = second.cast_unsigned();
                format!("objsubid=2 and classid::int8={first} and objid::int8={second}")
            }
        }
    }
}

impl fmt::Display for PostgresKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Big(key) => write!(f, "{key:016x}"),
            Self::Pair(first, second) => write!(f, "{first:08x},{second:08x}"),
        }
    }
}

impl FromStr for PostgresKey {
    type Err = Error;

    /// Parses the output of [`Display`](fmt::Display).
    fn from_str(text: &str) -> Result<Self> {
        Key::parse(text).map(Self::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pilotman_core::Primitive;
    use proptest::prelude::*;

    /// The test vector from DistributedLock's `TestNameHashing`.
    #[test]
    fn dotnet_name_hashing() {
        assert_eq!(PostgresKey::of_name(&"\u{6f22}".repeat(18)), PostgresKey::Big(-5_707_277_204_051_710_361));
    }

    #[test]
    fn dotnet_ascii_names_are_packed() {
        let packed = |name: &str| match PostgresKey::of_name(name) {
            PostgresKey::Pair(first, second) => {
                u64::from(first.cast_unsigned()) << 32 | u64::from(second.cast_unsigned())
            }
            key => panic!("{name}: {key}"),
        };
        assert_eq!(packed(""), u64::MAX >> 1, "a 0, then 1s");
        assert_eq!(packed("a"), u64::from(b'a') << 57 | (u64::MAX >> 8));
        // Nine characters take 63 bits, and the last bit is the 0.
        let nine = "abcdefghi".bytes().fold(0u64, |packed, byte| packed << 7 | u64::from(byte)) << 1;
        assert_eq!(packed("abcdefghi"), nine);
        assert!(matches!(PostgresKey::of_name("abcdefghij"), PostgresKey::Big(_)));
        assert!(matches!(PostgresKey::of_name("ä"), PostgresKey::Big(_)));
    }

    #[test]
    fn dotnet_hexadecimal_names_are_parsed_as_keys() {
        assert_eq!(PostgresKey::of_name("00000000000000ff"), PostgresKey::Big(255));
        assert_eq!(PostgresKey::of_name("ffffffffffffffff"), PostgresKey::Big(-1));
        assert_eq!(PostgresKey::of_name("00000001,ffffffff"), PostgresKey::Pair(1, -1));
        assert!("00000001".parse::<PostgresKey>().is_err());
    }

    #[test]
    fn primitives_of_one_name_have_different_keys() {
        let key = |primitive| {
            let name = pilotman_core::Name::new("n").unwrap();
            PostgresKey::for_target(&Target { name, primitive }, true)
        };
        let permit = key(Primitive::Permit(std::num::NonZeroU32::MIN));
        assert_ne!(key(Primitive::Mutex), key(Primitive::Read));
        assert_eq!(key(Primitive::Write), key(Primitive::Read));
        assert_ne!(permit, key(Primitive::Read));
        assert_ne!(permit, permit.permit(0));
        let last = permit.permit(4094);
        assert!(matches!((permit, last), (PostgresKey::Big(gate), PostgresKey::Big(last)) if last - gate == 4095));
    }

    #[test]
    fn key_with_all_bits_set_has_no_short_name() {
        assert_eq!(PostgresKey::Pair(-1, -1).short_name(), None);
    }

    proptest! {
        #[test]
        fn keys_round_trip(big: i64, first: i32, second: i32) {
            for key in [PostgresKey::Big(big), PostgresKey::Pair(first, second)] {
                prop_assert_eq!(key.to_string().parse::<PostgresKey>().unwrap(), key);
                prop_assert_eq!(PostgresKey::from_decimal(&key.decimal()), Some(key));
                // The .NET library maps this text to the same key.
                prop_assert_eq!(PostgresKey::of_name(&key.to_string()), key);
                let _ = key.short_name();
            }
        }

        #[test]
        fn short_names_have_keys_of_their_own(one in "[ -~]{0,9}", other in "[ -~]{0,9}") {
            prop_assert_eq!(PostgresKey::of_name(&one) == PostgresKey::of_name(&other), one == other);
            prop_assert_eq!(PostgresKey::of_name(&one).short_name(), Some(one).filter(|one| !one.is_empty()));
        }

        #[test]
        fn any_name_has_a_key(name in any::<String>()) {
            let _ = PostgresKey::of_name(&name);
        }
    }
}
