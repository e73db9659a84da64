//! Takes over the terminal, and restores it no matter how the live view ends.

use std::io::{self, Stdout, stdout};
use std::sync::mpsc;

use crossterm::cursor::{Hide, Show};
use crossterm::execute;
use crossterm::terminal::{EnterAlternateScreen, LeaveAlternateScreen, disable_raw_mode, enable_raw_mode};
use ratatui::Terminal;
use ratatui::backend::CrosstermBackend;

use crate::exit::Failure;

/// Keeps the terminal in raw mode on the alternate screen until dropped.
pub(super) struct Screen {
    pub(super) terminal: Terminal<CrosstermBackend<Stdout>>,
    _restore: RestoreGuard,
}

/// Restores the terminal when dropped.
struct RestoreGuard;

impl Screen {
    /// Takes over the terminal.
    pub(super) fn take() -> io::Result<Self> {
        let restore = RestoreGuard;
        enable_raw_mode()?;
        execute!(stdout(), EnterAlternateScreen, Hide)?;
        Ok(Self { terminal: Terminal::new(CrosstermBackend::new(stdout()))?, _restore: restore })
    }
}

impl Drop for RestoreGuard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = execute!(stdout(), LeaveAlternateScreen, Show);
        let _ = disable_raw_mode();
    }
}

/// The signals that end the view.
pub(super) struct Signals(mpsc::Receiver<i32>);

impl Signals {
    /// Starts receiving the signals. Call it before starting any other thread.
    #[cfg(unix)]
    pub(super) fn take() -> Result<Self, Failure> {
        use std::time::Duration;

        use nix::sys::signal::{SigSet, Signal};

        /// How long to wait for the view to exit after a signal. Then the process ends anyway. Without this limit, a
        /// terminal stopped with Ctrl-S would block the exit.
        const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

        let exit_signals: SigSet =
            [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP, Signal::SIGQUIT].into_iter().collect();
        exit_signals.thread_block().map_err(|error| Failure::internal("can't block signals", error))?;
        let (sender, signals) = mpsc::channel();
        let wait = move || {
            let Ok(signal) = exit_signals.wait() else { return };
            let _ = sender.send(signal as i32);
            std::thread::sleep(EXIT_TIMEOUT);
            crate::platform::exit(crate::exit::Ending::Signal(signal as i32));
        };
        let thread = std::thread::Builder::new().name("pilotman-signals".into()).spawn(wait);
        thread.map(|_| Self(signals)).map_err(Failure::no_thread)
    }

    /// Receives nothing: on this platform, the operating system ends the process and restores the console itself.
    #[cfg(not(unix))]
    pub(super) fn take() -> Result<Self, Failure> {
        Ok(Self(mpsc::channel().1))
    }

    /// Returns the pending signal, if any.
    pub(super) fn pending(&self) -> Option<i32> {
        self.0.try_recv().ok()
    }
}
