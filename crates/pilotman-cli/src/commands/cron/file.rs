//! Follows the file of a running daemon: reads it again at `SIGHUP`, and warns of an edit that was not loaded.
//!
//! A file system can hang, so other threads do the reading.

use std::env;
use std::future::{pending, poll_fn};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::select;
use pilotman::plain_url;

use super::crontab::{self, Crontab};
use super::daemon::Daemon;
use crate::args::Cron;
use crate::backend::{VARIABLE, is_in_container};
use crate::exit::Failure;
use crate::output::events::Event;
use crate::platform::{is_on_read_only_or_9p_mount, now};
use crate::supervision::main_loop::on_thread;
use crate::text::escape;

/// The pause between two comparisons of the file. Only the second difference in a row gets a warning, which leaves an
/// operator the time to reload.
const COMPARE_INTERVAL: Duration = Duration::from_secs(30);

/// The file, as it was last loaded.
pub(super) struct LoadedFile {
    path: PathBuf,
    text: Vec<u8>,
    has_last_line_end: bool,
    /// A pipe can be read only once.
    is_regular: bool,
    reloads: bool,
    has_warned: bool,
    /// The backend of the environment, before the file has replaced it.
    inherited_backend: String,
    /// The backend of the file or the environment. `None` if the command line overrides both.
    backend: Option<String>,
}

impl LoadedFile {
    /// Reads the file for the first time.
    pub(super) fn load(args: &Cron, has_backend_argument: bool) -> Result<(Self, Crontab), Failure> {
        let (text, crontab) = read_and_parse(&args.file, args.check)?;
        let mut file = Self {
            path: args.file.clone(),
            text,
            has_last_line_end: crontab.has_last_line_end,
            is_regular: args.file.is_file(),
            reloads: args.reload_on_hup,
            has_warned: false,
            inherited_backend: env::var(VARIABLE).unwrap_or_default(),
            backend: None,
        };
        file.backend = (!has_backend_argument).then(|| file.backend_of(&crontab));
        Ok((file, crontab))
    }

    fn backend_of(&self, crontab: &Crontab) -> String {
        plain_url(crontab.backend.as_ref().unwrap_or(&self.inherited_backend))
    }

    /// Poll this in each turn of the main loop, after the signals.
    pub(super) async fn follow(mut self, daemon: &Daemon<'_>) -> ! {
        let host = &daemon.client.main_loop.host;
        loop {
            let hangup = poll_fn(|_| if host.take_reload() { Poll::Ready(()) } else { Poll::Pending });
            select(hangup, pin!(self.warn_of_edits(daemon))).await;

            if let Err(failure) = self.reload(daemon).await {
                let message = format!("the reload has failed, so all jobs stay as they were: {}", failure.message);
                daemon.client.reporter.report(&Event::Failed(&Failure { message, ..failure }));
            }
        }
    }

    async fn reload(&mut self, daemon: &Daemon<'_>) -> Result<(), Failure> {
        let path = self.path.clone();
        let (text, crontab) =
            on_thread(move || check_regular(&path).and_then(|()| read_and_parse(&path, false))).await??;
        // The start of a command can do more harm than all of it. Files from YAML's blocks may never have a line end.
        let has_last_line_end = crontab.has_last_line_end;
        if self.has_last_line_end && !has_last_line_end {
            let why = "has no line end after its last line, so it may be half-written; end that line, and reload again";
            return Err(crontab::refusal(&self.path, why));
        }
        if self.backend.as_ref().is_some_and(|backend| *backend != self.backend_of(&crontab)) {
            let why = format!("has another {VARIABLE}, which needs a restart");
            return Err(crontab::refusal(&self.path, &why));
        }

        daemon.reload(crontab)?;
        self.text = text;
        self.has_last_line_end = has_last_line_end;
        self.has_warned = false;
        Ok(())
    }

    async fn warn_of_edits(&mut self, daemon: &Daemon<'_>) -> ! {
        if !self.is_regular {
            pending::<!>().await
        }
        let mut has_differed = false;
        loop {
            daemon.client.main_loop.sleep(now().after(COMPARE_INTERVAL)).await;
            let path = self.path.clone();
            let read = on_thread(move || check_regular(&path).and_then(|()| crontab::read(&path))).await;

            let difference = self.describe_difference(read.flatten());
            match &difference {
                None => self.has_warned = false,
                Some(warning) if has_differed && !self.has_warned => {
                    daemon.client.reporter.report(&Event::Notice(warning));
                    self.has_warned = true;
                }
                Some(_) => {}
            }
            has_differed = difference.is_some();
        }
    }

    fn describe_difference(&self, read: Result<Vec<u8>, Failure>) -> Option<String> {
        let path = escape(&self.path.to_string_lossy());
        let remedy = if self.reloads { "reload the service or send HUP" } else { "restart this process" };
        match read {
            Ok(text) if text == self.text => None,
            Ok(_) => Some(format!("the crontab {path} differs from what was loaded; {remedy} to use it")),
            Err(failure) => Some(format!("the jobs go on as they were loaded, but {}", failure.message)),
        }
    }
}

/// A pipe would hang, or look like a crontab without jobs. A missing file is left to the read, which says why.
fn check_regular(path: &Path) -> Result<(), Failure> {
    if path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(crontab::refusal(path, "is not a regular file, so it can't be read again"));
    }
    Ok(())
}

/// `is_check` means that no job will run. A build machine may have the file with any mode.
fn read_and_parse(path: &Path, is_check: bool) -> Result<(Vec<u8>, Crontab), Failure> {
    const OPEN_TO_ALL: &str = "may be written by every user, who could then run commands as the user of pilotman; \
                               use chmod o-w";

    let text = crontab::read(path)?;
    let mut crontab = crontab::parse(path, &text)?;
    if is_writable_by_all(path) {
        let refusal = crontab::refusal(path, OPEN_TO_ALL);
        // There, files from a Windows host have this mode, and chmod often can't change it.
        if is_in_container() || is_on_read_only_or_9p_mount(path) {
            crontab.warnings.push(refusal.message);
        } else if is_check {
            crontab.warnings.push(format!("a start would fail here: {}", refusal.message));
        } else {
            return Err(refusal);
        }
    }
    Ok((text, crontab))
}

/// The mode means nothing for a pipe, a device, or a file without a name, such as a shell's here-document.
fn is_writable_by_all(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.is_file() && file.nlink() > 0 && file.mode() & 0o002 != 0)
}
