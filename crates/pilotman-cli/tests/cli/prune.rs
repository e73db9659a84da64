//! Tests `pilotman prune`. The conformance suite checks each backend's basic rules.

use std::io::{Read, Write};
use std::process::Output;

use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;
use serde_json::Value;

use crate::common::*;

fn run(url: &str, arguments: &[&str]) -> Output {
    pilotman_command(arguments).env("PILOTMAN_BACKEND", url).output().unwrap()
}

/// Leaves a record that `prune` may remove, and returns the job's token. Returns `None` if the job has a record.
fn run_job(url: &str, name: &str) -> Option<u64> {
    let has_record = out(&run(url, &["jobs", "--json", name])).contains("succeeded");
    let job = ["run", "--at-least", "1ms", name, "sh", "-c", "echo $PILOTMAN_TOKEN"];
    (!has_record).then(|| out(&run(url, &job)).trim().parse().unwrap())
}

/// Prunes, and returns the number of leftovers.
fn prune(url: &str, older_than: &str) -> usize {
    let output = run(url, &["prune", "--yes", "--json", "--older-than", older_than]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
    report["leftovers"].as_array().unwrap().len()
}

#[test]
fn one_time_jobs_leave_only_their_token_counters() {
    let scratch = Scratch::new();
    let (url, files) = (scratch.url(), || count_lock_files(&scratch.path("locks")));
    let [token, _] = ["a", "b"].map(|name| run_job(&url, name).unwrap());
    let before = files();
    assert_eq!(prune(&url, "1h"), 0);
    let listed = out(&run(&url, &["prune", "--dry-run", "--older-than", "0s"]));
    assert!(listed.starts_with("a, last used ") && listed.ends_with("would remove 6 leftovers\n"), "{listed}");
    assert_eq!((files(), run_job(&url, "a")), (before, None));
    assert_eq!((prune(&url, "0s"), files()), (6, before - 6));
    assert!(run_job(&url, "a") > Some(token));
}

#[test]
fn prune_makes_room_when_lock_files_have_used_up_the_inodes() {
    let scratch = Scratch::new();
    let script = r#"mkdir -p locks && mount -t tmpfs -o nr_inodes=24,mode=700 none locks || exit 9
        for name in 1 2 3 4 5 6; do "$0" run $name true || exit; done
        i=0; while touch locks/other$i 2>/dev/null; do i=$((i + 1)); done
        "$0" run new true 2>/dev/null && exit 1
        "$0" prune -q --yes --older-than 1h 2>/dev/null; [ $? = 69 ] || exit 2
        "$0" prune -q --yes --older-than 0s && "$0" run new true"#;
    let mut command = std::process::Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_pilotman")]).current_dir(scratch.path(""));
    match command.env("PILOTMAN_BACKEND", scratch.url()).output() {
        Ok(output) if code(&output) != 9 && !output.stderr.starts_with(b"unshare:") => {
            assert_eq!((code(&output), out(&output).as_str()), (0, "removed 12 leftovers\n"), "{output:?}");
        }
        _ => pilotman_testkit::harness::skip("needs root and unshare(1)"),
    }
}

#[test]
fn prune_asks_first() {
    let scratch = Scratch::new();
    let url = scratch.url();
    run_job(&url, "a");
    let refused = run(&url, &["prune", "--older-than", "0s"]);
    assert!(code(&refused) == 64 && err(&refused).contains("pass --yes"), "{refused:?}");
    let refused = run(&url, &["prune", "--yes", "--older-than", "30"]);
    assert!(code(&refused) == 64 && err(&refused).contains("30d"), "{refused:?}");
    for (answer, status) in [("n\n", 75), ("y\n", 0)] {
        assert_eq!(run_job(&url, "a"), None);
        let (mut child, mut terminal) = on_terminal(scratch.pilotman(&["prune", "--older-than", "0s"]), None);
        terminal.write_all(answer.as_bytes()).unwrap();
        let mut shown = Vec::new();
        // The read ends with an error when the command has closed the terminal.
        let _ = terminal.read_to_end(&mut shown);
        assert!(String::from_utf8_lossy(&shown).contains("--dry-run lists them"));
        assert_eq!(child.wait().unwrap().code(), Some(status));
    }
    assert!(run_job(&url, "a").is_some());
}

#[test]
fn postgres_prunes_many_pages_and_keeps_rows_of_unknown_locks() {
    let server = Postgres::start(&[]).unwrap();
    let url = server.url();
    assert_eq!(prune(&url, "1d"), 0, "there is no table yet");
    assert!(run_job(&url, "recent").is_some() && run_job(&url, "zwölf").is_some());
    let old = "insert into pilotman_record select 'job:'||encode(sha256(i::text::bytea),'hex'),i,1,1,\
               now()-interval '2 days','succeeded' from generate_series(1,1100) i";
    server.sql(old).unwrap();
    let holder = ["run", "--backend", &url, "--physical", "7", "sh", "-c", "echo held; exec sleep 600"];
    let _holder = Running::start(pilotman_command(&holder), "held");
    assert_eq!([prune(&url, "3d"), prune(&url, "1d"), prune(&url, "0s")], [0, 1099, 1]);
    assert_eq!(run_job(&url, "zwölf"), None);
}

#[test]
fn mysql_prunes_the_records_and_tokens_of_its_own_prefix() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let (url, other) = (with_option(&server.url(), "prefix=app:"), with_option(&server.url(), "prefix=other:"));
    assert_eq!(prune(&url, "1d"), 0, "there is no table yet");
    assert!(run_job(&url, "Zwölf").is_some() && run_job(&other, "a").is_some());
    let old = "USE locks;INSERT INTO pilotman_record SELECT CONCAT('job:',SHA2(CONCAT('app:',seq),256)),\
               CONCAT('app:',seq),1,1,1,'succeeded' FROM seq_1_to_450";
    server.sql(old).unwrap();
    assert_eq!([prune(&url, "1d"), prune(&url, "0s")], [450, 2]);
    assert_eq!(server.sql("SELECT name FROM locks.pilotman_fencing_token").unwrap().trim(), "other:a");
    assert_eq!(run_job(&other, "a"), None);
}

#[test]
fn prune_within_an_interval_does_not_let_the_job_run_again() {
    let scratch = Scratch::new();
    let call = || out(&run(&scratch.url(), &["run", "--skip-if-held", "--at-least", "27d", "monthly", "echo", "ran"]));
    assert_eq!((call(), prune(&scratch.url(), "0s"), call()), ("ran\n".into(), 0, String::new()));
}
