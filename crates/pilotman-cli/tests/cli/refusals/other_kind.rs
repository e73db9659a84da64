//! Tests a mutex beside the reader-writer lock of the same name.

use crate::common::*;

fn status(scratch: &Scratch, url: &str, options: &[&str]) -> (i32, String) {
    let mut command = scratch.pilotman(&[&["run"], options, &["--", "true"]].concat());
    let output = command.env("PILOTMAN_BACKEND", url).output().unwrap();
    (code(&output), err(&output))
}

/// Returns a name that no other test uses on a shared server.
fn unique(scratch: &Scratch) -> String {
    format!("kinds{}", scratch.path("").file_name().unwrap().display()).replace('.', "-").to_lowercase()
}

fn assert_kinds_refuse_each_other(url: &str) {
    let scratch = Scratch::new();
    for (index, (held, refused)) in [("-s", "-q"), ("-x", "-q"), ("-q", "-s"), ("-q", "-x")].into_iter().enumerate() {
        let name = format!("{}-{index}", unique(&scratch));
        let script = "echo held; until [ -e end ]; do sleep 0.02; done; rm end";
        let holder =
            Running::start(scratch.pilotman(&["--backend", url, "run", held, &name, "sh", "-c", script]), "held");
        let (code, message) = status(&scratch, url, &[refused, &name]);
        assert!(code == 78 && message.contains("each reader -s and each writer -x"), "{url} {held}: {code} {message}");

        scratch.write("end", "");
        assert!(holder.finish().0.success());
        // The refused call has released its lock, and a free lock of the other kind is no obstacle.
        assert_eq!(status(&scratch, url, &["-n", refused, &name]), (0, String::new()), "{url} {held}");
    }
}

#[test]
fn kinds_refuse_each_other_on_files() {
    assert_kinds_refuse_each_other(&Scratch::new().url());
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "os"))]
#[test]
fn kinds_refuse_each_other_on_os() {
    let scratch = Scratch::new();
    assert_kinds_refuse_each_other(&format!("os://?directory={}", scratch.path("table").display()));
}

#[test]
fn refused_job_keeps_its_tick_and_is_no_skip() {
    let scratch = Scratch::new();
    let job = ["run", "--skip-if-held", "--tick", "1", "db", "echo", "ran"];
    let reader = scratch.hold("db", &["-s"]);
    assert_eq!(code(&scratch.run(&job)), 78);
    assert_eq!(status(&scratch, &scratch.url(), &["--all", "a,db"]).0, 78);
    drop(reader);
    assert_eq!(code(&scratch.run(&["wait", "-x", "db"])), 0);
    assert_eq!(out(&scratch.run(&job)), "ran\n");
}

#[test]
fn other_names_semaphores_and_nested_kinds_are_spared() {
    let scratch = Scratch::new();
    let _reader = scratch.hold("db", &["-s"]);
    let me = env!("CARGO_BIN_EXE_pilotman");
    for line in [
        &["run", "other", "true"][..],
        &["run", "-s", "db", "true"],
        &["run", "--permits=2", "db", "true"],
        &["run", "a", me, "run", "-x", "a", "true"],
        &["run", "-s", "a", me, "run", "a", "true"],
    ] {
        let output = scratch.run(line);
        assert_eq!((code(&output), err(&output).as_str()), (0, ""), "{line:?}");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod servers {
    use pilotman_testkit::servers::{is_skipped, shared};

    use super::*;

    #[test]
    fn kinds_refuse_each_other() {
        for (is_built, server, option) in [
            (cfg!(feature = "redis"), "redis", "lease=30s"),
            (cfg!(feature = "postgres"), "postgres", "scope=session"),
            (cfg!(feature = "postgres"), "postgres", "scope=lease"),
            (cfg!(feature = "etcd"), "etcd", "lease=30s"),
            (cfg!(feature = "zookeeper"), "zookeeper", "layout=dotnet"),
            (cfg!(feature = "zookeeper"), "zookeeper", "layout=curator"),
        ] {
            if is_built && !is_skipped(server) {
                assert_kinds_refuse_each_other(&with_option(shared(server).unwrap().url(), option));
            }
        }
    }

    #[cfg(feature = "mssql")]
    #[test]
    fn kinds_refuse_each_other_on_sql_server() {
        let server = pilotman_testkit_mssql::StandIn::start().unwrap();
        assert_kinds_refuse_each_other(&format!("{}?tls=require", server.url()));
    }

    #[cfg(feature = "oracle")]
    #[test]
    fn kinds_refuse_each_other_on_oracle() {
        let server = pilotman_testkit_oracle::StandIn::start().unwrap();
        assert_kinds_refuse_each_other(&server.url());
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn kinds_that_are_one_lock_only_conflict() {
        let scratch = Scratch::new();
        let (url, name) = (with_option(shared("postgres").unwrap().url(), "rw=dotnet"), unique(&scratch));
        assert_eq!(status(&scratch, &url, &[&name]), (0, String::new()));
        let _reader = scratch.hold(&name, &["--backend", &url, "-s"]);
        assert_eq!(status(&scratch, &url, &["-s", &name]), (0, String::new()));
        assert_eq!(status(&scratch, &url, &["-n", &name]).0, 75);
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn dead_holder_on_a_table_is_no_obstacle() {
        use nix::sys::signal::Signal;

        let scratch = Scratch::new();
        let (url, name) = (with_option(shared("postgres").unwrap().url(), "scope=lease"), unique(&scratch));
        let mut reader = scratch.pilotman(&["--backend", &url, "run", "--lease=3s", "-s", &name]);
        reader.args(["sh", "-c", "echo held $PPID; exec sleep 600"]);
        let reader = Running::start(reader, "held ");
        signal(reader.ready_text.parse().unwrap(), Signal::SIGKILL);
        until("the reader's lease has ended", || status(&scratch, &url, &[&name]).0 == 0);
    }

    #[cfg(feature = "redis")]
    #[test]
    fn acquire_is_refused_and_keeps_no_lock() {
        let scratch = Scratch::new();
        let (url, name) = (shared("redis").unwrap().url().to_owned(), unique(&scratch));
        let _reader = scratch.hold(&name, &["--backend", &url, "-s"]);
        assert_eq!(code(&scratch.run(&["--backend", &url, "acquire", "--for=1h", &name])), 78);
        assert_eq!(code(&scratch.run(&["--backend", &url, "wait", "-n", &name])), 0);
    }

    #[cfg(feature = "postgres")]
    #[test]
    fn check_without_the_right_refuses_nothing() {
        let server = pilotman_testkit::servers::postgres::Postgres::start(&[]).unwrap();
        server.sql("CREATE ROLE blind LOGIN PASSWORD 'blind'; REVOKE SELECT ON pg_locks FROM PUBLIC").unwrap();
        let scratch = Scratch::new();
        let url = format!("postgres://blind:blind@127.0.0.1:{}/postgres", server.port());
        assert_eq!(code(&scratch.run(&["--backend", &url, "status", "db"])), 78);
        for scope in ["scope=session", "scope=transaction"] {
            assert_eq!(status(&scratch, &with_option(&url, scope), &["db"]), (0, String::new()), "{scope}");
        }
    }
}
