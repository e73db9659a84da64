//! Reloads instances that share a Redis with its default settings.

use std::thread::sleep;
use std::time::Duration;

use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::eventually;

use super::super::due_times::second_of;
use super::super::{EVERY_SECOND, Instance};
use super::{LEAP_DAY, await_further_run, hang_up, start_on, write_jobs};
use crate::common::*;

/// Each version changes a short and a long job, and renames a third.
fn write_version(scratch: &Scratch, version: usize) {
    let note = "echo $PILOTMAN_TICK >>$PILOTMAN_NAME";
    let short = format!("{note} # {version}");
    let long = format!("mkdir busy && {note} && sleep 6 && rmdir busy # {version}");
    let renamed = format!("renamed-{version}");
    let often = "*/2 * * * * * *";
    let jobs = [
        ("same", often, note),
        ("short", often, &short),
        ("long", "*/8 * * * * * *", &long),
        (&renamed, LEAP_DAY, "true"),
    ];
    write_jobs(scratch, &jobs);
}

/// Returns the kilobytes of memory, the descriptors and the threads of an instance that has no run.
fn resources(instance: &Instance) -> [usize; 3] {
    let process = format!("/proc/{}", instance.0.id());
    let status = std::fs::read_to_string(format!("{process}/status")).unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    let count = |directory| std::fs::read_dir(format!("{process}/{directory}")).unwrap().count();
    [resident.trim_end_matches("kB").trim().parse().unwrap(), count("fd"), count("task")]
}

#[test]
#[ignore = "long: reloads for a minute"]
fn three_instances_lose_and_repeat_no_due_time_in_twenty_reloads_in_real_time() {
    let server = Node::start(&[]).unwrap();
    let scratch = Scratch::new();
    write_version(&scratch, 0);
    let mut instances = [(); 3].map(|()| start_on(&scratch, &server.url()));
    for version in 1..=20 {
        write_version(&scratch, version);
        // The reloads come from 20 ms before a due time to 20 ms after it, when the instances race for the locks.
        let millis = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        sleep(Duration::from_millis(2000 - (millis + 20) % 2000 + version as u64 * 2));
        for instance in &instances {
            instance.signal(nix::sys::signal::Signal::SIGHUP);
        }
        eventually("all have reloaded", || instances.iter().all(|it| it.events("reloaded").len() == version));
    }
    for instance in &instances {
        instance.signal(nix::sys::signal::Signal::SIGTERM);
    }

    for (name, period, least) in [("same", 2, 18), ("short", 2, 18), ("long", 8, 4)] {
        let ran: Vec<_> = scratch.read(name).lines().map(second_of).collect();
        let due: Vec<_> = (ran[0]..=ran[ran.len() - 1]).filter(|second| second % 60 % period == 0).collect();
        assert!(ran == due && ran.len() >= least, "{name}: {ran:?}");
    }
    for instance in &mut instances {
        instance.expect_exit(0);
        assert!(instance.events("ended").iter().all(|end| end["code"] == 0), "{}", instance.log());
        // A stopping instance may outlast due times.
        let log = instance.log();
        assert!(!log.split(r#""stopping""#).next().unwrap().contains("missed"), "{log}");
    }
}

#[test]
#[ignore = "long: reloads 200 times"]
fn memory_and_descriptors_stay_flat_over_many_reloads() {
    let server = Node::start(&[]).unwrap();
    let scratch = Scratch::new();
    write_jobs(&scratch, &[]);
    let mut instance = start_on(&scratch, &server.url());
    let [before, after] = [0..50, 50..200].map(|versions| {
        for version in versions {
            write_version(&scratch, version);
            // A crontab that is kept would show.
            let padding = format!("# pilotman: large\n{LEAP_DAY} true {version} {}\n", "x".repeat(20_000));
            scratch.write("crontab", &(scratch.read("crontab") + &padding));
            hang_up(&instance, "reloaded");
        }
        await_further_run(&instance);
        write_jobs(&scratch, &[]);
        hang_up(&instance, "reloaded");
        sleep(Duration::from_secs(1));
        eventually("all runs end", || instance.events("started").len() == instance.events("ended").len());
        resources(&instance)
    });
    instance.stop();

    println!("kB, descriptors and threads: {before:?}, and then {after:?}");
    assert!(after[0] < before[0] + 1000 && after[1] <= before[1] && after[2] <= before[2], "{before:?} {after:?}");
}

#[test]
fn reload_refuses_a_lease_that_the_backend_cannot_serve() {
    let server = Node::start(&[]).unwrap();
    let scratch = Scratch::new();
    write_jobs(&scratch, &[("job", LEAP_DAY, "true")]);
    let mut instance = start_on(&scratch, &server.url());
    write_jobs(&scratch, &[("job --lease 1ms", LEAP_DAY, "true")]);
    assert_eq!(hang_up(&instance, "error")["code"], 78);
    instance.stop();
}

#[test]
fn added_job_that_the_server_refuses_does_not_stop_the_others() {
    let server = Node::start(&[
        "--user",
        "app",
        "on",
        ">secret",
        "~*allowed*",
        "~pilotman:token",
        "~pilotman:mark",
        "&*",
        "+@all",
    ])
    .unwrap();
    let scratch = Scratch::new();
    let jobs = ["allowed", "forbidden"].map(|name| (name, EVERY_SECOND, "true"));
    write_jobs(&scratch, &jobs[..1]);
    let mut instance = start_on(&scratch, &format!("redis://app:secret@127.0.0.1:{}", server.port()));
    write_jobs(&scratch, &jobs);
    hang_up(&instance, "reloaded");
    eventually("a warning", || instance.events("warning").iter().any(|event| event["name"] == "forbidden"));
    await_further_run(&instance);
    instance.stop();
}
