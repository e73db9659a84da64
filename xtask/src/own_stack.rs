//! `cargo xtask own-stack`: checks pilotman in a project that has its own TLS on ring, `testing/own-stack`.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::Args;

use crate::{shell, workspace};

const NO_PROVIDER: &str = "--cfg pilotman_no_tls_provider";

#[derive(Args)]
pub(crate) struct Options {
    /// Also build the project with and without the cfg, and run it against Redis and PostgreSQL.
    #[arg(long)]
    full: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let backends =
        ["azure", "etcd", "kubernetes", "mongodb", "mssql", "mysql", "oracle", "postgres", "redis", "s3", "zookeeper"];
    for backend in backends {
        let arguments = ["--package", "pilotman", "--no-default-features", "--features", backend];
        let tree = tree(&mut shell::cargo(), &arguments)?;
        let has_provider = tree.lines().any(|line| line.starts_with("rustls v") && line.contains("aws_lc_rs"));
        ensure!(has_provider, "the feature {backend} brings no crypto provider, so its TLS doesn't work");
    }
    let project = tempfile::tempdir()?;
    copy_project(project.path())?;
    let tree = tree(&mut cargo(project.path(), NO_PROVIDER), &["--all-features"])?;
    ensure!(tree.contains("pilotman-connect") && !tree.contains("aws-lc"), "{NO_PROVIDER} builds aws-lc:\n{tree}");
    if options.full {
        // Other flags rebuild every crate, so that build has its own directory.
        let target = workspace::metadata()?.target_directory;
        let apart = target.join("no-tls-provider");
        for (flags, target, mode) in [("", &target, "lock-first"), (NO_PROVIDER, &apart, "fail-first")] {
            shell::run(&mut compile("build", project.path(), flags, target))?;
            run_program(&target.join("debug/own-stack"), ["install-first", mode])?;
        }
        shell::run(compile("check", project.path(), NO_PROVIDER, &apart).arg("--all-features"))?;
    }
    println!("own-stack: passed");
    Ok(())
}

/// Copies the project, with the versions of the workspace's lock file.
fn copy_project(copy: &Path) -> Result<()> {
    let (root, original) = (workspace::root(), workspace::root().join("testing/own-stack"));
    let path = toml::Value::from(root.join("crates/pilotman").to_string_lossy().as_ref()).to_string();
    let manifest = fs::read_to_string(original.join("Cargo.toml"))?.replace("\"../../crates/pilotman\"", &path);
    fs::write(copy.join("Cargo.toml"), manifest)?;
    fs::create_dir(copy.join("src"))?;
    fs::copy(original.join("src/main.rs"), copy.join("src/main.rs"))?;
    fs::write(copy.join("src/advice.rs"), format!("{{\n{}}}\n", advised_code()?))?;
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    Ok(())
}

/// Returns the code with which the manual installs a provider.
fn advised_code() -> Result<String> {
    let page = fs::read_to_string(workspace::root().join("docs/installation.md"))?;
    let find = || {
        let (_, section) = page.split_once("### If your program has its own TLS")?;
        let (_, block) = section.split_once("```rust\n")?;
        Some(block.split_once("```")?.0.to_owned())
    };
    find().context("docs/installation.md has no code that installs a provider")
}

fn cargo(project: &Path, flags: &str) -> Command {
    let mut cargo = shell::cargo();
    cargo.current_dir(project);
    if !flags.is_empty() {
        cargo.env("RUSTFLAGS", flags);
    }
    cargo
}

/// Returns a command that compiles with the tests' profile, and so reuses their dependencies.
fn compile(subcommand: &str, project: &Path, flags: &str, target: &Path) -> Command {
    let mut cargo = cargo(project, flags);
    cargo.args([subcommand, "--quiet", "--config"]).arg(workspace::root().join(".cargo/config.toml"));
    cargo.arg("--target-dir").arg(target);
    cargo
}

/// Lists the crates that a build needs, with their features.
fn tree(cargo: &mut Command, arguments: &[&str]) -> Result<String> {
    cargo.args(["tree", "--quiet", "--edges", "normal,build", "--prefix", "none", "--format", "{p} {f}"]);
    shell::output(cargo.args(arguments))
}

#[cfg(unix)]
fn run_program(program: &Path, modes: [&str; 2]) -> Result<()> {
    use pilotman_testkit::servers::postgres::{Encryption, Postgres};
    use pilotman_testkit::servers::redis::{ADMIN_PASSWORD, Tls};

    let (redis, postgres) = (Tls::start(&[])?, Postgres::start_with(Encryption::Required, &[])?);
    let ca = postgres.certificates().context("PostgreSQL has no certificates")?.ca;
    let urls = [
        format!("rediss://:{ADMIN_PASSWORD}@127.0.0.1:{}", redis.node.port()),
        format!("{}?sslmode=verify-full&sslrootcert={}", postgres.url_by_name(), ca.display()),
    ];
    for mode in modes {
        shell::run(Command::new(program).arg(mode).args(&urls).env("SSL_CERT_FILE", &redis.certificates.ca))?;
    }
    Ok(())
}

#[cfg(not(unix))]
fn run_program(_: &Path, _: [&str; 2]) -> Result<()> {
    anyhow::bail!("the test servers run only on Unix")
}
