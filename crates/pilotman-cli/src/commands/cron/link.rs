//! The socket on which the daemon talks to a runner: one line of JSON with the [`Assignment`], and then one for each
//! [`HoldReport`]. Times are those of the machine's monotonic clock, so a report that arrives late is still true.
//!
//! A runner answers only if its command has not started. Without that answer, the command may have run.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use pilotman::LossReason;
use pilotman::clock::Time;
use serde_json::{Value, json};

use crate::args::Verbosity;
use crate::args::on_lost::OnLost;
use crate::exit::{Code, Failure};
use crate::platform::now;
use crate::supervision::client::Client;
use crate::supervision::hold::Hold;
use crate::supervision::limits::Limits;

/// How a runner supervises its job.
#[derive(Debug)]
pub(super) struct Assignment {
    pub(super) name: String,
    pub(super) verbosity: Verbosity,
    pub(super) on_lost: OnLost,
    pub(super) limits: Limits,
    pub(super) acquired: Time,
    /// The runner ignores `SIGHUP` only because that reloads the daemon, so the job must not inherit that.
    pub(super) resets_hangup: bool,
}

impl Assignment {
    fn to_json(&self) -> Value {
        let on_lost = match self.on_lost {
            OnLost::Kill => "kill".to_owned(),
            OnLost::Ignore => "ignore".to_owned(),
            OnLost::Signal(signal) => format!("signal:{signal}"),
        };
        json!({
            "name": self.name,
            "quiet": self.verbosity.quiet,
            "json": self.verbosity.json,
            "on_lost": on_lost,
            "lease": self.limits.lease.map(nanos),
            "url_limit": self.limits.url_limit.map(nanos),
            "at_most": self.limits.at_most.map(nanos),
            "grace": nanos(self.limits.grace),
            "acquired": self.acquired.as_nanos(),
            "resets_hangup": self.resets_hangup,
        })
    }

    pub(super) fn parse(line: &str) -> Option<Self> {
        let fields: Value = line.parse().ok()?;
        let duration = |name: &str| fields[name].as_u64().map(Duration::from_nanos);
        Some(Self {
            name: fields["name"].as_str()?.to_owned(),
            verbosity: Verbosity { quiet: fields["quiet"].as_bool()?, json: fields["json"].as_bool()?, verbose: false },
            on_lost: fields["on_lost"].as_str()?.parse().ok()?,
            limits: Limits {
                lease: duration("lease"),
                url_limit: duration("url_limit"),
                at_most: duration("at_most"),
                grace: duration("grace")?,
            },
            acquired: Time::from_nanos(fields["acquired"].as_u64()?),
            resets_hangup: fields["resets_hangup"].as_bool()?,
        })
    }
}

fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
}

/// The state of a hold. Each report replaces the earlier ones.
#[derive(Debug, PartialEq)]
pub(super) struct HoldReport {
    /// When the hold ends unless it is renewed.
    pub(super) deadline: Option<Time>,
    pub(super) is_at_risk: bool,
    pub(super) lost: Option<LossReason>,
    /// Why renewals fail, if the backend knows.
    pub(super) cause: Option<String>,
}

impl HoldReport {
    pub(super) fn of(hold: &Hold, client: &Client<'_>) -> Self {
        // Read the clock first, so that a pause of this process can't postpone the deadline.
        let time = now();
        let deadline = hold.remaining().min().map(|remaining| time.after(remaining));
        Self { deadline, is_at_risk: hold.is_at_risk(), lost: hold.loss(), cause: client.loss_cause() }
    }

    fn to_json(&self) -> Value {
        let lost = self.lost.as_ref().map(|reason| match reason {
            LossReason::Other(why) => why.as_ref(),
            named => named.as_str(),
        });
        let deadline = self.deadline.map(Time::as_nanos);
        json!({ "deadline": deadline, "at_risk": self.is_at_risk, "lost": lost, "cause": self.cause })
    }

    pub(super) fn parse(line: &str) -> Option<Self> {
        let fields: Value = line.parse().ok()?;
        Some(Self {
            deadline: fields["deadline"].as_u64().map(Time::from_nanos),
            is_at_risk: fields["at_risk"].as_bool()?,
            lost: fields["lost"].as_str().map(parse_loss),
            cause: fields["cause"].as_str().map(str::to_owned),
        })
    }
}

fn parse_loss(text: &str) -> LossReason {
    use LossReason::{Expired, Gone, HoldLimit, Other, Replaced, SessionEnded};

    let named = [Expired, Gone, SessionEnded, Replaced, HoldLimit].into_iter().find(|reason| reason.as_str() == text);
    named.unwrap_or_else(|| Other(text.to_owned().into()))
}

/// Tells the daemon why the command has not started.
pub(super) fn send_start_failure(mut link: impl Write, failure: &Failure) -> io::Result<()> {
    link.write_all(json!({ "code": failure.code as u8, "message": failure.message }).to_string().as_bytes())
}

/// Returns why the command has not started, if the runner's `answer` says so.
pub(super) fn parse_start_failure(answer: &[u8]) -> Option<Failure> {
    let fields: Value = serde_json::from_slice(answer).ok()?;
    let codes = [Code::Usage, Code::Unavailable, Code::Lost, Code::NotExecutable, Code::NotFound];
    let code = codes.into_iter().find(|code| fields["code"] == *code as u8).unwrap_or(Code::Internal);
    Some(Failure::new(code, fields["message"].as_str()?))
}

/// The daemon's end of the socket. It never blocks.
pub(super) struct ReportSender(UnixStream);

impl ReportSender {
    /// Also returns the runner's end, in which the first two lines are waiting.
    pub(super) fn open(assignment: &Assignment, first: &HoldReport) -> io::Result<(Self, OwnedFd)> {
        let (mut ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        ours.write_all(format!("{}\n{}\n", assignment.to_json(), first.to_json()).as_bytes())?;
        Ok((Self(ours), theirs.into()))
    }

    pub(super) fn send(&self, report: &HoldReport) {
        // This fails if the runner has exited or is frozen. A frozen one gets a later report.
        let _ = (&self.0).write_all(format!("{}\n", report.to_json()).as_bytes());
    }

    /// Adds what the runner has sent to `answer`. Returns whether both processes of the runner have exited.
    pub(super) fn read_until_closed(&self, answer: &mut Vec<u8>) -> bool {
        !(&self.0).read_to_end(answer).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_keeps_its_deadline_and_the_reason_of_a_loss() {
        for lost in [None, Some(LossReason::HoldLimit), Some(LossReason::Other("two\nlines".into()))] {
            let deadline = Some(Time::from_nanos(u64::MAX - 1));
            let report = HoldReport { deadline, is_at_risk: true, lost, cause: Some("full".into()) };
            let line = report.to_json().to_string();
            assert_eq!(line.lines().count(), 1);
            assert_eq!(HoldReport::parse(&line), Some(report));
        }
    }
}
