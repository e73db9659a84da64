//! Re-runs the test binary as a child process that acquires a lock.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdin, Command, ExitCode, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use pilotman_core::{LockOptions, Locks};
use serde_json::{Value, json};

use crate::api::{Api, Client, Kind, Wait};
use crate::context::{Ctx, STEP_TIMEOUT};
use crate::under_test::UnderTest;

const TASK_VARIABLE: &str = "PILOTMAN_CONFORMANCE_TAKER";

/// A process that acquires a lock. Dropping this value kills the process.
pub(crate) struct ChildProcess {
    child: Child,
    commands: Option<ChildStdin>,
    lines: mpsc::Receiver<String>,
}

/// The task of a child process.
pub(crate) enum Task<'a> {
    /// Acquires a lock and waits for commands.
    Hold,
    /// Increments the number in a file `rounds` times, each time under the lock. Records the tokens in the same file.
    Count { rounds: usize, file: &'a std::path::Path },
}

impl ChildProcess {
    /// Starts a process that acquires `name`, with a token if the backend supports tokens.
    pub(crate) fn start(ctx: &Ctx, kind: &Kind, name: &str, task: &Task<'_>) -> Self {
        let (kind_name, permits) = match kind {
            Kind::Mutex => ("mutex", 0),
            Kind::Reader => ("reader", 0),
            Kind::Writer => ("writer", 0),
            Kind::Upgradeable => ("upgradeable", 0),
            Kind::Permit(permits) => ("permit", *permits),
            Kind::MultiMutex(_) => ("all", 0),
        };
        let others = match kind {
            Kind::MultiMutex(others) => others.clone(),
            _ => Vec::new(),
        };
        // A `Count` child always releases, so it needs no short lease. A short lease would also make request timeouts
        // too tight for a busy machine.
        let needs_short_lease = matches!(task, Task::Hold) && ctx.capabilities.lease.is_some();
        let lease = needs_short_lease.then(|| ctx.lease().as_millis() as u64);
        let mut task_json = json!({
            "backend": ctx.under_test.name, "place": ctx.place, "name": name, "kind": kind_name, "permits": permits, "others": others,
            "lease_ms": lease, "fenced": ctx.capabilities.fencing != pilotman_core::Fencing::None,
        });
        if let Task::Count { rounds, file } = task {
            task_json["rounds"] = json!(rounds);
            task_json["file"] = json!(file.to_str().expect("the temporary path should be UTF-8"));
        }
        let program = std::env::current_exe().expect("can't find the test binary");
        let mut child = Command::new(program)
            .env(TASK_VARIABLE, task_json.to_string())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("can't spawn the child process");
        let commands = child.stdin.take();
        let output = child.stdout.take().expect("the output is piped");
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self { child, commands, lines }
    }

    /// Waits for a line with this prefix, and returns the rest of it.
    #[track_caller]
    fn expect_line(&self, prefix: &str) -> String {
        match self.lines.recv_timeout(STEP_TIMEOUT * 2) {
            Ok(line) => match line.strip_prefix(prefix) {
                Some(rest) => rest.trim().to_owned(),
                None => panic!("the child process printed {line:?} instead of {prefix:?}"),
            },
            Err(error) => panic!("the child process did not print {prefix:?}: {error}"),
        }
    }

    /// Waits until the child holds the lock. Returns its token, if any.
    #[track_caller]
    pub(crate) fn wait_until_acquired(&self) -> Option<u64> {
        self.expect_line("acquired").parse().ok()
    }

    /// Returns whether the child prints nothing for `time`.
    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        self.lines.recv_timeout(time).is_err()
    }

    fn send_command(&mut self, command: &str) {
        let commands = self.commands.as_mut().expect("the child's stdin should be open");
        writeln!(commands, "{command}").and_then(|()| commands.flush()).expect("can't write to the child process");
    }

    /// Makes the child release the lock, and waits for it to exit.
    #[track_caller]
    pub(crate) fn release(mut self) {
        self.send_command("release");
        self.expect_line("released");
        self.wait_for_exit();
    }

    /// Makes the child exit without releasing the lock.
    pub(crate) fn exit_without_releasing(&mut self) {
        self.send_command("abandon");
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().expect("can't kill the child process");
    }

    /// Waits for the child to exit, and panics if it failed.
    #[track_caller]
    pub(crate) fn wait_for_exit(mut self) {
        drop(self.commands.take());
        let status = self.child.wait().expect("can't wait for the child process");
        assert!(status.success(), "the child process failed: {status}");
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        // The child may have exited already. Reap it either way.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// If this is a child process, performs its task.
pub(crate) fn run_if_child(backends: &[UnderTest]) -> Option<ExitCode> {
    let task_json = std::env::var(TASK_VARIABLE).ok()?;
    let result = serde_json::from_str(&task_json)
        .map_err(|error| error.to_string())
        .and_then(|task_json| run(backends, &task_json));
    Some(match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("child process: {error}");
            ExitCode::FAILURE
        }
    })
}

fn run(backends: &[UnderTest], task_json: &Value) -> Result<(), String> {
    let text = |field: &str| task_json[field].as_str().map(str::to_owned).ok_or(format!("no {field}"));
    let backend = text("backend")?;
    let under_test = backends.iter().find(|one| one.name == backend).ok_or(format!("no backend {backend}"))?;
    let kind = match text("kind")?.as_str() {
        "mutex" => Kind::Mutex,
        "reader" => Kind::Reader,
        "writer" => Kind::Writer,
        "upgradeable" => Kind::Upgradeable,
        "permit" => Kind::Permit(
            task_json["permits"].as_u64().and_then(|permits| u32::try_from(permits).ok()).ok_or("permits")?,
        ),
        "all" => {
            let others = task_json["others"].as_array().ok_or("no others")?;
            Kind::MultiMutex(others.iter().filter_map(Value::as_str).map(str::to_owned).collect())
        }
        other => return Err(format!("unknown kind {other}")),
    };
    let mut options = LockOptions::default().operation_timeout(crate::context::OPERATION_TIMEOUT);
    options.lease = task_json["lease_ms"].as_u64().map(Duration::from_millis);
    let locks = Locks::builder_shared(under_test.backend(&text("place")?)).options(options).build();
    let client = Client { locks, api: Api::Blocking };
    let fenced = task_json["fenced"] == json!(true) && !matches!(kind, Kind::Upgradeable | Kind::MultiMutex(_));
    let mut lock = client.lock(kind, &text("name")?);
    if fenced {
        lock = lock.fenced();
    }
    let take = || match lock.get(Wait::Forever) {
        Ok(Some(hold)) => Ok(hold),
        Ok(None) => Err("gave up".to_owned()),
        Err(error) => Err(error.to_string()),
    };
    if let Some(rounds) = task_json["rounds"].as_u64() {
        return increment_under_lock(&text("file")?, rounds, take);
    }
    let hold = take()?;
    print_line(&format!("acquired {}", hold.token().map_or("-".into(), |token| token.to_string())))?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).map_err(|error| error.to_string())?;
    if line.trim() == "release" {
        hold.try_release().map_err(|error| error.to_string())?;
        return print_line("released");
    }
    // Exit without destructors, which would release the lock.
    std::process::exit(0)
}

fn increment_under_lock(
    file: &str,
    rounds: u64,
    take: impl Fn() -> Result<crate::api::Hold, String>,
) -> Result<(), String> {
    let message = |error: std::io::Error| error.to_string();
    for _ in 0..rounds {
        let hold = take()?;
        let text = std::fs::read_to_string(file).map_err(message)?;
        let (count, tokens) = text.split_once('\n').ok_or("no count")?;
        let count: u64 = count.parse().map_err(|_| format!("no count: {count:?}"))?;
        let token = hold.token().map(|token| format!("{token}\n")).unwrap_or_default();
        // Read and write in separate steps, so that concurrent holders would lose updates.
        std::fs::write(file, format!("{}\n{tokens}{token}", count + 1)).map_err(message)?;
        hold.try_release().map_err(|error| error.to_string())?;
    }
    print_line("counted")
}

fn print_line(line: &str) -> Result<(), String> {
    let mut out = std::io::stdout();
    writeln!(out, "{line}").and_then(|()| out.flush()).map_err(|error| error.to_string())
}
