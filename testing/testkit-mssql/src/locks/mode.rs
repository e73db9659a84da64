//! The modes of application locks, their compatibility and their unions.

use std::fmt;

/// The mode of an application lock.
///
/// Clients can request the first five variants. The last two arise when one owner has requested two different modes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Mode {
    /// `IntentShared`.
    IntentShared,
    /// `Shared`.
    Shared,
    /// `Update`: one holder at a time, compatible with `Shared`.
    Update,
    /// `IntentExclusive`.
    IntentExclusive,
    /// `Exclusive`.
    Exclusive,
    /// `SharedIntentExclusive`: one owner holds both `Shared` and `IntentExclusive`.
    SharedIntentExclusive,
    /// `UpdateIntentExclusive`: one owner holds both `Update` and `IntentExclusive`.
    UpdateIntentExclusive,
}

impl Mode {
    /// Every mode, weakest first.
    pub const ALL: [Self; 7] = [
        Self::IntentShared,
        Self::Shared,
        Self::Update,
        Self::IntentExclusive,
        Self::SharedIntentExclusive,
        Self::UpdateIntentExclusive,
        Self::Exclusive,
    ];

    /// Parses `@LockMode`, ignoring case. Returns `None` for a mode that can't be requested.
    pub fn requested(name: &str) -> Option<Self> {
        [Self::IntentShared, Self::Shared, Self::Update, Self::IntentExclusive, Self::Exclusive]
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(name.trim_end()))
    }

    /// Returns the name that `APPLOCK_MODE` uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::IntentShared => "IntentShared",
            Self::Shared => "Shared",
            Self::Update => "Update",
            Self::IntentExclusive => "IntentExclusive",
            Self::Exclusive => "Exclusive",
            Self::SharedIntentExclusive => "SharedIntentExclusive",
            Self::UpdateIntentExclusive => "UpdateIntentExclusive",
        }
    }

    /// Returns the name that `sys.dm_tran_locks` uses.
    pub fn short_name(self) -> &'static str {
        match self {
            Self::IntentShared => "IS",
            Self::Shared => "S",
            Self::Update => "U",
            Self::IntentExclusive => "IX",
            Self::Exclusive => "X",
            Self::SharedIntentExclusive => "SIX",
            Self::UpdateIntentExclusive => "UIX",
        }
    }

    /// Returns the basic modes that this mode includes, as a bit set.
    fn parts(self) -> u8 {
        const IS: u8 = 1;
        const S: u8 = 2;
        const U: u8 = 4;
        const IX: u8 = 8;
        const X: u8 = 16;
        match self {
            Self::IntentShared => IS,
            Self::Shared => IS | S,
            Self::Update => IS | S | U,
            Self::IntentExclusive => IS | IX,
            Self::Exclusive => IS | S | U | IX | X,
            Self::SharedIntentExclusive => IS | S | IX,
            Self::UpdateIntentExclusive => IS | S | U | IX,
        }
    }

    /// Returns whether two different owners can hold these modes at the same time.
    pub fn is_compatible_with(self, other: Self) -> bool {
        let (weaker, stronger) = if self.rank() <= other.rank() { (self, other) } else { (other, self) };
        match weaker {
            Self::IntentShared => stronger != Self::Exclusive,
            Self::Shared => matches!(stronger, Self::Shared | Self::Update),
            Self::IntentExclusive => stronger == Self::IntentExclusive,
            _ => false,
        }
    }

    /// Returns a number that sorts the modes in the order of [`Self::ALL`].
    fn rank(self) -> u8 {
        self.parts()
    }

    /// Returns the weakest mode that covers both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        let both = self.parts() | other.parts();
        Self::ALL.into_iter().find(|mode| mode.parts() == both).unwrap_or(Self::Exclusive)
    }

    /// Returns whether this mode includes `other`.
    pub fn covers(self, other: Self) -> bool {
        self.union(other) == self
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
