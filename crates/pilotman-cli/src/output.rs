//! What the user sees. This module writes it, tolerating a closed pipe, and its children format it.

use std::io::{ErrorKind, IsTerminal, Write, stderr, stdin, stdout};

use crate::exit::{Ending, Failure};

pub(crate) mod columns;
pub(crate) mod events;
pub(crate) mod holder;
pub(crate) mod layout;
pub(crate) mod records;
pub(crate) mod table;

/// Prints a message on standard error. This can block, so don't call it while holding a lock.
pub(crate) fn say(message: &str) {
    // There is nowhere else to report a failed write.
    let _ = stderr().write_all(layout::message(message).as_bytes());
}

/// Prints the message of `failure`, and returns how the process ends.
pub(crate) fn report(failure: Failure) -> Ending {
    say(&failure.message);
    failure.code.into()
}

/// Prints `text`. A closed pipe (`pilotman list | head`) is not an error.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    try_print(text).map(drop)
}

/// Prints `text`. Returns `false` if the reader is gone.
pub(crate) fn try_print(text: &str) -> Result<bool, Failure> {
    // With SIGXFSZ blocked, a write that exceeds `ulimit -f` returns an error instead of killing the process.
    // Blocking a valid signal can't fail.
    #[cfg(unix)]
    let _ = nix::sys::signal::SigSet::from(nix::sys::signal::SIGXFSZ).thread_block();
    let mut out = stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::internal("can't write the output", error)),
    }
}

/// Prints a long text without keeping all of it in memory.
pub(crate) fn print_parts(mut parts: impl Iterator<Item = String>) -> Result<(), Failure> {
    const PARTS_PER_WRITE: usize = 1000;
    loop {
        let text: String = parts.by_ref().take(PARTS_PER_WRITE).collect();
        if text.is_empty() || !try_print(&text)? {
            return Ok(());
        }
    }
}

/// Returns the parts of an indented array that is `depth` levels deep in its document. As one value, it would take a
/// kilobyte for each item.
pub(crate) fn json_array(
    items: impl ExactSizeIterator<Item = serde_json::Value>,
    depth: usize,
) -> impl Iterator<Item = String> {
    let new_line = format!("\n{}", "  ".repeat(depth));
    let end = if items.len() == 0 { "]".to_owned() } else { format!("{new_line}]") };
    let inner_line = new_line + "  ";
    let item =
        move |(index, item)| format!("{}\n{item:#}", if index == 0 { "" } else { "," }).replace('\n', &inner_line);
    ["[".to_owned()].into_iter().chain(items.enumerate().map(item)).chain([end])
}

/// Prints `value` as indented JSON.
pub(crate) fn print_json(value: &serde_json::Value) -> Result<(), Failure> {
    print(&format!("{value:#}\n"))
}

/// Asks a question on the terminal. `action` completes "pass --yes to …" if there is no terminal.
pub(crate) fn confirm(question: &str, action: &str) -> Result<bool, Failure> {
    if !stdin().is_terminal() {
        return Err(Failure::usage(format!("standard input is not a terminal; pass --yes to {action} without asking")));
    }
    let failed = |error| Failure::internal("can't ask for confirmation", error);
    write!(stderr(), "{question} [y/N] ").map_err(failed)?;
    let mut answer = String::new();
    stdin().read_line(&mut answer).map_err(failed)?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}
