//! Tests sequence number exhaustion. Once 2 147 483 647 children have been created under one node, the server repeats
//! the last number.

use std::fs;
use std::path::Path;

use futures_util::future::select_all;
use pilotman_core::Locks;
use pilotman_testkit::servers::zookeeper::{ZooKeeper as Server, selected};
use pilotman_zookeeper::Layout;

use crate::common::{WAIT_LIMIT, children, client, locks_with, options, waiter};

/// Encodes a transaction that creates a node and sets its parent's sequence counter to `parent_counter`.
fn encode_create(zxid: i64, path: &str, parent_counter: i32) -> Vec<u8> {
    let encode_text = |text: &str| [&i32::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat();
    let (session, request, time, create_opcode) = (0_i64, 0_i32, 1_i64, 1_i32);
    let mut transaction =
        [&session.to_be_bytes()[..], &request.to_be_bytes(), &zxid.to_be_bytes(), &time.to_be_bytes()].concat();
    transaction.extend(create_opcode.to_be_bytes());
    transaction.extend(encode_text(path));
    transaction.extend(encode_text(""));
    // The ACL: all permissions for `world:anyone`.
    transaction.extend([1_i32.to_be_bytes(), 31_i32.to_be_bytes()].concat());
    transaction.extend([encode_text("world"), encode_text("anyone"), vec![0]].concat());
    transaction.extend(parent_counter.to_be_bytes());
    // The Adler-32 checksum.
    let (low, high) = transaction.iter().fold((1_u64, 0_u64), |(low, high), byte| {
        let low = (low + u64::from(*byte)) % 65_521;
        (low, (high + low) % 65_521)
    });
    let length = i32::try_from(transaction.len()).unwrap();
    [&(high << 16 | low).to_be_bytes()[..], &length.to_be_bytes(), &transaction, b"B"].concat()
}

/// Adds a transaction log that creates these nodes, each with one sequence number left.
fn use_up_numbers(data: &Path, paths: &[&str]) {
    // A transaction id higher than any that a fresh server has used.
    let first_zxid = 1_i64 << 32;
    let mut log = [b"ZKLG", &2_i32.to_be_bytes()[..], &0_i64.to_be_bytes()].concat();
    for (path, zxid) in paths.iter().zip((first_zxid..).step_by(2)) {
        log.extend(encode_create(zxid, path, 1));
        log.extend(encode_create(zxid + 1, &format!("{path}/first"), i32::MAX - 1));
    }
    fs::write(data.join(format!("version-2/log.{first_zxid:x}")), log).unwrap();
}

/// Checks that the clients get the lock one at a time.
async fn take_turns(contenders: &[Locks], name: &str) {
    let mut token = 0;
    for _ in 0..3 {
        let guard = contenders[0].mutex(name).acquire().await.unwrap();
        let mut waits = vec![waiter(&contenders[1].mutex(name)), waiter(&contenders[2].mutex(name))];
        assert!(contenders[3].mutex(name).try_acquire().await.unwrap().is_none(), "contention is not an error");
        assert!(waits.iter().all(|wait| !wait.is_finished()));
        assert!(guard.token().unwrap() > token);
        guard.release().await.unwrap();
        while !waits.is_empty() {
            let (next, _, others) =
                tokio::time::timeout(WAIT_LIMIT, select_all(waits)).await.expect("a waiter should get the lock");
            let (guard, _) = next.unwrap().unwrap();
            waits = others;
            assert!(guard.token().unwrap() > token);
            assert!(contenders[3].mutex(name).try_acquire().await.unwrap().is_none());
            token = guard.token().unwrap();
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_work_when_their_sequence_numbers_are_used_up() {
    let mut server = Server::start(&[]).unwrap();
    server.kill().unwrap();
    use_up_numbers(&server.log().with_file_name("data"), &["/dotnet", "/curator"]);
    server.restart().unwrap();
    let client = client(server.port()).await;
    assert_eq!(children(&client, "/curator").await, ["first"]);
    for (name, layout) in [("dotnet", Layout::DotNet), ("curator", Layout::Curator)] {
        let contenders: Vec<Locks> = (0..4).map(|_| locks_with(options(server.port()).layout(layout))).collect();
        take_turns(&contenders, name).await;
        let guard = contenders[0].mutex(name).acquire().await.unwrap();
        let nodes = children(&client, &format!("/{name}")).await;
        // ZooKeeper 3.5 continues with negative numbers.
        let number = if selected() == "zookeeper-oldest" { "--21474836" } else { "2147483647" };
        assert!(nodes.iter().any(|node| node.contains(number)), "{nodes:?}");
        guard.release().await.unwrap();
    }
}
