//! Tests every subcommand on a lock table.

#[cfg(feature = "mysql")]
mod admin;
mod force_release;
#[cfg(feature = "mysql")]
pub(crate) mod many_names;

use pilotman_testkit::servers::shared;

use crate::common::*;

/// The servers, and the schemes of their tables.
const SERVERS: &[(&str, &str)] = &[
    ("postgres", "postgres+table"),
    #[cfg(feature = "mysql")]
    ("mariadb", "mysql+table"),
];

#[test]
fn every_subcommand_works() {
    for &(server, _) in SERVERS {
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
        #[cfg(feature = "top")]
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

#[test]
fn scheme_of_the_table_selects_the_locks_of_scope_lease() {
    for &(server, scheme) in SERVERS {
        let server = shared(server).unwrap();
        let url = format!("{}?lock-table=schemes_{}&operation-timeout=30s", server.url(), std::process::id());
        let urls = [format!("{url}&scope=lease"), format!("{scheme}://{}", url.split_once("://").unwrap().1)];
        for (outer, inner) in [(&urls[0], &urls[1]), (&urls[1], &urls[0])] {
            let nested = |without: &str| {
                let script = format!("unset {without}; PILOTMAN_BACKEND=$1 $0 run -n job true");
                let mut command =
                    pilotman_command(&["run", "job", "sh", "-c", &script, env!("CARGO_BIN_EXE_pilotman")]);
                let output = command.arg(inner).env("PILOTMAN_BACKEND", outer).output().unwrap();
                assert_eq!(code(&output), 75, "{output:?}");
                err(&output).contains("an outer job holds the lock")
            };
            // Without the variable, it is the server that refuses the call.
            assert_eq!([nested("NOTHING"), nested("PILOTMAN_HELD")], [true, false], "{inner} in {outer}");
        }
    }
}
