//! The last step of `cron --check`: asks the backend whether it would refuse the jobs.
//!
//! Most refusals come only with the first grant, and a check must take no lock. So it uses the findings of `doctor`.

use std::collections::BTreeSet;
use std::time::Duration;

use pilotman::backend::{Finding, Severity};
use pilotman::pilotman_core::backend::BackendError;
use pilotman::{Error, ErrorKind, Waiver};

use crate::backend::{credentials, describe};
use crate::exit::{Code, Failure};
use crate::platform::now;
use crate::supervision::client::{Client, Stop, interruptible};
use crate::text::escape;

/// How long a server that drops packets may delay a build. It leaves room for the default connect timeout of 5 s.
const TIMEOUT: Duration = Duration::from_secs(15);

/// How long closing may wait for a silent server.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The codes of the problems that only get a warning. Two say that servers are down. The third depends on who holds a
/// lock at this moment, and may be about another crontab's job.
const PASSING_CODES: [&str; 3] = ["answer", "quorum", "neighbours"];

/// Fails if a server refuses the login or has a problem. A server that can't be reached only gets a warning.
pub(super) async fn probe(client: &Client<'_>) -> Result<(), Stop> {
    let diagnosis = client.main_loop.within(now().after(TIMEOUT), diagnose(client));
    let diagnosis = interruptible(client.main_loop, diagnosis).await?;
    client.locks.close_and_report(CLOSE_TIMEOUT).await;

    let refusals = match diagnosis.unwrap_or_else(|| Err(Error::unavailable("the backend did not answer in time"))) {
        Ok(findings) => refusals_among(&findings, client),
        Err(error) => refusal_in(error, client).into_iter().collect(),
    };
    if refusals.is_empty() {
        return Ok(());
    }
    let refusals = refusals.join("\n  ");
    // A build machine, or the user who checks the file, may lack the directory that the jobs will have.
    if client.capabilities.local {
        client.reporter.warn(&format!("a start would fail here: {refusals}"));
        return Ok(());
    }
    Err(Failure::new(Code::Misconfigured, format!("the backend is not fit for these jobs:\n  {refusals}")).into())
}

/// A diagnosis also fails for a right that only it needs. So its error counts only if the login fails too.
async fn diagnose(client: &Client<'_>) -> Result<Vec<Finding>, Error> {
    match client.locks.diagnose().await {
        Err(error) if error.kind() == ErrorKind::Misconfigured => {
            client.locks.check().await?;
            warn_unchecked(&error.into(), client);
            Ok(Vec::new())
        }
        diagnosis => diagnosis,
    }
}

fn warn_unchecked(failure: &Failure, client: &Client<'_>) {
    client.reporter.warn(&format!("the server's setup is not checked: {}", failure.message));
}

fn refusals_among(findings: &[Finding], client: &Client<'_>) -> Vec<String> {
    let waivers = client.locks.default_options().allow;
    let mut refusals = Vec::new();
    for problem in findings.iter().filter(|finding| finding.severity == Severity::Problem) {
        let node = problem.node.as_ref().map(|node| escape(node) + ": ").unwrap_or_default();
        let text = node + &describe(problem);
        if PASSING_CODES.contains(&problem.about) {
            client.reporter.warn(&text);
        } else if !is_waived(problem, &waivers) {
            refusals.push(text);
        }
    }
    refusals
}

/// `doctor` may also report a problem that the user has accepted.
fn is_waived(problem: &Finding, waivers: &BTreeSet<Waiver>) -> bool {
    let advice = problem.advice.as_deref().unwrap_or_default();
    let mut names = waivers.iter().map(|waiver| waiver.as_str());
    names.any(|name| problem.about == name || advice.contains(&format!("allow={name}")))
}

fn refusal_in(error: Error, client: &Client<'_>) -> Option<String> {
    // A start waits until a read-only database is writable.
    let can_pass = error.is_read_only();
    let failure = Failure::from(error);
    if failure.code == Code::Misconfigured && !can_pass && !credentials::are_missing(&failure) {
        return Some(failure.message);
    }
    warn_unchecked(&failure, client);
    None
}
