//! Maps the options `-s`, `-x` and `--permits` to a primitive.

use std::num::NonZeroU32;

use pilotman::Primitive;

use super::Kind;

impl Kind {
    pub(crate) fn primitive(self) -> Primitive {
        match self.permits.and_then(NonZeroU32::new) {
            Some(permits) => Primitive::Permit(permits),
            None if self.shared => Primitive::Read,
            None if self.exclusive => Primitive::Write,
            None => Primitive::Mutex,
        }
    }
}
