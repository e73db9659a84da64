//! The word by which a scheduler says when a new job is first due.
//!
//! It takes the place of the owner in a withdrawn record, and a backfill carries it among its fields. It shares nothing
//! with `schedule=`, which tells a scheduler that it may catch up on any due time.

use std::time::Duration;

use super::{History, SEPARATOR, escape, is_due_time, millis, parse_millis, unescape};
use crate::backend::NewRecord;

/// The schedule of a job that has yet to run on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::job) struct FirstDue {
    /// The tick of the first due time that counts.
    pub(in crate::job) tick: String,
    /// The age that the record must reach.
    pub(in crate::job) keep: Duration,
    pub(in crate::job) schedule: String,
}

impl FirstDue {
    pub(super) fn parse(word: &str) -> Option<Self> {
        let (tick, rest) = word.strip_prefix("first=")?.split_once(',').filter(|(tick, _)| is_due_time(tick))?;
        let (keep, schedule) = rest.split_once(',')?;
        Some(Self { tick: tick.to_owned(), keep: parse_millis(keep)?, schedule: unescape(schedule) })
    }

    /// Also returns the job's name, if that follows. Ignores the run that the record preserves, so that a retirement
    /// ends what that run has carried.
    pub(super) fn of_withdrawal(text: &str) -> (Option<Self>, Option<String>) {
        let head = text.split_once(SEPARATOR).map_or(text, |(head, _)| head);
        let mut words = head.split(' ').skip(1);
        let Some(first_due) = words.next().and_then(Self::parse) else { return (None, None) };
        (Some(first_due), words.next().and_then(|word| word.strip_prefix("name=")).map(unescape))
    }

    pub(super) fn word(&self) -> String {
        format!("first={},{},{}", self.tick, millis(self.keep), escape(&self.schedule))
    }
}

impl History {
    /// Returns a withdrawn record that has `first_due`, and preserves the last run. Returns `None` if both don't fit.
    ///
    /// The record of a job without a run gets its `name` too. A backend may learn that only when the lock is taken.
    pub(in crate::job) fn text_expecting(&self, first_due: &FirstDue, name: Option<&str>) -> Option<String> {
        let word = first_due.word();
        let with_name = name.filter(|_| self.last.is_none()).map(|name| format!("{word} name={}", escape(name)));
        let mut texts = with_name.iter().chain([&word]).map(|words| self.text_withdrawn_by(words));
        let fits = |text: &String| text.len() <= NewRecord::MAX_BYTES;
        // Without the word, a restart could skip the first run. That matters more than the details of earlier runs.
        texts.find(fits).or_else(|| Some(self.without_details().text_withdrawn_by(&word)).filter(fits))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Name;
    use crate::job::{JobState, LastRun, is_job_record_needed};

    const WORD: &str = "first=2026-03-29T03:00:00Z,9000,0%203,4%20*%20*%20*%20UTC";

    fn first_due() -> FirstDue {
        let schedule = "0 3,4 * * * UTC".into();
        FirstDue { tick: "2026-03-29T03:00:00Z".into(), keep: Duration::from_secs(9), schedule }
    }

    fn read(text: &str) -> History {
        History::of_text(text, Duration::ZERO)
    }

    /// Later releases must keep reading these texts.
    #[test]
    fn first_due_time_is_read_and_written() {
        let new = History::default().text_expecting(&first_due(), Some("a b")).unwrap();
        assert_eq!(new, format!("withdrawn {WORD} name=a%20b"));
        assert_eq!(read(&new).after(Duration::from_secs(1)).text_withdrawn("pid 8 on b"), new);

        let retired = "withdrawn pid 8 on b  2000  succeeded pid 7 on a  retired=1";
        let back = read(retired).text_expecting(&first_due(), Some("a b")).unwrap();
        assert_eq!(back, format!("withdrawn {WORD}  2000  succeeded pid 7 on a  retired=1"));
        assert_eq!(read(&back).text_retired("pid 8 on b"), retired);

        let run = LastRun::new(JobState::Succeeded, "pid 9 on c", Duration::ZERO, Some("a"));
        let backfill = read(&new).text_with(&run, None, None, &Name::new("x").unwrap());
        assert_eq!(backfill, format!("succeeded pid 9 on c  tick=a {WORD}"));
        for text in [&new, &back, &backfill] {
            assert_eq!(read(text).first_due, Some(first_due()), "{text}");
            assert!(is_job_record_needed(text, Duration::from_secs(8)), "{text}");
            assert_eq!(read(&read(text).text_retired("pid 8 on b")).first_due, None, "{text}");
        }
    }
}
