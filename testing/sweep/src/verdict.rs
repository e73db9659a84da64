//! What a user may expect of the clients, and the list of known failures.

use crate::client::Output;
use crate::exchange::Break;

/// The cases that are known to fail, each with its cause. `*` matches any text. An entry covers a case only if it ends
/// in an error, and nothing else is wrong.
const KNOWN_FAILURES: &[(&str, &str)] = &[];

pub(crate) struct Verdict {
    has_sessions: bool,
    way: Option<Break>,
    pub(crate) findings: Vec<String>,
    /// How many findings the user learns of through an error.
    errors: usize,
    /// Whether the lock stayed held for a while, as a client had announced.
    pub(crate) has_reported_leftover: bool,
}

impl Verdict {
    pub(crate) fn new(has_sessions: bool, way: Option<Break>) -> Self {
        Self { has_sessions, way, findings: Vec::new(), errors: 0, has_reported_leftover: false }
    }

    pub(crate) fn require(&mut self, is_met: bool, finding: &str) {
        self.findings.extend((!is_met).then(|| finding.to_owned()));
    }

    /// Like [`Self::require`], for a finding that an error of `client` would make known to the user.
    pub(crate) fn require_of(&mut self, client: &Output, is_met: bool, finding: &str) {
        self.require(is_met, finding);
        self.errors += usize::from(!is_met && client.ends_in_error());
    }

    /// Returns whether the break may have ended the session of a holder, which has reported the loss.
    pub(crate) fn permits_loss(&self, subject: &Output) -> bool {
        self.has_sessions && self.way.is_some() && subject.has("lost")
    }

    pub(crate) fn require_run(&mut self, client: &Output) {
        let has_run = client.starts() == 1 && client.code() == Some(0);
        self.require(has_run, &format!("the {} did not run its job", client.name));
    }

    pub(crate) fn require_no_rival(&mut self, subject: &Output) {
        self.require(!subject.reports_rival(), "the subject reported a rival, and had none");
    }

    /// Judges a plain `run`. It may report an outage until it has seen a holder, but must outlast a single 503.
    pub(crate) fn judge_run(&mut self, subject: &Output) {
        let may_fail = self.way.is_some_and(|way| !way.is_refusal()) && !subject.has("waiting");
        let is_right = match subject.code() {
            Some(0) => subject.starts() == 1,
            Some(69) => may_fail && subject.starts() == 0,
            Some(76) => self.permits_loss(subject),
            _ => false,
        };
        self.require_exit(subject, is_right);
    }

    /// Judges one tick of a job on two machines.
    pub(crate) fn judge_tick(&mut self, subject: &Output, rival: &Output) {
        let starts = subject.starts() + rival.starts();
        self.require_of(subject, starts > 0, "the job ran nowhere");
        self.require(starts < 2, "the job ran twice");
        self.require_exit(
            subject,
            subject.code() == Some(0) || subject.code() == Some(76) && self.permits_loss(subject),
        );
        self.require_exit(rival, rival.code() == Some(0));
    }

    fn require_exit(&mut self, client: &Output, is_right: bool) {
        let status = client.code().map_or("a signal".to_owned(), |code| format!("status {code}"));
        self.require_of(client, is_right, &format!("the {} ended with {status}", client.name));
    }

    /// Returns the cause, if this is a known failure.
    pub(crate) fn known_cause(&self, case: &str) -> Option<&'static str> {
        let entry = KNOWN_FAILURES.iter().find(|entry| matches(entry.0, case));
        entry.filter(|_| self.has_only_errors()).map(|entry| entry.1)
    }

    fn has_only_errors(&self) -> bool {
        self.errors > 0 && self.errors == self.findings.len()
    }
}

/// Returns whether `pattern` matches a case's name, as far as both have parts. Within a part, `*` matches any text.
pub(crate) fn matches(pattern: &str, name: &str) -> bool {
    pattern.split('/').zip(name.split('/')).all(|(pattern, part)| match pattern.split_once('*') {
        Some((start, end)) => part.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == part,
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    fn output(events: &str, code: i32) -> Output {
        let events = events.split(' ').map(|event| serde_json::json!({ "event": event })).collect();
        Output { name: "client", events, status: Some(ExitStatus::from_raw(code << 8)) }
    }

    #[test]
    fn only_a_tick_that_ends_in_an_error_can_be_listed() {
        for (subject, rival, passes, can_be_listed) in [
            (output("job-started", 0), "not-acquired", true, false),
            (output("skipped", 0), "job-started", true, false),
            (output("not-acquired", 0), "not-acquired", false, false),
            (output("job-started lost", 76), "job-started", false, false),
            (output("error", 69), "not-acquired", false, true),
        ] {
            let mut verdict = Verdict::new(false, Some(Break::LostReply));
            verdict.judge_tick(&subject, &output(rival, 0));
            let found = (verdict.findings.is_empty(), verdict.has_only_errors());
            assert_eq!(found, (passes, can_be_listed), "{:?}", subject.events);
        }
    }

    #[test]
    fn run_may_fail_only_before_it_waits_or_with_its_session() {
        for (has_sessions, way, subject, passes) in [
            (false, Some(Break::LostReply), output("error", 69), true),
            (false, None, output("error", 69), false),
            (false, Some(Break::RefusalAfter), output("error", 69), false),
            (false, Some(Break::LostReply), output("waiting error", 69), false),
            (false, Some(Break::LostReply), output("not-acquired", 75), false),
            (false, Some(Break::ClientReset), output("job-started lost", 76), false),
            (true, Some(Break::ClientReset), output("job-started lost", 76), true),
        ] {
            let mut verdict = Verdict::new(has_sessions, way);
            verdict.judge_run(&subject);
            assert_eq!(verdict.findings.is_empty(), passes, "{way:?}, {:?}", subject.events);
        }
    }
}
