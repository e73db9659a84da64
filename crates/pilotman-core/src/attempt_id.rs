//! The id of an attempt, which its hold keeps.

use std::fmt;

/// The identity of one attempt and of the hold that it leads to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttemptId(pub u128);

impl fmt::Display for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl AttemptId {
    /// Returns an id that is safe to log. The full id is secret, because it is enough to release the hold.
    pub fn public(self) -> String {
        // Other versions compute the same id from a stored hold, so the algorithm must not change.
        format!("{:012x}", siphasher::sip::SipHasher13::new().hash(&self.0.to_le_bytes()) >> 16)
    }
}

impl fmt::Debug for AttemptId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.public())
    }
}
