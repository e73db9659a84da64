//! The word `r=EXIT,TOOK,HOST`, which says how and where the earlier tick before it has run.
//!
//! It stands beside its tick, and not in a list of its own. So a release that drops it can't shift it to another run.
//! It has no error text, because that can contain secrets.

use super::{History, SEPARATOR, UNKNOWN_OWNER, millis, parse_millis};
use crate::job::LastRun;
use crate::unstable::LastRunExt;

const PREFIX: &str = "r=";

/// Returns the word for `run` with a space after it, or `None` if nothing is known.
pub(super) fn word(run: &LastRun) -> Option<String> {
    let parts = [run.exit_status.map(|status| status.to_string()), run.duration.map(millis), run.host()];
    parts.iter().any(Option::is_some).then(|| format!("{PREFIX}{} ", parts.map(Option::unwrap_or_default).join(",")))
}

/// Adds what `word` says to `run`, if it is such a word. Ignores further parts, which a later release may add.
pub(super) fn read(word: &str, run: &mut LastRun) {
    let Some(parts) = word.strip_prefix(PREFIX) else { return };
    let mut parts = parts.split(',');
    run.exit_status = parts.next().and_then(|status| status.parse().ok());
    run.duration = parts.next().and_then(parse_millis);
    if let Some(host) = parts.next().filter(|host| !host.is_empty()) {
        run.owner = format!("{UNKNOWN_OWNER} on {host}");
    }
}

impl History {
    /// Returns this history without the details in the text that a withdrawn record preserves.
    pub(super) fn without_details(&self) -> Self {
        // Before the separator, the same word would be a label.
        let Some((head, fields)) = self.text.split_once(SEPARATOR) else { return self.clone() };
        let fields: Vec<_> = fields.split(' ').filter(|word| !word.starts_with(PREFIX)).collect();
        Self { text: format!("{head}{SEPARATOR}{}", fields.join(" ")), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::{FirstDue, MAX_RUN_BYTES, RecordedSchedule};
    use super::*;
    use crate::backend::NewRecord;
    use crate::unstable::LastRunExt;
    use crate::{JobState, Name};

    fn history(text: &str) -> History {
        History::of_text(text, Duration::ZERO)
    }

    fn next_record(history: &History, tick: &str) -> String {
        let run = LastRun::new(JobState::Running, "pid 9 on new", Duration::ZERO, Some(tick));
        history.text_with(&run, None, None, &Name::new("x").unwrap())
    }

    /// Returns a record whose 16 ticks have the longest host name.
    fn full_record(tick_bytes: usize) -> String {
        let host = "h".repeat(64);
        let earlier: String = (1..16).map(|tick| format!(" c:1:{tick:0tick_bytes$} t41 @acme r=3,9,{host}")).collect();
        format!("failed pid 7 on {host} r=label  tick=a took=9 exit=3{earlier}")
    }

    /// Later releases must keep reading these texts.
    #[test]
    fn details_are_read_and_written() {
        let earlier = "f:1:d x2 n0 @acme r=3,900,web-2 s:2:c c:3:b t41 r=,,web-3 s:4:a r=,70,web-4";
        let history = history(&format!("failed pid 7 on web-1 deploy=blue  tick=e took=12 exit=255 {earlier}"));
        let details = |run: &LastRun| (run.exit_status, run.duration.map(|took| took.as_millis()), run.host());
        assert_eq!(
            Vec::from_iter(history.earlier.iter().map(details)),
            [
                (Some(3), Some(900), Some("web-2".into())),
                (None, None, None),
                (None, None, Some("web-3".into())),
                (None, Some(70), Some("web-4".into())),
            ]
        );
        assert_eq!(history.earlier[0].owner, "another process on web-2");
        assert_eq!(next_record(&history, "f"), format!("running pid 9 on new  tick=f f:0:e r=255,12,web-1 {earlier}"));
    }

    #[test]
    fn repeated_tick_takes_its_details_along() {
        let history = history("succeeded pid 7 on c  tick=c s:1:b f:2:a r=3,900,old");
        assert_eq!(next_record(&history, "a"), "running pid 9 on new  tick=a ok=0 s:0:c r=,,c s:1:b");
    }

    #[test]
    fn further_parts_and_other_words_are_ignored() {
        let history = history("failed pid 7 on a  tick=b r=1,1,nobody f:1:a r=3,900,web-2,more retired=1");
        assert_eq!(word(&history.earlier[0]).as_deref(), Some("r=3,900,web-2 "));
        assert_eq!(word(history.last.as_ref().unwrap()).as_deref(), Some("r=,,a "));
    }

    #[test]
    fn details_get_only_spare_room_newest_first() {
        let mut counts = std::collections::BTreeSet::new();
        for (tick_bytes, name_bytes, schedule_bytes) in [(2, 1, 0), (20, 300, 9), (64, 100, 260), (64, 200, 600)] {
            let name = Name::new("/".repeat(name_bytes)).unwrap();
            let text = "1".repeat(schedule_bytes);
            let schedule = RecordedSchedule { text, due: String::new(), keep: Duration::ZERO };
            let run = LastRun::new(JobState::Running, "pid 9 on new", Duration::ZERO, Some("b"));
            let write = |history: &History| history.text_with(&run, Some(&schedule), None, &name);

            let before = history(&full_record(tick_bytes));
            let mut bare = before.clone();
            for run in bare.last.iter_mut().chain(&mut bare.earlier) {
                *run = LastRun { owner: UNKNOWN_OWNER.into(), duration: None, exit_status: None, ..run.clone() };
            }
            let text = write(&before);
            assert!(text.len() <= MAX_RUN_BYTES, "{text}");
            assert_eq!(history(&text).without_details().text, write(&bare));

            let has_details = Vec::from_iter(history(&text).earlier.iter().map(|run| run.host().is_some()));
            assert!(has_details.iter().rev().is_sorted(), "{text}");
            counts.insert(has_details.iter().filter(|has| **has).count());
        }
        assert!(counts.len() > 2 && counts.contains(&0) && counts.contains(&15), "{counts:?}");
    }

    #[test]
    fn details_make_room_for_the_first_due_time() {
        let first_due = |bytes| {
            let tick = "2026-03-29T03:00:00Z".into();
            FirstDue { tick, keep: Duration::ZERO, schedule: "1".repeat(bytes) }
        };
        let full = history(&next_record(&history(&full_record(64)), "b"));
        for (schedule_bytes, has_details) in [(20, true), (500, false)] {
            let text = full.text_expecting(&first_due(schedule_bytes), None).unwrap();
            assert!(text.len() <= NewRecord::MAX_BYTES, "{text}");
            let read = history(&text);
            assert_eq!((read.earlier.len(), read.earlier[0].host().is_some()), (15, has_details));
            assert_eq!(read.first_due, Some(first_due(schedule_bytes)));
        }
    }
}
