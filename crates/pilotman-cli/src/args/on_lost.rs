//! The `--on-lost` option.

use std::str::FromStr;

use crate::platform::{Signal, parse_signal};

/// What to do to the job when the lock is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OnLost {
    #[default]
    Kill,
    Signal(Signal),
    Ignore,
}

impl OnLost {
    /// Returns a warning if the signal may not reach the command. Resetting it would defeat the purpose of `nohup`.
    pub(crate) fn warning(self) -> Option<&'static str> {
        match self {
            Self::Signal(signal) if crate::platform::is_ignored_by_job(signal) => Some(
                "the signal of --on-lost is ignored here, as under nohup, and the command inherits that; unless it \
                 handles the signal, it runs on beside the next holder, so choose another one",
            ),
            _ => None,
        }
    }
}

impl FromStr for OnLost {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.strip_prefix("signal:")) {
            ("kill", _) => Ok(Self::Kill),
            ("ignore", _) => Ok(Self::Ignore),
            (_, Some(signal)) => parse_signal(signal).map(Self::Signal),
            _ => Err("expected kill, ignore, or signal:SIG such as signal:HUP"),
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    #[test]
    fn on_lost_values_are_parsed() {
        assert_eq!("kill".parse(), Ok(OnLost::Kill));
        assert_eq!("ignore".parse(), Ok(OnLost::Ignore));
        for text in ["signal:HUP", "signal:SIGHUP", "signal:hup", "signal:1"] {
            assert_eq!(text.parse(), Ok(OnLost::Signal(Signal::SIGHUP)), "{text}");
        }
        for text in ["", "signal:", "signal:0", "signal:99", "signal:WEEP", "HUP"] {
            assert!(text.parse::<OnLost>().is_err(), "{text}");
        }
    }
}
