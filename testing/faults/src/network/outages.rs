//! Outages that hit `pilotman run` while its job is running.

use std::thread::sleep;
use std::time::{Duration, SystemTime};

use anyhow::{Result, bail, ensure};

use super::machine::ENDLESS;
use super::namespace::Outage;
use super::{Target, side_by_side};

const LOST: i32 = 76;
/// The outage of each job begins with its first request after this percentage of the lease. There are several jobs,
/// because retries have jitter, and ZooKeeper's pings drift against its renewals.
const PHASES: [u32; 6] = [15, 22, 30, 38, 46, 55];
/// No default lease or heartbeat allows an outage of this many seconds.
const FATAL_LENGTH: u64 = 16;

/// Returns the log of a job that has lost its lock in an outage of `length` seconds, or `None` if all survive.
/// `loss_limit` is the lease, or two heartbeats.
fn first_loss(target: &Target<'_>, url: &str, loss_limit: u64, outage: Outage, length: u64) -> Result<Option<String>> {
    // The next request comes within a third of the limit. The job outlasts both the outage and an unrenewed hold.
    let remaining = loss_limit.max(loss_limit / 3 + length) + 4;
    let losses = side_by_side(&PHASES, |&phase| {
        let delay = Duration::from_secs(loss_limit) * phase / 100;
        let machine = target.network.machine(url)?;
        let mut client = machine.job(&["run"], delay.as_secs() + remaining)?;
        client.await_start()?;
        sleep(delay);
        machine.link.fail_at_next_request(outage, length)?;

        let code = client.await_exit(&[0, LOST])?;
        machine.link.ensure_outage_began()?;
        (code == LOST).then(|| client.log()).transpose()
    });
    Ok(losses.into_iter().collect::<Result<Vec<_>>>()?.into_iter().flatten().next())
}

/// Finds the longest outage that all jobs survive, in whole seconds.
pub(super) fn longest(target: &Target<'_>, outage: Outage) -> Result<String> {
    let (mut survived, mut fatal) = (0, FATAL_LENGTH);
    while fatal - survived > 1 {
        let length = survived.midpoint(fatal);
        match first_loss(target, &target.url, target.backend.loss_limit, outage, length)? {
            Some(_) => fatal = length,
            None => survived = length,
        }
    }
    ensure!(fatal < FATAL_LENGTH, "no job has lost its lock, not even in {survived} s");
    Ok(format!("{survived} s"))
}

pub(super) fn survives(target: &Target<'_>, outage: Outage, length: u64) -> Result<String> {
    match first_loss(target, &target.url, target.backend.loss_limit, outage, length)? {
        Some(log) => bail!("an outage of {length} s has ended a job\n{log}"),
        None => Ok(format!("survived {length} s")),
    }
}

pub(super) fn setting_survives_20_seconds(target: &Target<'_>, outage: Outage) -> Result<String> {
    let setting = target.backend.long_setting;
    match first_loss(target, &target.url_with(setting), 60, outage, 20)? {
        Some(log) => bail!("an outage of 20 s has ended a job with {setting}\n{log}"),
        None => Ok(format!("survived 20 s with {setting}")),
    }
}

pub(super) fn loss_is_reported_within_two_heartbeats(target: &Target<'_>) -> Result<String> {
    let machine = target.machine()?;
    let mut client = machine.job(&["run"], ENDLESS)?;
    // The server has just replied, so the report takes longest now.
    client.await_start()?;
    machine.link.fail(Outage::Dropped)?;
    let cut = SystemTime::now();

    let delay = client.await_term()?.duration_since(cut)?;
    ensure!(delay <= Duration::from_secs(target.backend.loss_limit), "the job got TERM only after {delay:.2?}");
    Ok(format!("TERM after {delay:.1?}"))
}

pub(super) fn long_heartbeat_gives_no_second_holder(target: &Target<'_>) -> Result<String> {
    let url = target.url_with("heartbeat=30s");
    let first = target.network.machine(&url)?;
    let mut second = target.network.machine(&url)?;
    second.lock.clone_from(&first.lock);

    let mut holder = first.job(&["run"], ENDLESS)?;
    holder.await_start()?;
    first.link.fail(Outage::Dropped)?;
    let mut waiter = second.job(&["run"], 0)?;

    let terminated = holder.await_term()?;
    match waiter.await_start()?.duration_since(terminated) {
        Ok(gap) => Ok(format!("the next job started {gap:.1?} after TERM")),
        Err(overlap) => bail!("the next job started {:.1?} before the old one got TERM", overlap.duration()),
    }
}

pub(super) fn stranded_lock_is_reported(target: &Target<'_>) -> Result<String> {
    // The first job ends before `run` has noticed the outage.
    for seconds in [2, ENDLESS] {
        let machine = target.machine()?;
        let mut client = machine.job(&["run"], seconds)?;
        client.await_start()?;
        machine.link.fail(Outage::Dropped)?;
        client.await_exit(&[0, LOST])?;

        target.machine()?.start(&["run", "--no-wait", &machine.lock, "true"])?.await_exit(&[75])?;
        let log = client.log()?;
        ensure!(log.contains("release --force"), "the lock of a job of {seconds} s stays without a remedy\n{log}");
    }
    Ok("named `release --force`".to_owned())
}
