//! `pilotman cron --check`.

use crate::crontab::{self, Crontab};
use crate::exit::{Ending, Failure};

/// `backend` is that of the command line. The crontab's is in the environment by now. No thread has started yet.
pub(super) fn check(crontab: Crontab, _backend: Option<String>) -> Result<Ending, Failure> {
    crontab::print(&crontab).map(|()| Ending::Success)
}
