//! Tests that `--check` reports a server which would refuse the jobs, and passes without one.

use std::process::Output;

use pilotman_testkit::net::free_address;
use pilotman_testkit::servers::redis::Node;

use super::{Instance, cron, with_job};
use crate::common::*;

fn check(url: &str, options: &[&str]) -> Output {
    let scratch = with_job("", "true");
    cron(&scratch, &["--check"]).args(options).env("PILOTMAN_BACKEND", url).output().unwrap()
}

#[test]
fn check_fails_where_the_jobs_are_refused() {
    let node = Node::start(&["--maxmemory", "100mb", "--maxmemory-policy", "allkeys-lru"]).unwrap();
    let scratch = with_job("", "true");
    let instance = Instance::start(&scratch, &node.url());
    until("the job is refused", || instance.log().contains("this Redis can evict"));
    let output = check(&node.url(), &[]);
    assert!(code(&output) == 78 && err(&output).contains("noeviction"), "{output:?}");

    for output in [check(&with_option(&node.url(), "allow=eviction"), &[]), check(&node.url(), &["--offline"])] {
        assert_eq!((code(&output), err(&output).as_str()), (0, ""));
    }
}

#[test]
fn check_fails_for_a_refused_login() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["CONFIG", "SET", "requirepass", "right"]).unwrap();
    let output = check(&format!("redis://:hunter2@127.0.0.1:{}", node.port()), &[]);
    assert!(code(&output) == 78 && !err(&output).contains("hunter2"), "{output:?}");
}

#[test]
fn check_passes_on_a_healthy_server_and_stores_nothing() {
    let node = Node::start(&[]).unwrap();
    let output = check(&node.url(), &[]);
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
    assert!(node.info("db0").is_err(), "the server has keys");
}

#[cfg(feature = "postgres")]
#[test]
fn check_passes_if_only_doctor_lacks_a_right() {
    use pilotman_testkit::servers::postgres::{DATABASE, Postgres};

    let server = Postgres::start(&[]).unwrap();
    server.sql("create role app login password 'x';grant all on schema public to app").unwrap();
    server.sql("revoke select on pg_roles from public").unwrap();
    let output = check(&format!("postgres://app:x@127.0.0.1:{}/{DATABASE}", server.port()), &[]);
    assert!(code(&output) == 0 && err(&output).contains("is not checked"), "{output:?}");
}

#[test]
fn check_passes_while_servers_are_down() {
    let nodes = [(); 2].map(|()| Node::start(&[]).unwrap());
    let [a, b, c] = [(); 3].map(|()| free_address());
    let mut urls = vec![
        format!("redis://{a}"),
        format!("redis-sentinel://{a},{b}/main"),
        format!("redis-cluster://{a},{b}"),
        format!("redlock://{a},{b},{c}"),
        format!("redlock://127.0.0.1:{},127.0.0.1:{},{c}", nodes[0].port(), nodes[1].port()),
    ];
    for (is_built, url) in [
        (cfg!(feature = "postgres"), format!("postgres://app@{a}/shop")),
        (cfg!(feature = "postgres"), format!("postgres://app@{a}/shop?scope=lease")),
        (cfg!(feature = "mysql"), format!("mysql://app@{a}/shop")),
        (cfg!(feature = "etcd"), format!("etcd://{a},{b}")),
        (cfg!(feature = "zookeeper"), format!("zookeeper://{a}?connect-timeout=1s")),
    ] {
        urls.extend(is_built.then_some(url));
    }
    for url in urls {
        let output = check(&url, &[]);
        assert_eq!(code(&output), 0, "{url}: {output:?}");
    }
}

#[test]
fn check_passes_without_the_lock_directory() {
    let scratch = Scratch::new();
    let output = check(&format!("file://{}/locks", scratch.write("plain", "").display()), &[]);
    assert_eq!(code(&output), 0, "{output:?}");
}
