//! Turns failed system calls into errors.

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_INVALID_HANDLE, ERROR_NO_SYSTEM_RESOURCES, ERROR_NOT_ENOUGH_MEMORY,
    ERROR_PATH_NOT_FOUND, ERROR_PRIVILEGE_NOT_HELD, ERROR_TOO_MANY_OPEN_FILES,
};

use super::object::Code;

/// Returns the error for a failed call that changed nothing. `what` is the start of the message: "can't open".
pub(crate) fn failed(what: &str, name: &str, code: Code) -> Error {
    let message = format!("{what} {name}");
    let (error, advice) = match code {
        ERROR_INVALID_HANDLE => (
            Error::misconfigured(format!("{message}: an object of another kind has this name")),
            "to share the lock with a .NET program, set dotnet_compatible; otherwise use another name",
        ),
        ERROR_ACCESS_DENIED => (
            Error::misconfigured(message),
            "another user created it: set the option shared or security for both users, or use another name",
        ),
        ERROR_PRIVILEGE_NOT_HELD => {
            (Error::misconfigured(message), "give this user the right to create global objects, or use scope=session")
        }
        ERROR_PATH_NOT_FOUND => {
            (Error::invalid_name(message), "use a backslash only in the prefix Global\\ or Local\\")
        }
        ERROR_NOT_ENOUGH_MEMORY | ERROR_NO_SYSTEM_RESOURCES | ERROR_TOO_MANY_OPEN_FILES => (
            Error::unavailable(message),
            "hold fewer locks or try again later: the system is short of memory or handles",
        ),
        _ => (Error::unavailable(message).retryable(false), "look up the Windows error code"),
    };
    let source = std::io::Error::from_raw_os_error(i32::try_from(code).unwrap_or(i32::MAX));
    error.with_source(source).with_advice(advice).with_effect(Effect::None)
}
