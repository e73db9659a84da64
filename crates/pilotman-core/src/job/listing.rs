//! Reads the status of many jobs: all that a backend has, or those with the given names.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::task::Poll;

use super::history::History;
use super::status::read_history;
use super::{JobStatus, is_page_name};
use crate::backend::{ListedJob, Record};
use crate::records::record_store;
use crate::{Locks, Mutex, Name, Result, logs};

/// How many records are read at once, unless the backend has a limit.
const CONCURRENT_READS: usize = 64;
/// On a backend with a limit, names that would take more rounds of reads than this are looked up in a listing.
const MAX_ROUNDS: usize = 8;

impl Locks {
    /// Returns the [status](crate::Job::status) of the jobs that have run with a schedule, a tick or an interval,
    /// or whose scheduler has started. They are sorted by name. It leaves out retired jobs, and those whose records
    /// have expired or were pruned.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the backend can't list its records, like a Redis cluster, or another error of the backend.
    ///
    /// # Cost
    ///
    /// A listing, and one [`Job::status`](crate::Job::status) for each job, up to 64 at a time. On databases, Azure,
    /// Kubernetes and S3, the listing has the records, and only a run without a recorded end costs more.
    pub async fn jobs(&self) -> Result<Vec<JobStatus>> {
        let listed = self.list_jobs().await?;
        let limit = self.read_limit().unwrap_or(CONCURRENT_READS);
        let jobs = read_all(listed, limit, |job| self.status_of_listed(job)).await?;
        let mut jobs: Vec<_> = jobs.into_iter().flatten().filter(|job| !job.is_retired).collect();
        jobs.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(jobs)
    }

    /// Returns the [status](crate::Job::status) of each of these jobs, in their order.
    pub(crate) async fn read_named_jobs(&self, names: &[String]) -> Result<Vec<JobStatus>> {
        let mutexes: Vec<_> = names.iter().map(|name| self.mutex(name)).collect();
        for mutex in &mutexes {
            mutex.target()?;
        }

        let limit = self.read_limit();
        let mut records = HashMap::new();
        if limit.is_some_and(|limit| names.len() > limit * MAX_ROUNDS) {
            match self.list_jobs().await {
                Ok(listed) => records.extend(listed.into_iter().filter_map(|job| self.named_record(job))),
                Err(error) if error.is_outage() => return Err(error),
                // The user may be allowed to read, but not to list.
                Err(error) => logs::debug!(%error, "can't list the jobs; reading each record instead"),
            }
        }

        let status = |mutex: Mutex| {
            let listed = mutex.target().ok().and_then(|target| records.get(&target.name));
            let listed = listed.map(|record| History::of(Some(record))).filter(has_ended);
            async move {
                let history = match listed {
                    Some(history) => history,
                    None => read_history(&mutex).await?.1,
                };
                Ok(JobStatus::new(mutex.name().to_owned(), history))
            }
        };
        read_all(mutexes, limit.unwrap_or(CONCURRENT_READS), status).await
    }

    async fn list_jobs(&self) -> Result<Vec<ListedJob>> {
        let engine = self.engine().clone();
        engine.check_open()?;
        let mut jobs = self.engine().call_backend(async move { record_store(&engine)?.list_jobs().await }).await?;
        // A page reads as a retired job, so this only saves its read.
        jobs.retain(|job| !matches!(job, ListedJob::Named(name) if is_page_name(name.as_str())));
        Ok(jobs)
    }

    fn read_limit(&self) -> Option<usize> {
        self.engine().backend.extensions().records?.read_limit()
    }

    fn job_mutex(&self, name: Name) -> Mutex {
        Mutex::new(self.engine(), &self.default_options(), Ok(name))
    }

    /// Returns the name that the record's writer gave the job, if that is not the `listed` one.
    fn writers_name(&self, listed: Option<&Name>, history: &History) -> Option<Name> {
        let physical = |name: &Name| self.job_mutex(name.clone()).physical_name().ok();
        let name = Name::new(history.name.as_deref()?).ok()?;
        // A writer with another prefix has another name for the lock.
        listed.is_none_or(|listed| physical(listed) == physical(&name)).then_some(name)
    }

    fn named_record(&self, job: ListedJob) -> Option<(Name, Record)> {
        let (listed, record) = match job {
            ListedJob::Named(_) => return None,
            ListedJob::Unnamed(_, record) => (None, record),
            ListedJob::WithRecord(name, record) => (Some(name), record),
        };
        Some((self.writers_name(listed.as_ref(), &History::of(Some(&record))).or(listed)?, record))
    }

    /// Returns `None` if the record has gone since the listing.
    async fn status_of_listed(&self, job: ListedJob) -> Result<Option<JobStatus>> {
        let (listed, history) = match job {
            ListedJob::WithRecord(_, record) | ListedJob::Unnamed(_, record) if record.is_placeholder() => {
                return Ok(None);
            }
            ListedJob::Named(listed) => (listed, None),
            ListedJob::WithRecord(listed, record) => (listed, Some(History::of(Some(&record))).filter(has_ended)),
            ListedJob::Unnamed(shown, record) => {
                let mut history = History::of(Some(&record));
                if !has_ended(&history)
                    && let Some(name) = self.writers_name(None, &history)
                    && let (Some(_), current) = read_history(&self.job_mutex(name)).await?
                {
                    history = current;
                }
                return Ok(Some(JobStatus::new(history.name.clone().unwrap_or(shown), history)));
            }
        };

        let history = match history {
            Some(history) => history,
            None => match read_history(&self.job_mutex(listed.clone())).await? {
                (Some(_), history) => history,
                (None, _) => return Ok(None),
            },
        };

        let name = self.writers_name(Some(&listed), &history).unwrap_or(listed);
        Ok(Some(JobStatus::new(name.as_str().to_owned(), history)))
    }
}

/// Returns whether the last run has recorded its end. Otherwise only the lock shows whether it runs or has crashed.
fn has_ended(history: &History) -> bool {
    history.last.as_ref().is_none_or(|last| last.succeeded.is_some())
}

/// Reads up to `limit` items at a time, and returns the results in the order of the items.
///
/// A server may refuse a user's second connection. So after an outage it goes on one at a time, and fails at the next.
async fn read_all<I, T, F>(items: Vec<I>, limit: usize, read: impl Fn(I) -> F + Send + Sync) -> Result<Vec<T>>
where
    I: Clone + Send,
    T: Send,
    F: Future<Output = Result<T>> + Send,
{
    let mut limit = limit.min(items.len()).max(1);
    let mut results: Vec<_> = items.iter().map(|_| None).collect();
    let mut waiting = VecDeque::from_iter(items.into_iter().enumerate());
    let mut running = Vec::new();

    poll_fn(|context| {
        let mut at = 0;
        loop {
            while running.len() < limit
                && let Some((index, item)) = waiting.pop_front()
            {
                running.push((Box::pin(read(item.clone())), index, item, limit == 1));
            }

            let Some((reading, ..)) = running.get_mut(at) else { break };
            let Poll::Ready(result) = reading.as_mut().poll(context) else {
                at += 1;
                continue;
            };

            let (_, index, item, was_alone) = running.swap_remove(at);
            match result {
                Ok(value) => results[index] = Some(value),
                Err(error) if was_alone || !error.is_outage() => return Poll::Ready(Err(error)),
                Err(_) => {
                    limit = 1;
                    waiting.push_front((index, item));
                }
            }
        }
        if running.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await?;

    Ok(results.into_iter().flatten().collect())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::Error;

    /// Reads 100 items, ten at a time, from a server that serves `connections` at a time. Also returns the seconds.
    async fn read_from(connections: usize) -> (Result<Vec<u32>>, u64) {
        let start = Instant::now();
        let open = &AtomicUsize::new(0);
        let read = |item| async move {
            let is_refused = open.fetch_add(1, Ordering::Relaxed) >= connections;
            sleep(Duration::from_secs(1)).await;
            open.fetch_sub(1, Ordering::Relaxed);
            if is_refused { Err(Error::unavailable("too many connections")) } else { Ok(item) }
        };
        (read_all((0..100).collect(), 10, read).await, start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn reads_are_concurrent_until_the_server_refuses_one() {
        // One more read has started by the time the first refusal is seen.
        for (connections, seconds) in [(100, 10), (1, 101)] {
            let (items, took) = read_from(connections).await;
            assert_eq!((items.unwrap(), took), ((0..100).collect(), seconds));
        }
        let (items, took) = read_from(0).await;
        assert!(items.is_err() && took == 2, "{items:?} after {took} s");
    }
}
