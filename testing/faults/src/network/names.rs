//! Name servers that are down or late, and names that still lead to the old primary.

use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use pilotman_testkit::servers::mysql::{Flavour, LOCKER, MySql};
use pilotman_testkit::servers::postgres::Postgres;

use super::Target;
use super::machine::{ENDLESS, Machine};
use super::namespace::{DEAD_ADDRESS, Outage};

const UNAVAILABLE: i32 = 69;
/// How long a name leads to the old primary after a switchover.
const DNS_LAG: Duration = Duration::from_secs(5);
/// Allows for a slow start. A limit that had become that of a lookup would add 2.5 s.
const SLACK: Duration = Duration::from_millis(1500);

fn run_and_cron_connect(machine: &Machine<'_>) -> Result<String> {
    let mut run = machine.job(&["run"], 0)?;
    let start = Instant::now();
    run.await_exit(&[0])?;
    let run_time = start.elapsed();

    let mut cron = machine.cron()?;
    let start = Instant::now();
    cron.await_start()?;
    Ok(format!("run took {run_time:.1?}, and cron's first job {:.1?}", start.elapsed()))
}

pub(super) fn second_name_server_is_enough(target: &Target<'_>) -> Result<String> {
    let mut machine = target.machine()?;
    machine.resolvers.insert(0, DEAD_ADDRESS);
    run_and_cron_connect(&machine)
}

pub(super) fn late_answer_is_enough(target: &Target<'_>) -> Result<String> {
    run_and_cron_connect(&target.network.machine_with_dns_delay(&target.url, Duration::from_secs(6))?)
}

/// Returns how long `run` takes to give up, and its log.
fn fail_to_connect(machine: &Machine<'_>) -> Result<(Duration, String)> {
    let mut client = machine.job(&["run"], 0)?;
    let start = Instant::now();
    client.await_exit(&[UNAVAILABLE])?;
    Ok((start.elapsed(), client.log()?))
}

pub(super) fn dead_resolver_is_named(target: &Target<'_>) -> Result<String> {
    let mut machine = target.machine()?;
    machine.resolvers = vec![DEAD_ADDRESS];
    let (time, log) = fail_to_connect(&machine)?;
    ensure!(log.contains("DNS"), "the error after {time:.1?} doesn't name DNS\n{log}");
    Ok(format!("named DNS after {time:.1?}"))
}

pub(super) fn silent_server_gets_no_extra_time(target: &Target<'_>) -> Result<String> {
    let machine = target.machine()?;
    machine.link.fail(Outage::Silent)?;
    let (time, log) = fail_to_connect(&machine)?;
    // The limit for lookups must not lengthen these times.
    let expected = Duration::from_secs(if target.backend.name == "etcd" { 8 } else { 5 });
    ensure!(time < expected + SLACK, "run gave up only after {time:.1?}\n{log}");
    ensure!(!log.contains("DNS"), "the error blames DNS\n{log}");
    Ok(format!("gave up after {time:.1?}"))
}

pub(super) fn postgres_switchover_repeats_no_tick(target: &Target<'_>) -> Result<String> {
    let old = Postgres::start(&[])?;
    let new = old.standby(&[])?;
    let prompt = target.network.machine(&old.url())?;
    let mut lagging = target.network.machine(&old.url())?;
    lagging.lock.clone_from(&prompt.lock);
    let mut lagging_cron = lagging.cron()?;
    lagging_cron.await_start()?;
    let mut prompt_cron = prompt.cron()?;
    // Its log names each due time, whichever machine has run it.
    prompt_cron.wait_until("it has connected", |cron| Ok(cron.log()?.matches(&prompt.lock).count() > 3))?;

    prompt.move_name_to(new.port())?;
    old.sql("ALTER SYSTEM SET default_transaction_read_only = on")?;
    old.sql("SELECT pg_reload_conf()")?;
    old.sql("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname > '' AND pid <> pg_backend_pid()")?;
    new.sql("SELECT pg_promote()")?;
    sleep(DNS_LAG);
    lagging.move_name_to(new.port())?;
    sleep(DNS_LAG * 3);

    let (ticks, lagging_ticks) = (prompt_cron.ticks()?, lagging_cron.ticks()?);
    let repeated = Vec::from_iter(ticks.iter().filter(|tick| lagging_ticks.contains(tick)));
    ensure!(repeated.is_empty(), "{} due times ran twice, from {}", repeated.len(), repeated[0]);

    drop((prompt_cron, old));
    let count = lagging_cron.ticks()?.len();
    lagging_cron.wait_until("it uses the new primary", |cron| Ok(cron.ticks()?.len() > count + 1))?;
    Ok(format!("{} due times ran once", ticks.len() + lagging_ticks.len()))
}

pub(super) fn mariadb_switchover_ends_no_wait(target: &Target<'_>) -> Result<String> {
    let old = MySql::start(Flavour::MariaDb, &[])?;
    let new = MySql::start(Flavour::MariaDb, &[])?;
    let machine = target.network.machine(&old.url())?;
    let mut old_leader = machine.job(&["elect", "--value=old-leader"], ENDLESS)?;
    old_leader.await_start()?;
    let mut observer = machine.start(&["elect", "--observe", &machine.lock])?;
    observer.await_log("old-leader")?;
    let mut waiter = machine.job(&["run", "--retry-unreachable", "--verbose"], 0)?;
    waiter.await_log("waiting")?;

    old.sql(&format!("SET GLOBAL read_only = 1; KILL USER {LOCKER}"))?;
    sleep(DNS_LAG);
    ensure!(!waiter.has_started(), "the job ran on the old primary\n{}", waiter.log()?);
    machine.move_name_to(new.port())?;

    waiter.await_exit(&[0])?;
    let _new_leader = machine.job(&["elect", "--value=new-leader"], ENDLESS)?;
    observer.await_log("new-leader")?;
    Ok("the waiter and the observer went on".to_owned())
}
