//! Handles Ctrl-C and similar signals: stops the tests first, then the servers.

use std::process::{Child, ExitStatus};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Records the first signal instead of exiting. A second signal kills the process as usual.
#[derive(Debug, Default)]
pub(crate) struct Interrupt {
    is_interrupted: Arc<AtomicBool>,
}

impl Interrupt {
    /// Installs the signal handlers.
    ///
    /// # Errors
    ///
    /// Fails if a handler can't be registered.
    pub(crate) fn catch() -> Result<Self> {
        let is_interrupted = Arc::new(AtomicBool::new(false));
        // If a script runs this process in the background, the process starts with some of these signals ignored.
        // Without a handler, its children would ignore them too. With one, `exec` restores the default action.
        #[cfg(unix)]
        for signal in {
            use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
            [SIGHUP, SIGINT, SIGQUIT, SIGTERM]
        } {
            // Each signal runs two handlers, in this order: one kills the process if the flag is already set, and the
            // other sets the flag. So the process survives the first signal, but not the second.
            signal_hook::flag::register_conditional_default(signal, is_interrupted.clone())
                .and_then(|_| signal_hook::flag::register(signal, is_interrupted.clone()))
                .context("cannot install the signal handlers")?;
        }
        Ok(Self { is_interrupted })
    }

    /// Checks for an interruption.
    ///
    /// # Errors
    ///
    /// Fails if a signal has arrived.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_interrupted.load(Ordering::SeqCst) {
            bail!("interrupted");
        }
        Ok(())
    }

    /// Waits for a child to exit, and kills it if the wait exceeds `limit`. If a signal arrives, asks the child to
    /// exit.
    ///
    /// # Errors
    ///
    /// Fails if a system call fails.
    pub(crate) fn wait(&self, child: &mut Child, limit: Option<Duration>) -> std::io::Result<ExitStatus> {
        let (start, mut was_asked_to_exit) = (Instant::now(), false);
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            if !was_asked_to_exit && self.is_interrupted.load(Ordering::SeqCst) {
                was_asked_to_exit = true;
                terminate(child)?;
            }
            if limit.is_some_and(|limit| start.elapsed() > limit) {
                child.kill()?;
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Asks the child to exit. The terminal may already have sent it Ctrl-C; a second signal is harmless.
#[cfg(unix)]
fn terminate(child: &mut Child) -> std::io::Result<()> {
    let child = rustix::process::Pid::from_child(child);
    Ok(rustix::process::kill_process(child, rustix::process::Signal::TERM)?)
}

#[cfg(not(unix))]
fn terminate(child: &mut Child) -> std::io::Result<()> {
    child.kill()
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn signal_terminates_the_child_and_is_reported() {
        let interrupt = Interrupt::default();
        let sleep = || Command::new("sleep").arg("600").spawn().unwrap();
        assert!(interrupt.wait(&mut Command::new("true").spawn().unwrap(), None).unwrap().success());
        assert!(
            !interrupt.wait(&mut sleep(), Some(Duration::from_millis(50))).unwrap().success(),
            "the child must be killed"
        );
        interrupt.check().unwrap();

        interrupt.is_interrupted.store(true, Ordering::SeqCst);
        assert!(!interrupt.wait(&mut sleep(), None).unwrap().success());
        assert!(interrupt.check().is_err());
    }
}
