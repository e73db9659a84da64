//! Compiles the guide's code blocks, and runs those that need no server other than Redis or PostgreSQL.

#![allow(dead_code, unused_imports, unused_variables, unreachable_pub)]

mod blocks;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;
use std::{env, fs};

use pilotman_testkit::{Process, servers};

/// Names that the short examples assume are in scope.
mod prelude {
    pub(super) use std::time::Duration;

    pub(super) use pilotman::{Guard, Locks};

    pub(super) async fn send_invoice(_number: u32) -> std::io::Result<()> {
        Ok(())
    }
}

static REDIS: LazyLock<String> = LazyLock::new(|| servers::shared("redis").unwrap().url().to_owned());

/// The URL of a database that contains invoice 42.
static POSTGRES: LazyLock<String> = LazyLock::new(|| {
    let url = servers::shared("postgres").unwrap().url().to_owned();
    let sql = "CREATE TABLE invoices AS SELECT 42 AS id, false AS paid";
    let output = Command::new("psql").args([&url, "-c", sql]).output().expect("psql is installed");
    assert!(output.status.success(), "{output:?}");
    url
});

include!(concat!(env!("OUT_DIR"), "/guide.rs"));

// After the blocks, whose macros these use.
mod change_backend;
mod overload;
mod rust_projects;
mod send;
mod transfer;

#[test]
fn migrations_create_the_tables_that_the_code_creates() {
    let compact = |sql: &str| sql.split_whitespace().collect::<String>();
    let statements = [
        pilotman::postgres::CREATE_LOCK_TABLE,
        pilotman::postgres::fence::CREATE_TABLE,
        pilotman::mysql::CREATE_LOCK_TABLE,
        pilotman::mysql::fence::CREATE_TABLE,
    ]
    .map(compact);
    let mut unseen = statements.to_vec();
    for page in pages(&["pilotman-diesel/README.md", "pilotman-sqlx/sqlx.md"]) {
        for block in blocks::blocks(&fs::read_to_string(&page).unwrap()).iter().filter(|block| block.is("sql")) {
            let code: String = block.code.lines().filter(|line| !line.starts_with("--")).map(compact).collect();
            for statement in code.split(';').filter(|sql| sql.contains("pilotman_lock(") || sql.contains("_fence(")) {
                assert!(statements.iter().any(|known| known == statement), "{}:{}", page.display(), block.line);
                unseen.retain(|known| known != statement);
            }
        }
    }
    assert!(unseen.is_empty(), "no page has {unseen:?}");
}

/// Returns the pages in `docs`, and these in `crates`.
fn pages(in_crates: &[&str]) -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let docs = fs::read_dir(root.join("docs")).unwrap().map(|entry| entry.unwrap().path());
    let docs = docs.filter(|page| page.extension().is_some_and(|extension| extension == "md"));
    docs.chain(in_crates.iter().map(|page| root.join("crates").join(page))).collect()
}

/// Stubs for the programs that the guide runs under a lock. Each prints its name.
const JOBS: [&str; 7] = ["backup.sh", "import", "migrate.sh", "report", "send", "snapshot", "vacuum.sh"];

/// Runs each page's shell blocks in order, in an empty directory with `pilotman` on `PATH`.
#[test]
fn shell_blocks_run() {
    for page in &pages(&["pilotman-cli/README.md"]) {
        let blocks = blocks::blocks(&fs::read_to_string(page).unwrap());
        let script: Vec<String> = blocks
            .iter()
            .filter(|block| block.is("sh") && !block.is("no_run"))
            .map(|block| format!("echo '--- line {}'\n{}", block.line, block.code))
            .collect();
        if !script.is_empty() {
            run(page, &script.join("\n"));
        }
    }
}

fn run(page: &Path, script: &str) {
    let directory = tempfile::tempdir().unwrap();
    for job in JOBS {
        write_script(&directory.path().join(job), "basename \"$0\"");
    }
    let mut bash = Command::new("bash");
    bash.args(["-euc", script]).current_dir(directory.path()).env("PATH", path_with_pilotman());
    bash.env("PILOTMAN_BACKEND", format!("file://{}/locks", directory.path().display()));
    bash.env("DATABASE_URL", &*POSTGRES);
    let mut bash = Process::spawn("bash", bash, &directory.path().join("log")).unwrap();
    let status = bash.wait_exit(Duration::from_secs(120)).unwrap();
    assert!(status.success(), "{}: {status}\n{}", page.display(), fs::read_to_string(bash.log()).unwrap());
}

fn write_script(path: &Path, commands: &str) {
    fs::write(path, format!("#!/bin/sh\n{commands}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Returns a `PATH` that includes `pilotman`. `cargo xtask guide` puts it in a directory above this binary.
fn path_with_pilotman() -> std::ffi::OsString {
    let program = env::current_exe().unwrap();
    let directory = program.ancestors().find(|directory| directory.join("pilotman").is_file());
    let directory = directory.expect("build the command first: cargo build -p pilotman-cli").to_owned();
    let path = env::var_os("PATH").unwrap_or_default();
    env::join_paths(std::iter::once(directory).chain(env::split_paths(&path))).unwrap()
}
