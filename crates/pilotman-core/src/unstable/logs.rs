//! The only way from pilotman's crates to the program's `tracing` subscriber or `log` logger.
//!
//! Those are the program's code, and they can fail: the usual subscriber panics on a full disk, and blocks on a full
//! pipe. Neither may stop a renewal, or keep a holder from learning of its loss.
//!
//! - **A panic** ends in [`shield`], through which each event, span and metric goes.
//! - **A block** never reaches [the library's threads](mark_library_thread), whose lines another thread writes. The
//!   program's threads [hold their lines back](hold_back) from finding a loss to waking its last holder.
//!
//! Use the macros like those of `tracing`. `cargo xtask lint` rejects a direct use of that crate.

mod backlog;
mod held_back;
mod span;

use std::panic::{AssertUnwindSafe, catch_unwind};

use tracing::level_filters::LevelFilter;

pub use crate::{
    __logs_debug as debug, __logs_error as error, __logs_info as info, __logs_trace as trace, __logs_warn as warn,
};
pub(crate) use backlog::{has_backlog, written};
pub use held_back::{HeldBack, hold_back, is_held_back, mark_library_thread, write_later};
pub(crate) use span::{Span, debug_span};
#[doc(hidden)]
pub use tracing;
pub use tracing::Level;
pub use tracing::field::display;

/// Calls an observer of the program, such as its subscriber or its metrics recorder. Returns `None` if that panics,
/// which the panic hook has reported by then.
#[inline]
pub fn shield<T>(observer: impl FnOnce() -> T) -> Option<T> {
    catch_unwind(AssertUnwindSafe(observer)).ok()
}

/// Returns whether a subscriber or a logger may want lines of this level. It calls neither of them.
#[inline]
pub fn is_wanted(level: Level) -> bool {
    let log_level = match level {
        Level::ERROR => log::Level::Error,
        Level::WARN => log::Level::Warn,
        Level::INFO => log::Level::Info,
        Level::DEBUG => log::Level::Debug,
        Level::TRACE => log::Level::Trace,
    };
    level <= LevelFilter::current() || log_level <= log::max_level()
}

/// Logs an event, now or later. It expands at the call site, so the event has the caller's module as its target.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_event {
    ($level:ident, $($event:tt)+) => {{
        use $crate::unstable::logs::{is_held_back, is_wanted, shield, tracing};
        if is_wanted(tracing::Level::$level) {
            shield(|| {
                if is_held_back() {
                    $crate::__logs_event_later!($level [] $($event)+);
                } else {
                    tracing::event!(tracing::Level::$level, $($event)+);
                }
            });
        }
    }};
}

/// Copies the values of an event, and holds it back. Each rule but the last moves one field into the brackets, as
/// `(variable, name, copy)`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_event_later {
    ($level:ident [$($done:tt)*] $($name:ident).+ = %$value:expr, $($rest:tt)+) => {
        $crate::__logs_event_later!(
            $level [$($done)* (copy, $($name).+, tracing::field::display($value.to_string()))] $($rest)+
        )
    };
    ($level:ident [$($done:tt)*] $($name:ident).+ = ?$value:expr, $($rest:tt)+) => {
        $crate::__logs_event_later!($level [$($done)*] $($name).+ = %format_args!("{:?}", $value), $($rest)+)
    };
    ($level:ident [$($done:tt)*] $($name:ident).+ = $value:expr, $($rest:tt)+) => {
        $crate::__logs_event_later!($level [$($done)* (copy, $($name).+, $value.to_owned())] $($rest)+)
    };
    ($level:ident [$($done:tt)*] %$name:ident, $($rest:tt)+) => {
        $crate::__logs_event_later!($level [$($done)*] $name = %$name, $($rest)+)
    };
    ($level:ident [$($done:tt)*] ?$name:ident, $($rest:tt)+) => {
        $crate::__logs_event_later!($level [$($done)*] $name = ?$name, $($rest)+)
    };
    ($level:ident [$($done:tt)*] $name:ident, $($rest:tt)+) => {
        $crate::__logs_event_later!($level [$($done)*] $name = $name, $($rest)+)
    };
    ($level:ident [$(($variable:ident, $($name:ident).+, $copy:expr))*] $($message:tt)+) => {{
        $(let $variable = $copy;)*
        let message = format!($($message)+);
        $crate::unstable::logs::write_later(move || {
            tracing::event!(tracing::Level::$level, $($($name).+ = $variable,)* "{message}");
        });
    }};
}

/// Logs an event at the level `ERROR`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_error {
    ($($event:tt)+) => { $crate::__logs_event!(ERROR, $($event)+) };
}

/// Logs an event at the level `WARN`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_warn {
    ($($event:tt)+) => { $crate::__logs_event!(WARN, $($event)+) };
}

/// Logs an event at the level `INFO`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_info {
    ($($event:tt)+) => { $crate::__logs_event!(INFO, $($event)+) };
}

/// Logs an event at the level `DEBUG`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_debug {
    ($($event:tt)+) => { $crate::__logs_event!(DEBUG, $($event)+) };
}

/// Logs an event at the level `TRACE`.
#[doc(hidden)]
#[macro_export]
macro_rules! __logs_trace {
    ($($event:tt)+) => { $crate::__logs_event!(TRACE, $($event)+) };
}
