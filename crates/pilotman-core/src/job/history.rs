//! The text of a job's record: the last run, and what is remembered of earlier ones.
//!
//! ```text
//! failed pid 7 on web-1 deploy=blue  tick=c took=1200 exit=3 attempts=2 ok=85000 s:86400:b c:172800:a x5 t41
//! succeeded pid 7 on web-1  tick=c took=1200 exit=0 f:86400:b x2 r=3,900,web-2 c:172800:a t41 r=,,web-3
//! succeeded pid 7 on web-1  took=1200 interval=3600000 before=9000
//! succeeded pid 7 on web-1  tick=2026-03-29 named=0 s:86400:2026-03-28 n0 s:90000:v17 paged=95000
//! succeeded pid 7 on web-1  tick=v2 schema=acme s:86400:v1 @acme
//! running pid 7 on web-1  tick=2026-03-29T03:00:00Z schedule=@daily%20UTC due=2026-03-29T03:00:00Z keep=8812800000
//! withdrawn pid 8 on web-2  5000  failed pid 7 on web-1 deploy=blue  tick=c …
//! withdrawn first=2026-03-29T03:00:00Z,8812800000,@daily%20UTC
//! ```
//!
//! The words after the two spaces are optional, and unknown ones are ignored. A record has an age but no date, so
//! earlier times are milliseconds before the record's start.

use std::time::Duration;

use super::pages::known_age;
use super::run::TICK_LIFETIME;
use super::{JobState, LastRun};
use crate::Name;
use crate::backend::{NewRecord, Record};

mod details;
mod first_due;

pub(super) use first_due::FirstDue;

/// Ends the owner. Labels never contain two spaces in a row.
const SEPARATOR: &str = "  ";
const REMEMBERED_TICKS: usize = 16;
/// Enough for a SHA-256 in hexadecimal digits.
pub(super) const MAX_TICK_BYTES: usize = 64;
/// Leaves room for a withdrawn start with the longest host name and labels.
const MAX_RUN_BYTES: usize = NewRecord::MAX_BYTES - 256;
/// The record of a run's end is at most this much longer than that of its start.
const END_BYTES: usize = "succeeded took=18446744073709551615 exit=4294967295".len() - "running".len();
const PAGED_BYTES: usize = "paged=8640000000 ".len();
const UNKNOWN_OWNER: &str = "another process";
const WITHDRAWN: &str = "withdrawn";
const RETIRED: &str = " retired=1";
/// The last field of a record that is younger than its run.
const EARLIER_START: &str = " before=";

/// What the last run of a schedule has left for the runs after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordedSchedule {
    pub(super) text: String,
    /// The tick of that run.
    pub(super) due: String,
    /// How long the record must last. A writer without the feature `schedule` couldn't work that out.
    pub(super) keep: Duration,
}

/// The runs that a record shows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct History {
    /// The last run whose start was not withdrawn.
    pub(super) last: Option<LastRun>,
    /// The ticks before that run, newest first.
    pub(super) earlier: Vec<LastRun>,
    /// The time since the last successful run ended.
    pub(super) last_success: Option<Duration>,
    /// The job's name, if it is one that a backend may be unable to list.
    pub(super) name: Option<String>,
    /// Whether a withdrawn start has followed the last run.
    pub(super) is_withdrawn: bool,
    pub(super) schedule: Option<RecordedSchedule>,
    /// What a scheduler expects of a job that has not run on its schedule yet, or not since it was retired.
    pub(super) first_due: Option<FirstDue>,
    /// The `at_least` of the last run that had one.
    pub(super) interval: Option<Duration>,
    /// The time since the newest tick began that has gone into a page, unless that has expired.
    pub(super) last_paged: Option<Duration>,
    /// Whether the last run is unfinished, and the due run before it has not succeeded.
    pub(super) follows_failure: bool,
    pub(super) is_retired: bool,
    /// The ticks that have no end, with the tokens of their starts, as far as those are known.
    start_tokens: Vec<(String, u64)>,
    /// The record of the last run.
    text: String,
}

impl History {
    pub(super) fn of(record: Option<&Record>) -> Self {
        let Some(record) = record else { return Self::default() };
        let mut history = Self::of_text(&record.value, record.age);
        if !history.is_withdrawn
            && let Some(LastRun { tick: Some(tick), succeeded: None, .. }) = &history.last
        {
            history.start_tokens.push((tick.clone(), record.version.token));
        }
        history
    }

    pub(super) fn of_text(value: &str, age: Duration) -> Self {
        if !value.starts_with(WITHDRAWN) {
            let (text, offset) = split_earlier_start(value).unwrap_or((value, Duration::ZERO));
            return Self::parse(text, age.saturating_add(offset));
        }
        let carried = || {
            let (offset, text) = value.split_once(SEPARATOR)?.1.split_once(SEPARATOR)?;
            Some(Self::parse(text, age.saturating_add(parse_millis(offset)?)))
        };
        let is_retired = value.contains(SEPARATOR) && value.ends_with(RETIRED);
        let carried = carried().unwrap_or_default();
        let (first_due, name) = FirstDue::of_withdrawal(value);
        Self { is_withdrawn: true, is_retired, first_due, name: name.or(carried.name), ..carried }
    }

    /// Ignores unknown fields, which a later release may add.
    fn parse(text: &str, age: Duration) -> Self {
        let (head, fields) = text.split_once(SEPARATOR).unwrap_or((text, ""));
        let field = |key: &str| fields.split(' ').find_map(|field| field.strip_prefix(key));
        let ago = |offset: &str| Some(age.saturating_add(parse_millis(offset)?));

        let (state, owner) = head.split_once(' ').unwrap_or((head, UNKNOWN_OWNER));
        let state = [JobState::Succeeded, JobState::Failed].into_iter().find(|known| known.as_str() == state);
        let mut last = LastRun {
            duration: field("took=").and_then(parse_millis),
            exit_status: field("exit=").and_then(|status| status.parse().ok()),
            attempts: field("attempts=").and_then(|count| count.parse().ok()).unwrap_or(1),
            schema: field("schema=").map(|schema| unescape(schema).into()),
            ..LastRun::new(state.unwrap_or(JobState::Unfinished), owner, age, field("tick=").filter(|it| is_tick(it)))
        };

        last.is_named = field("named=").map_or(last.is_named, |digit| digit == "1");

        let earlier_tick = |(field, next): (&str, &str)| {
            let (state, rest) = field.split_once(':')?;
            let (offset, tick) = rest.split_once(':').filter(|(_, tick)| is_tick(tick))?;
            let mut states = [JobState::Succeeded, JobState::Failed, JobState::Crashed].into_iter();
            let state = states.find(|known| letter(*known) == state)?;
            let attempts = next.strip_prefix('x').and_then(|count| count.parse().ok()).unwrap_or(1);
            Some(LastRun { attempts, ..LastRun::new(state, UNKNOWN_OWNER, ago(offset)?, Some(tick)) })
        };
        let mut earlier: Vec<LastRun> = Vec::new();
        for (field, next) in fields.split(' ').zip(fields.split(' ').skip(1).chain([""])) {
            match (field.split_at_checked(1), earlier.last_mut()) {
                (Some(("@", schema)), Some(run)) => run.schema = Some(unescape(schema).into()),
                (Some(("n", digit @ ("0" | "1"))), Some(run)) => run.is_named = digit == "1",
                (Some(("r", _)), Some(run)) => details::read(field, run),
                _ => earlier.extend(earlier_tick((field, next))),
            }
        }

        let last_success = match last.state {
            JobState::Succeeded if age == Duration::MAX => Some(age),
            JobState::Succeeded => Some(age.saturating_sub(last.duration.unwrap_or_default())),
            _ => field("ok=").and_then(ago),
        };
        let schedule = || {
            let text = unescape(field("schedule=")?);
            let due = field("due=")?.to_owned();
            Some(RecordedSchedule { text, due, keep: parse_millis(field("keep=")?)? })
        };

        Self {
            last: Some(last),
            earlier,
            last_success,
            name: field("name=").map(unescape),
            is_withdrawn: false,
            schedule: schedule(),
            first_due: fields.split(' ').find_map(FirstDue::parse),
            interval: field("interval=").and_then(parse_millis),
            last_paged: field("paged=").and_then(ago).filter(|ago| *ago < TICK_LIFETIME),
            follows_failure: field("after=") == Some("failure"),
            is_retired: text.contains(SEPARATOR) && text.ends_with(RETIRED),
            start_tokens: parse_start_tokens(fields),
            text: text.to_owned(),
        }
    }

    /// Returns this history as it reads after `time`.
    pub(super) fn after(&self, time: Duration) -> Self {
        let later = self.last.as_ref().map(|last| Self::parse(&self.text, last.ago.saturating_add(time)));
        let Self { is_withdrawn, first_due, name, start_tokens, .. } = self.clone();
        Self { is_withdrawn, first_due, name, start_tokens, ..later.unwrap_or_default() }
    }

    /// Returns whether the run of `tick` has no end, and was started with `token`.
    pub(super) fn is_started_with(&self, tick: &str, token: u64) -> bool {
        self.start_token(tick) == Some(token)
    }

    fn start_token(&self, tick: &str) -> Option<u64> {
        self.start_tokens.iter().find(|(known, _)| known == tick).map(|(_, token)| *token)
    }

    /// Returns the tick before which due times may have run without being remembered. A record with room has none.
    #[cfg(feature = "schedule")]
    pub(super) fn oldest_sure_due_time(&self) -> Option<&str> {
        let ticks: Vec<_> = self.runs_with_ticks().map(|(tick, _)| tick).collect();
        let (latest, pinned) = ticks.split_at_checked(REMEMBERED_TICKS)?;
        latest.iter().rev().chain(pinned).copied().find(|tick| is_due_time(tick))
    }

    pub(super) fn runs_with_ticks(&self) -> impl Iterator<Item = (&str, &LastRun)> {
        self.last.iter().chain(&self.earlier).filter_map(|run| Some((run.tick.as_deref()?, run)))
    }

    pub(super) fn run_of(&self, tick: &str) -> Option<&LastRun> {
        self.runs_with_ticks().find(|(known, _)| *known == tick).map(|(_, run)| run)
    }

    /// Returns whether a run of `tick` may be in a page, and not in the record.
    pub(super) fn may_have_paged(&self, tick: &str, is_named: bool) -> bool {
        // A release without pages drops the word `paged=` when it records a run. It leaves the record full.
        let is_full = self.runs_with_ticks().count() >= REMEMBERED_TICKS;
        self.run_of(tick).is_none() && (self.last_paged.is_some() || is_named && is_full)
    }

    /// Returns the runs with named ticks that the record `text` of the next run leaves out.
    pub(super) fn pushed_out_by(&self, text: &str) -> Vec<&LastRun> {
        let next = Self::parse(text, Duration::ZERO);
        self.named_runs_except(|tick| next.run_of(tick).is_some()).collect()
    }

    fn named_runs_except(&self, is_kept: impl Fn(&str) -> bool) -> impl Iterator<Item = &LastRun> {
        self.runs_with_ticks().filter(move |(tick, run)| run.is_named && !is_kept(tick)).map(|(_, run)| run)
    }

    /// Returns the runs whose tick is a due time, up to the tick `latest`. Such ticks sort by their text.
    pub(super) fn due_runs<'a>(&'a self, latest: &str) -> impl Iterator<Item = &'a LastRun> {
        self.runs_with_ticks().filter(move |(tick, _)| is_due_time(tick) && *tick <= latest).map(|(_, run)| run)
    }

    /// Returns the record of `run`, which has started when this history was read.
    pub(super) fn text_with(
        &self,
        run: &LastRun,
        schedule: Option<&RecordedSchedule>,
        interval: Option<Duration>,
        name: &Name,
    ) -> String {
        let running = run.tick.as_deref().filter(|tick| run.state == JobState::Running && is_due_time(tick));
        let previous = running.and_then(|tick| self.due_runs(tick).max_by_key(|run| &run.tick));
        let own = [
            run.tick.as_ref().map(|tick| format!("tick={tick}")),
            named_digit(run).map(|digit| format!("named={digit}")),
            run.duration.map(|duration| format!("took={}", millis(duration))),
            run.exit_status.map(|status| format!("exit={status}")),
            (run.attempts > 1).then(|| format!("attempts={}", run.attempts)),
            run.schema.as_deref().map(|schema| format!("schema={}", escape(schema))),
            self.last_success.filter(|_| run.state != JobState::Succeeded).map(|ago| format!("ok={}", millis(ago))),
            previous.filter(|previous| previous.state != JobState::Succeeded).map(|_| "after=failure".into()),
            schedule.map(|it| format!("schedule={} due={} keep={}", escape(&it.text), it.due, millis(it.keep))),
            self.first_due.as_ref().filter(|_| schedule.is_none()).map(FirstDue::word),
            interval.map(|interval| format!("interval={}", millis(interval))),
        ];

        let mut text = format!("{} {}{SEPARATOR}", run.state.as_str(), run.owner);
        text.extend(own.into_iter().flatten().map(|field| field + " "));
        // Only a start writes pages, so the longer record of the end must not push out another tick.
        let reserved = if run.state == JobState::Running { END_BYTES } else { 0 };
        let room = MAX_RUN_BYTES.saturating_sub(text.len() + reserved);
        let name = name_field(name);
        text.extend(self.earlier_fields(run, schedule, room, name.as_ref().map_or(0, String::len)));
        text.extend(name.filter(|field| text.len() + field.len() <= MAX_RUN_BYTES));
        text.trim_end_matches(' ').to_owned()
    }

    /// Returns the fields of the ticks before `run`, in at most `room` bytes. Beside the latest ticks, they include the
    /// schedule's last run and its last success, which a long backfill would otherwise push out.
    fn earlier_fields(
        &self,
        run: &LastRun,
        schedule: Option<&RecordedSchedule>,
        room: usize,
        name_bytes: usize,
    ) -> Vec<String> {
        let due_runs = || self.due_runs(schedule.map_or("", |schedule| &schedule.due));
        let successes = due_runs().filter(|run| run.state == JobState::Succeeded);
        let pinned = [due_runs().max_by_key(|run| &run.tick), successes.max_by_key(|run| &run.tick)];
        let remembered = REMEMBERED_TICKS - usize::from(run.tick.is_some());
        let earlier = self.runs_with_ticks().filter(|(_, earlier)| earlier.tick != run.tick).enumerate();
        let mut fields: Vec<_> = earlier
            .map(|(index, (tick, run))| (index, tick, run, pinned.contains(&Some(run))))
            .filter(|&(index, .., is_pinned)| is_pinned || index < remembered)
            .map(|(_, tick, run, is_pinned)| {
                let named = named_digit(run).map(|digit| format!("n{digit} ")).unwrap_or_default();
                (earlier_field(tick, run) + &named, tick, is_pinned)
            })
            .collect();
        let room = room.saturating_sub(PAGED_BYTES);
        let length = |fields: &[(String, &str, bool)]| fields.iter().map(|(field, ..)| field.len()).sum::<usize>();

        // Only the longest ticks together with a long schedule don't fit.
        while length(&fields) > room
            && let Some(oldest) = fields.iter().rposition(|(.., is_pinned)| !is_pinned)
        {
            fields.remove(oldest);
        }

        let is_kept = |tick: &str| run.tick.as_deref() == Some(tick) || fields.iter().any(|(_, kept, _)| *kept == tick);
        let paged = self.named_runs_except(is_kept).map(|run| known_age(run.ago)).chain(self.last_paged).min();
        let paged = paged.filter(|ago| *ago < TICK_LIFETIME).map(|ago| format!("paged={} ", millis(ago)));

        // A token or a schema is not worth a forgotten tick, so they get only the room that is left.
        let mut spare = room.saturating_sub(length(&fields));
        let mut append = |field: &mut String, word: Option<String>| {
            if let Some(word) = word.filter(|word| word.len() <= spare) {
                spare -= word.len();
                field.push_str(&word);
            }
        };
        for (field, tick, _) in &mut fields {
            append(field, self.start_token(tick).map(|token| format!("t{token} ")));
        }
        for (field, tick, _) in &mut fields {
            let schema = self.run_of(tick).and_then(|run| run.schema.as_deref());
            append(field, schema.map(schema_field));
        }

        // Details only inform, so they come after all else, even after the name that lists the job.
        let mut spare = spare.saturating_sub(name_bytes);
        for (field, tick, _) in &mut fields {
            let word = self.run_of(tick).and_then(details::word).unwrap_or_default();
            let Some(rest) = spare.checked_sub(word.len()) else { break };
            spare = rest;
            field.push_str(&word);
        }
        fields.into_iter().map(|(field, ..)| field).chain(paged).collect()
    }

    /// Returns the record of a start that `owner` withdraws. Writing the old text back would reset its age.
    pub(super) fn text_withdrawn(&self, owner: &str) -> String {
        let with_first_due =
            self.first_due.as_ref().and_then(|first_due| self.text_expecting(first_due, self.name.as_deref()));
        with_first_due.unwrap_or_else(|| self.text_withdrawn_by(owner))
    }

    fn text_withdrawn_by(&self, owner: &str) -> String {
        match self.last.as_ref().filter(|_| self.text.trim_end_matches(RETIRED).len() <= MAX_RUN_BYTES) {
            Some(last) => format!("{WITHDRAWN} {owner}{SEPARATOR}{}{SEPARATOR}{}", millis(last.ago), self.text),
            None => format!("{WITHDRAWN} {owner}"),
        }
    }

    /// Returns the record of a job that `owner` retires.
    pub(super) fn text_retired(&self, owner: &str) -> String {
        // A run without fields has no separator yet.
        let gap = if self.text.contains(SEPARATOR) { "" } else { " " };
        let mark = if self.text.ends_with(RETIRED) && self.is_retired { "" } else { RETIRED };
        format!("{}{gap}{mark}", self.text_withdrawn_by(owner))
    }
}

/// Adds to the record of an end that its run began `offset` before the record did.
pub(super) fn with_earlier_start(text: &str, offset: Duration) -> String {
    format!("{text}{EARLIER_START}{}", millis(offset))
}

fn split_earlier_start(value: &str) -> Option<(&str, Duration)> {
    // Before the separator, the same word would be a label.
    let (text, offset) = value.rsplit_once(EARLIER_START).filter(|(text, _)| text.contains(SEPARATOR))?;
    Some((text, parse_millis(offset)?))
}

/// A word such as `t41` is the token of the crashed tick before it.
fn parse_start_tokens(fields: &str) -> Vec<(String, u64)> {
    let mut tokens = Vec::new();
    let mut crashed = None;
    for field in fields.split(' ') {
        if let Some((_, tick)) = field.strip_prefix("c:").and_then(|rest| rest.split_once(':')) {
            crashed = Some(tick);
        } else if let Some(token) = field.strip_prefix('t').and_then(|digits| digits.parse().ok()) {
            tokens.extend(crashed.take().map(|tick| (tick.to_owned(), token)));
        }
    }
    tokens
}

pub(super) fn is_tick(text: &str) -> bool {
    (1..=MAX_TICK_BYTES).contains(&text.len()) && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}

/// Returns whether a tick has the form `2026-03-29T18:00:00Z`.
fn is_due_time(tick: &str) -> bool {
    tick.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte }).eq(*b"0000-00-00T00:00:00Z")
}

/// Returns whether a tick counts as named by the user, unless its record says otherwise.
pub(super) fn looks_named(tick: &str) -> bool {
    !is_due_time(tick)
}

/// Returns what the record must say about the origin of a run's tick, if its form would mislead.
fn named_digit(run: &LastRun) -> Option<u8> {
    (looks_named(run.tick.as_deref()?) != run.is_named).then_some(run.is_named.into())
}

fn escape(text: &str) -> String {
    text.replace('%', "%25").replace(' ', "%20")
}

fn unescape(text: &str) -> String {
    text.replace("%20", " ").replace("%25", "%")
}

/// Backends hash or clean unusual names, so the record keeps those for the list of jobs.
fn name_field(name: &Name) -> Option<String> {
    let text = name.as_str();
    let is_plain = text.len() <= 200 && text.chars().all(|c| c.is_ascii_alphanumeric() || "-_.:".contains(c));
    (!is_plain && !name.is_physical()).then(|| format!("name={}", escape(text)))
}

/// The number of attempts is a word of its own.
pub(super) fn earlier_field(tick: &str, run: &LastRun) -> String {
    let field = format!("{}:{}:{tick} ", letter(run.state), millis(run.ago));
    if run.attempts > 1 { format!("{field}x{} ", run.attempts) } else { field }
}

pub(super) fn schema_field(schema: &str) -> String {
    format!("@{} ", escape(schema))
}

fn letter(state: JobState) -> &'static str {
    match state {
        JobState::Succeeded => "s",
        JobState::Failed => "f",
        JobState::Running | JobState::Unfinished | JobState::Crashed => "c",
    }
}

/// An unknown time, which is `Duration::MAX`, stays unknown.
fn millis(time: Duration) -> String {
    u64::try_from(time.as_millis()).map_or("?".into(), |millis| millis.to_string())
}

fn parse_millis(text: &str) -> Option<Duration> {
    if text == "?" { Some(Duration::MAX) } else { text.parse().ok().map(Duration::from_millis) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::RecordVersion;

    fn read(value: &str, age: Duration) -> History {
        History::of(Some(&Record {
            version: RecordVersion { token: 1, revision: 0 },
            value: value.into(),
            age,
            server_time: None,
        }))
    }

    /// Later releases must keep reading these texts.
    #[test]
    fn stored_format_is_read_and_written() {
        let failed = r#"failed pid 7 on a x="b tick=d"  tick=c took=12 exit=3 ok=85 new=1 s:86:b:1 c:?:a name=a%20%25"#;
        let withdrawn = format!("withdrawn pid 8 on b  5000  {failed}");
        assert_eq!(read(failed, Duration::from_secs(5)).text_withdrawn("pid 8 on b"), withdrawn);
        let history = read(&withdrawn, Duration::from_secs(1));
        let last = history.last.as_ref().unwrap();
        assert_eq!((&*last.owner, last.exit_status), (r#"pid 7 on a x="b tick=d""#, Some(3)));
        let next = LastRun::new(JobState::Running, "pid 9 on c", Duration::ZERO, Some("d"));
        assert_eq!(
            history.text_with(&next, None, None, &Name::new(history.name.as_deref().unwrap()).unwrap()),
            "running pid 9 on c  tick=d ok=6085 f:6000:c r=3,12,a s:6086:b:1 c:?:a name=a%20%25"
        );
    }

    /// Later releases must keep reading these texts too.
    #[test]
    fn schedule_and_retirement_are_read_and_written() {
        let due = "2026-03-29T03:00:00Z";
        let name = Name::new("x").unwrap();
        let schedule = RecordedSchedule { text: "@daily UTC".into(), due: due.into(), keep: Duration::from_secs(9) };
        let run = LastRun::new(JobState::Running, "pid 9 on c", Duration::ZERO, Some(due));
        let failed = read("failed pid 7 on a  tick=2026-03-28T03:00:00Z", Duration::from_secs(1));
        let text = failed.text_with(&run, Some(&schedule), None, &name);
        let fields =
            format!("after=failure schedule=@daily%20UTC due={due} keep=9000 f:1000:2026-03-28T03:00:00Z r=,,a");
        assert_eq!(text, format!("running pid 9 on c  tick={due} {fields}"));
        let history = read(&text, Duration::ZERO);
        assert_eq!((history.schedule, history.follows_failure, history.is_retired), (Some(schedule), true, false));

        let retired = read("succeeded pid 7 on a", Duration::from_secs(2)).text_retired("pid 8 on b");
        assert_eq!(retired, "withdrawn pid 8 on b  2000  succeeded pid 7 on a  retired=1");
        let history = read(&retired, Duration::ZERO);
        assert_eq!((history.is_retired, &*history.last.as_ref().unwrap().owner), (true, "pid 7 on a"));
        assert_eq!(history.text_retired("pid 8 on b"), retired);
        let never_ran = read("withdrawn pid 7 on a", Duration::ZERO).text_retired("pid 8 on b");
        assert!(read(&never_ran, Duration::ZERO).is_retired, "{never_ran}");
    }

    #[test]
    fn attempts_are_read_and_written() {
        let history = read("failed pid 7 on a  tick=c attempts=2 s:1:b c:2:a x5", Duration::ZERO);
        let run = LastRun { attempts: 3, ..LastRun::new(JobState::Running, "pid 9 on c", Duration::ZERO, Some("d")) };
        let text = history.text_with(&run, None, None, &Name::new("x").unwrap());
        assert_eq!(text, "running pid 9 on c  tick=d attempts=3 f:0:c x2 r=,,a s:1:b c:2:a x5");
    }

    #[test]
    fn tokens_of_crashes_and_an_earlier_start_are_read_and_written() {
        let history = read("running pid 7 on a  tick=c c:1:b c:2:a x5 t41", Duration::ZERO);
        let run = LastRun::new(JobState::Succeeded, "pid 9 on c", Duration::ZERO, Some("d"));
        let text =
            with_earlier_start(&history.text_with(&run, None, None, &Name::new("x").unwrap()), Duration::from_secs(9));
        assert_eq!(text, "succeeded pid 9 on c  tick=d c:0:c t1 r=,,a c:1:b c:2:a x5 t41 before=9000");

        let withdrawn = read(&text, Duration::from_secs(1)).text_withdrawn("pid 8 on b");
        assert_eq!(read(&withdrawn, Duration::ZERO).last.unwrap().ago, Duration::from_secs(10));
        assert_eq!(read("running pid 7 on a before=5", Duration::ZERO).last.unwrap().ago, Duration::ZERO);
    }

    #[test]
    fn schema_of_each_tick_is_read_and_written() {
        let history = read("running pid 7 on a  tick=c schema=a%20b s:1:b c:2:a x5 t41 @x", Duration::ZERO);
        let run = LastRun::new(JobState::Running, "pid 9 on c", Duration::ZERO, Some("d"));
        let text =
            history.text_with(&LastRun { schema: Some("y".into()), ..run }, None, None, &Name::new("x").unwrap());
        assert_eq!(text, "running pid 9 on c  tick=d schema=y c:0:c t1 @a%20b r=,,a s:1:b c:2:a x5 t41 @x");
    }

    #[test]
    fn longest_schedule_fits_and_its_runs_outlast_a_backfill() {
        let owner = format!("pid {} on {} {}", u32::MAX, "h".repeat(64), "l".repeat(crate::Labels::MAX_LENGTH));
        let success = "2026-03-28T03:00:00Z";
        let due = "2026-03-29T03:00:00Z";
        let century = Duration::from_secs(100 * 365 * 86_400);
        let schedule = RecordedSchedule { text: "1".repeat(260), due: due.into(), keep: century };
        let mut history = read(&format!("failed pid 7 on a  tick={due} s:1:{success}"), century);
        for number in 1..40 {
            let run = LastRun::new(JobState::Failed, &owner, Duration::ZERO, Some(&format!("{number:064}")));
            let text = history.text_with(&run, Some(&schedule), None, &Name::new("x").unwrap());
            let text = read(&read(&text, century).text_retired(&owner), century).text_withdrawn(&owner);
            assert!(text.len() <= NewRecord::MAX_BYTES, "{text}");
            history = read(&text, century);
            assert_eq!(Vec::from_iter(history.due_runs(due).map(|run| run.succeeded)), [Some(false), Some(true)]);
        }
    }

    #[test]
    fn longest_record_fits_and_survives_a_withdrawn_start() {
        let owner = format!("pid {} on {} {}", u32::MAX, "h".repeat(64), "l".repeat(crate::Labels::MAX_LENGTH));
        let mut history = History::default();
        let century = Duration::from_secs(100 * 365 * 86_400);
        for number in 1..400 {
            let run = LastRun::new(JobState::Succeeded, &owner, Duration::ZERO, Some(&format!("{number:064}")));
            let run = LastRun { duration: Some(century), exit_status: Some(u32::MAX), ..run };
            let run = LastRun { schema: Some("s".repeat(63).into()), ..run };
            let text = history.text_with(&run, None, Some(century), &Name::new("/".repeat(number)).unwrap());
            let text = read(&text, century).text_withdrawn(&owner);
            assert!(text.len() <= NewRecord::MAX_BYTES, "{text}");
            history = read(&text, century);
            assert_eq!(history.runs_with_ticks().count(), number.min(REMEMBERED_TICKS));
        }
    }

    #[test]
    fn interval_origin_of_ticks_and_last_paged_tick_are_read_and_written() {
        let due = "2026-03-29T03:00:00Z";
        let history = read(&format!("failed pid 7 on a  tick={due} named=1 f:1:b x2 n0 s:2:a paged=3"), Duration::ZERO);
        let run = LastRun { is_named: false, ..LastRun::new(JobState::Running, "pid 9", Duration::ZERO, Some("d")) };
        let text = history.text_with(&run, None, Some(Duration::from_secs(9)), &Name::new("x").unwrap());
        assert_eq!(
            text,
            format!("running pid 9  tick=d named=0 interval=9000 f:0:{due} n1 r=,,a f:1:b x2 n0 s:2:a paged=3")
        );
        assert_eq!(read(&text, Duration::ZERO).interval, Some(Duration::from_secs(9)));
    }

    #[test]
    fn end_of_a_run_pushes_out_no_tick_that_its_start_has_kept() {
        let name = Name::new("x").unwrap();
        let ticks: String = (0..15).map(|number| format!(" s:1:{number:064}")).collect();
        let history = read(&format!("failed pid 7 on a  tick=a{ticks}"), Duration::ZERO);
        for length in 500..700 {
            let schedule = RecordedSchedule { text: "1".repeat(length), due: String::new(), keep: Duration::ZERO };
            let pushed_out = |run| history.pushed_out_by(&history.text_with(&run, Some(&schedule), None, &name)).len();
            let run = |state| LastRun::new(state, "pid 9 on c", Duration::ZERO, Some("b"));
            let end = LastRun { duration: Some(TICK_LIFETIME), exit_status: Some(255), ..run(JobState::Succeeded) };
            assert!(pushed_out(end) <= pushed_out(run(JobState::Running)), "{length}");
        }
    }
}
