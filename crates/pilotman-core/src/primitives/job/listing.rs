//! Lists the jobs of a backend.

use super::JobStatus;
use super::history::History;
use super::status::read_history;
use crate::backend::ListedJob;
use crate::primitives::records::record_store;
use crate::{Locks, Mutex, Name, Result};

impl Locks {
    /// Returns the [status](crate::Job::status) of every job that has run with a tick or an interval, sorted by name.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the backend can't list its records, like a Redis cluster, or another error of the backend.
    ///
    /// # Cost
    ///
    /// A listing, and one [`Job::status`](crate::Job::status) for each job.
    pub async fn jobs(&self) -> Result<Vec<JobStatus>> {
        let engine = self.engine().clone();
        engine.check_open()?;
        let mutex = |name| Mutex::new(self.engine(), &self.default_options(), Ok(name));
        let writers_mutex = |history: &History| Name::new(history.name.as_deref()?).ok().map(mutex);
        let mut jobs = Vec::new();
        for job in self.engine().call_backend(async move { record_store(&engine)?.list_jobs().await }).await? {
            let (name, history) = match job {
                ListedJob::Named(listed) => {
                    let listed = mutex(listed);
                    let (Some(_), history) = read_history(&listed).await? else { continue };
                    // A writer with another prefix has another name for the lock.
                    let own =
                        writers_mutex(&history).filter(|own| own.physical_name().ok() == listed.physical_name().ok());
                    (own.unwrap_or(listed).name().to_owned(), history)
                }
                ListedJob::Unnamed(shown, record) => {
                    let mut history = History::of(Some(&record));
                    if let Some(own) = writers_mutex(&history)
                        && let (Some(_), current) = read_history(&own).await?
                    {
                        history = current;
                    }
                    (history.name.clone().unwrap_or(shown), history)
                }
            };
            jobs.push(JobStatus::new(name, history));
        }
        jobs.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(jobs)
    }
}
