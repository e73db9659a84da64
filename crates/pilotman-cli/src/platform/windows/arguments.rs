//! Passes the job its arguments. `cmd /c` takes a command line instead, in which `\"` is no escape.

use std::ffi::{OsStr, OsString};
use std::os::windows::ffi::OsStringExt;
use std::os::windows::process::CommandExt;
use std::path::Path;
use std::process::Command;

use windows_sys::Win32::System::Environment::GetCommandLineW;

/// Adds `arguments`, which are the last ones of this process.
pub(super) fn add(command: &mut Command, arguments: &[OsString]) {
    let is_cmd = Path::new(command.get_program()).file_name().is_some_and(|name| name.eq_ignore_ascii_case("cmd.exe"));
    let is_switch = |word: &OsString| word.eq_ignore_ascii_case("/c") || word.eq_ignore_ascii_case("/k");
    let own: Vec<_> = std::env::args_os().collect();
    let Some(switch) = arguments.iter().position(is_switch).filter(|_| is_cmd && own.ends_with(arguments)) else {
        // For a batch file, the standard library uses the rules of cmd.exe, and refuses an argument that those can't
        // protect.
        command.args(arguments);
        return;
    };
    let (options, words) = arguments.split_at(switch + 1);
    let typed = OsString::from_wide((words.len()..own.len()).fold(command_line(), |rest, _| skip_word(rest)));
    command.args(options).raw_arg(match words {
        // The caller has escaped the line for this program, as PowerShell 7 does. A lone quote comes from `D:\"`.
        [line]
            if typed.to_string_lossy().contains(r#"\""#)
                && line.to_string_lossy().matches('"').count().is_multiple_of(2) =>
        {
            OsString::from_iter([OsStr::new("\""), line, OsStr::new("\"")])
        }
        // Splitting the line into words has dropped its quotes, so take it as it was typed.
        _ => typed,
    });
}

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
fn command_line() -> &'static [u16] {
    // SAFETY: the string ends with a NUL, and stays unchanged for as long as the process runs.
    unsafe {
        let line = GetCommandLineW();
        std::slice::from_raw_parts(line, (0..).take_while(|index| *line.add(*index) != 0).count())
    }
}

/// Returns the line from its second word on, by the rules of the C runtime.
fn skip_word(line: &[u16]) -> &[u16] {
    let mut is_quoted = false;
    let mut is_escaped = false;
    let mut has_ended = false;
    for (index, byte) in line.iter().map(|unit| u8::try_from(*unit).ok()).enumerate() {
        match byte {
            Some(b' ' | b'\t') if !is_quoted => has_ended = true,
            _ if has_ended => return &line[index..],
            Some(b'"') if !is_escaped => is_quoted = !is_quoted,
            _ => {}
        }
        is_escaped = byte == Some(b'\\') && !is_escaped;
    }
    &[]
}
