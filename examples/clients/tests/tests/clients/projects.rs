//! Runs each example project beside the command.

use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::Postgres;

const PROJECTS: [&str; 5] = ["sqlx08", "sea-orm", "diesel", "diesel-async", "deadpool"];

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn cargo(arguments: &[&str]) -> Command {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(root()).args(arguments);
    cargo
}

fn cargo_run(program: &str, url: &str) -> Command {
    // From the workspace's root, the projects share their dependencies' features with the tests.
    let mut cargo = cargo(&["run", "--quiet", "--bin", program]);
    cargo.env("DATABASE_URL", url);
    cargo
}

fn status_of_job(url: &str) -> i32 {
    let mut command = Command::new(std::env::var_os("PILOTMAN_TEST_COMMAND").expect("run cargo xtask clients"));
    command.args(["run", "-qn", "invoice:42", "--", "true"]).env("PILOTMAN_BACKEND", url);
    command.status().unwrap().code().unwrap()
}

fn assert_project_works(project: &str, url: &str, sql: impl Fn(&str) -> String) {
    let program = &format!("{project}-example");
    let mut child = cargo_run(program, url).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    for (lock, statuses) in [("table", [75, 0]), ("advisory", [0, 75])] {
        assert_eq!(lines.next().expect(project).unwrap(), format!("holding the {lock} lock; press Enter"));
        assert_eq!(
            ["lease", "session"].map(|scope| status_of_job(&format!("{url}?scope={scope}"))),
            statuses,
            "{project}: {lock}"
        );
        child.stdin.as_mut().unwrap().write_all(b"\n").unwrap();
    }
    assert!(child.wait().unwrap().success(), "{project}");
    assert_eq!(sql("SELECT COUNT(*) FROM example_payments").trim(), "1", "{project}: the invoice is paid once");

    sql("DELETE FROM example_payments");
    sql("UPDATE pilotman_fence SET epoch=1 WHERE lock_name='invoice:42'");
    let stale = cargo_run(program, url).output().unwrap();
    assert!(String::from_utf8_lossy(&stale.stderr).contains("the write was rejected"), "{project}: {stale:?}");
    assert_eq!(sql("SELECT COUNT(*) FROM example_payments").trim(), "0", "{project}");
    sql("DROP TABLE example_payments, pilotman_fence, pilotman_lock");
}

#[test]
fn projects_exclude_the_command_and_fence_their_writes_on_postgres() {
    let server = Postgres::start(&[]).unwrap();
    for project in PROJECTS {
        assert_project_works(project, &server.url(), |sql| server.sql(sql).unwrap());
    }
}

#[test]
fn projects_exclude_the_command_and_fence_their_writes_on_mariadb() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    for project in ["sqlx08", "diesel-async"] {
        assert_project_works(project, &server.url(), |sql| server.sql(&format!("USE locks; {sql}")).unwrap());
    }
}

#[test]
fn programs_of_the_guide_run_on_its_migration() {
    let server = Postgres::start(&[]).unwrap();
    let sql = |sql: &str| server.sql(sql).unwrap();
    let page = std::fs::read_to_string(root().join("../../docs/sqlx.md")).unwrap();
    let migration = page.split_once("```sql,tested\n").unwrap().1.split_once("```").unwrap().0;
    for project in PROJECTS {
        sql(migration);
        let run = || cargo_run(&format!("{project}-guide"), &server.url()).output().unwrap();
        for output in [run(), run()] {
            assert!(output.status.success(), "{project}: {output:?}");
        }
        assert_eq!(sql("SELECT count(*) FROM payments").trim(), "1", "{project}");

        sql("UPDATE pilotman_fence SET epoch = 1");
        assert!(String::from_utf8_lossy(&run().stderr).contains("the write was rejected"), "{project}");
        assert_eq!(status_of_job(&format!("{}?scope=lease", server.url())), 0, "{project} left its lock held");
        sql("DROP TABLE payments, pilotman_fence, pilotman_lock");
    }
}

#[test]
fn projects_build_no_second_driver() {
    for project in PROJECTS {
        let output = cargo(&["tree", "--prefix=none", "--package", &format!("{project}-example")]).output().unwrap();
        let tree = String::from_utf8(output.stdout).unwrap();
        assert!(tree.contains("pilotman-session"), "{project}: {tree}");
        let sqlx = if project == "sea-orm" { " v0.9." } else { " v0.8." };
        for line in tree.lines() {
            let is_ours =
                ["pilotman-postgres ", "pilotman-mysql ", "rustls "].iter().any(|name| line.starts_with(name));
            assert!(!is_ours && (!line.starts_with("sqlx-core ") || line.contains(sqlx)), "{project}: {line}");
        }
    }
}
