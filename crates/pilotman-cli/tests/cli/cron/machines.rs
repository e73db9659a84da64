//! Runs several instances on real servers, which have their default limits.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use nix::sys::signal::Signal;
use pilotman_testkit::outage::DurableServer;
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::eventually;

use super::{EVERY_SECOND, Instance, is_running, with_crontab, with_job, written_pid};
use crate::common::*;

fn default_postgres() -> Postgres {
    Postgres::start(&["fsync=on", "max_connections=100"]).unwrap()
}

/// Returns a crontab with jobs that differ only in their names.
fn many_jobs(count: usize, line: &str) -> Scratch {
    let mut text = "CRON_TZ=UTC\n".to_owned();
    for number in 0..count {
        writeln!(text, "# pilotman: job-{number}\n{line}").unwrap();
    }
    with_crontab(&text)
}

/// Returns the number of lines in a file, and fails if one is repeated.
#[track_caller]
fn count_distinct(scratch: &Scratch, file: &str) -> usize {
    let text = scratch.read(file);
    assert_eq!(text.lines().collect::<BTreeSet<_>>().len(), text.lines().count(), "a due time ran twice:\n{text}");
    text.lines().count()
}

#[test]
#[ignore = "long: waits for 30 due times"]
fn due_times_run_once_on_files() {
    let directory = Scratch::new();
    check_thirty_due_times(&directory.url(), || ());
}

#[test]
#[ignore = "long: waits for 30 due times"]
fn due_times_run_once_on_redis() {
    let mut server = DurableServer::redis();
    check_thirty_due_times(&server.url(), || server.interrupt(|| ()));
}

#[test]
#[ignore = "long: waits for 30 due times"]
fn due_times_run_once_on_postgres() {
    let mut server = default_postgres();
    check_thirty_due_times(&server.url(), || {
        server.terminate().unwrap();
        sleep(Duration::from_secs(8));
        server.restart().unwrap();
    });
}

fn check_thirty_due_times(url: &str, restart_server: impl FnOnce()) {
    let scratch = with_crontab(&format!(
        "CRON_TZ=UTC\n# pilotman: dump\n{EVERY_SECOND} echo $PILOTMAN_TICK >>ticks; sleep 0.3\n\
         # pilotman: backup\n{EVERY_SECOND} echo $PILOTMAN_TICK >>failures; false\n"
    ));
    let await_runs = |count| eventually("further due times run", || count_distinct(&scratch, "ticks") >= count);
    let mut instances = [(); 3].map(|()| Instance::start(&scratch, url));
    for (count, is_victim_working) in [(6, true), (12, false)] {
        await_runs(count);
        let tick = scratch.read("ticks").lines().last().unwrap().to_owned();
        let is_working = |instance: &Instance| {
            instance.events("started").iter().any(|event| event["name"] == "dump" && event["tick"] == *tick)
        };
        let victim = instances.iter_mut().find(|instance| is_working(instance) == is_victim_working).unwrap();
        victim.signal(Signal::SIGKILL);
        *victim = Instance::start(&scratch, url);
    }
    await_runs(18);
    restart_server();
    await_runs(30);
    instances.iter_mut().for_each(Instance::stop);

    // These files get a line whenever any part of a job's line runs, so the machines that skip have run none of it.
    assert!(count_distinct(&scratch, "ticks") >= 30 && count_distinct(&scratch, "failures") >= 6);
}

#[test]
fn twenty_jobs_that_are_due_together_all_run_on_few_connections() {
    let server = default_postgres();
    let work = "echo $PILOTMAN_NAME $PILOTMAN_TICK >>runs; until [ -e end ]; do sleep 0.5; done";
    // Due in five seconds. A slow start misses that, so the jobs are due again half a minute later.
    let second = (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() + 5) % 30;
    let scratch = many_jobs(20, &format!("{second}/30 * * * * * * {work}"));
    let mut instances = [(); 3].map(|()| Instance::start(&scratch, &server.url()));
    sleep(Duration::from_secs(5));
    eventually("all jobs are running", || count_distinct(&scratch, "runs") == 20);
    let others = "select count(*) - 1 from pg_stat_activity where backend_type = 'client backend'";
    let connections: usize = server.sql(others).unwrap().trim().parse().unwrap();
    scratch.write("end", "");
    instances.iter_mut().for_each(Instance::stop);

    println!("three instances had {connections} connections");
    assert!(connections <= 30, "{connections}");
    let ends: Vec<_> = instances.iter().flat_map(|instance| instance.events("ended")).collect();
    assert!(ends.len() >= 20 && ends.iter().all(|end| end["code"] == 0), "{ends:?}");
    assert!(!std::fs::read_to_string(server.log()).unwrap().contains("too many clients"));
}

#[test]
fn job_of_a_frozen_instance_ends_before_another_gets_its_lock_in_real_time() {
    let server = Node::start(&[]).unwrap();
    let scratch = with_job("--lease 6s", "[ -e pid ] && exit; echo $$ >>pid; exec sleep 100");
    let mut instance = Instance::start(&scratch, &server.url());
    let pid = written_pid(&scratch);
    sleep(Duration::from_secs(7));
    assert!(is_running(&pid), "the renewals keep the job alive: {}", instance.log());
    instance.signal(Signal::SIGSTOP);
    let next = scratch.run(&["run", "--backend", &server.url(), "-w", "30", "job", "kill", "-0", &pid]);
    instance.signal(Signal::SIGCONT);
    assert_eq!(code(&next), 1, "{next:?}");
    assert_eq!(instance.wait_for("ended")["code"], 76);
    instance.stop();
}

#[test]
fn outage_at_the_start_is_logged_once_and_outlasted_but_a_wrong_password_is_not() {
    let mut server = Node::start(&["--user", "app", "on", ">hunter2", "~*", "&*", "+@all"]).unwrap();
    let port = server.port();
    let url = |password: &str| format!("redis://app:{password}@127.0.0.1:{port}");
    let scratch = many_jobs(3, &format!("{EVERY_SECOND} env"));
    Instance::start(&scratch, &url("wrong")).expect_exit(78);

    server.kill().unwrap();
    let mut instance = Instance::start(&scratch, &url("hunter2"));
    instance.wait_for("warning");
    sleep(Duration::from_secs(1));
    assert_eq!(instance.events("warning").len(), 1, "{}", instance.log());
    server.restart().unwrap();
    assert_eq!(instance.wait_for("ended")["code"], 0);
    instance.stop();
    assert!(instance.log().contains("PILOTMAN_BACKEND_WITHHELD=1") && !instance.log().contains("hunter2"));
}

#[test]
#[ignore = "long: measures for 30 s"]
fn idle_instance_with_a_thousand_jobs_is_one_small_process_under_load_in_real_time() {
    const TICKS_PER_SECOND: u64 = 100;
    const SECONDS: u64 = 30;
    let server = Node::start(&[]).unwrap();
    let scratch = many_jobs(1000, "0 0 29 2 * true");
    let mut instance = Instance::start(&scratch, &server.url());
    let pid = instance.0.id();
    let read = |file: &str| std::fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
    let used_ticks = || read("stat").split(' ').skip(13).take(2).map(|n| n.parse::<u64>().unwrap()).sum::<u64>();
    sleep(Duration::from_secs(10));
    let before = used_ticks();
    sleep(Duration::from_secs(SECONDS));
    let used = used_ticks() - before;
    let status = read("status");
    let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let kilobytes: u64 = resident.trim_end_matches("kB").trim().parse().unwrap();

    println!("{kilobytes} kB, and {used} of {} ticks", SECONDS * TICKS_PER_SECOND);
    // That leaves 25 of 50 MB for the code, of which a test build has several times as much as a release.
    assert!(kilobytes < 25_000, "{status}");
    assert!(used < SECONDS * TICKS_PER_SECOND / 100, "{used}");
    assert_eq!(out(&std::process::Command::new("pgrep").args(["-P", &pid.to_string()]).output().unwrap()), "");
    instance.stop();
}
