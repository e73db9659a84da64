//! Tests every subcommand on a lock table.

mod admin;

use pilotman_testkit::servers::shared;

use crate::common::*;

#[test]
fn every_subcommand_works() {
    for server in ["postgres", "mariadb"] {
        let table = format!("cli_locks_{}", std::process::id());
        let url = format!("{}?scope=lease&lock-table={table}&operation-timeout=30s", shared(server).unwrap().url());
        let command = |arguments: &str| {
            let mut command = pilotman_command(&arguments.split(' ').collect::<Vec<_>>());
            command.env("PILOTMAN_BACKEND", &url);
            command
        };
        let expect = |arguments: &str, status: i32, text: &str| {
            let output = command(arguments).output().unwrap();
            assert!(code(&output) == status && out(&output).contains(text), "{server}: {arguments}: {output:?}");
            out(&output)
        };
        expect("name nightly", 0, "mutex:nightly");
        expect("doctor", 0, "session locks");

        let mut holder = command("run --lease 12s nightly -- sh -c");
        holder.arg("echo held; exec sleep 600");
        let holder = Running::start(holder, "held");
        expect("run -n nightly -- true", 75, "");
        expect("run -n --physical mutex:nightly -- true", 75, "");
        expect("status --json nightly", 0, "\"held\": true");
        expect("list", 0, "nightly");
        expect("top --once", 0, "nightly");
        expect("release --force --yes nightly", 0, "");
        assert_eq!(holder.finish().0.code(), Some(76));
        expect("wait -w 30s nightly", 0, "");

        expect("run --shared catalogue -- echo read", 0, "read");
        expect("run --permits 2 smtp -- echo sent", 0, "sent");
        expect("elect scheduler -- echo led", 0, "led");
        expect("run --skip-if-held --at-least 1h report -- echo ran", 0, "ran");
        assert_eq!(expect("run --skip-if-held --at-least 1h report -- echo ran", 0, ""), "");
        expect("prune --yes --older-than 0s", 0, "smtp");
    }
}
