//! Shows and force-releases locks, and checks the setup. An acquire needs none of this.

pub(crate) mod doctor;
pub(crate) mod inspect;
