//! Shows, force-releases and prunes locks, and checks the setup. An acquire needs none of this.

pub(crate) mod doctor;
pub(crate) mod inspect;
pub(crate) mod prune;
