//! Finds the slips that make a right password wrong.

use crate::{Error, ErrorKind};

/// Extends the error of a refused login if `password` has something around it that is easy to overlook in a file.
pub fn explain_refusal(error: Error, password: &str) -> Error {
    let is_quoted = |quote| password.strip_prefix(quote).is_some_and(|rest| rest.ends_with(quote));
    let slip = match password {
        _ if error.kind() != ErrorKind::Misconfigured => return error,
        _ if password.trim().contains(['\r', '\n']) => "has a second line, which counts as part of it: remove that",
        _ if password.trim() != password => "begins or ends with white space, which counts as part of it: remove that",
        _ if is_quoted('"') || is_quoted('\'') => "has quotes around it, which count as part of it: remove them",
        _ => return error,
    };
    let otherwise = error.advice().map(|advice| format!(", or {advice}")).unwrap_or_default();
    error.with_advice(format!("the password {slip}{otherwise}"))
}
