//! Tests the command on Windows. The jobs are copies of this program: see [`job`].
#![cfg(windows)]

use std::io::{BufRead, BufReader, Read};
use std::os::windows::process::CommandExt;
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, thread};

use windows_sys::Win32::System::Console::{CTRL_C_EVENT, GenerateConsoleCtrlEvent, SetConsoleCtrlHandler};
use windows_sys::Win32::System::Threading::CREATE_NO_WINDOW;

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const ROLE: &str = "TEST_JOB_ROLE";
const JOB_ARGUMENTS: [&str; 4] = ["--exact", "job", "--nocapture", "--"];

fn pilotman(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pilotman"));
    command.env("PILOTMAN_BACKEND", "os://").args(arguments).stdin(Stdio::null());
    command
}

fn run(arguments: &[&str]) -> Output {
    pilotman(arguments).output().unwrap()
}

fn lock_name(test: &str) -> String {
    format!("cli-{}-{test}", std::process::id())
}

/// Returns a command that runs [`job`] under `pilotman`.
fn with_job(arguments: &[&str], role: &str) -> Command {
    let mut command = pilotman(arguments);
    command.arg("--").arg(env::current_exe().unwrap()).args(JOB_ARGUMENTS).env(ROLE, role);
    command
}

fn job_alone(role: &str) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(JOB_ARGUMENTS).env(ROLE, role);
    command
}

/// A process and the lines of its standard output.
struct Running(Child, mpsc::Receiver<String>);

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let (output, (sender, lines)) = (BufReader::new(child.stdout.take().unwrap()), mpsc::channel());
        thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        Self(child, lines)
    }

    #[track_caller]
    fn expect(&self, text: &str) -> String {
        loop {
            let line = self.1.recv_timeout(TEST_TIMEOUT).expect(text);
            if line.contains(text) {
                return line;
            }
        }
    }

    /// The output ends only when the last process that shares it has ended.
    #[track_caller]
    fn expect_no_process_left(&self) {
        let end = std::iter::repeat_with(|| self.1.recv_timeout(TEST_TIMEOUT)).find_map(Result::err);
        assert_eq!(end, Some(mpsc::RecvTimeoutError::Disconnected));
    }

    /// Waits for the process, and leaves its input open.
    fn status(&mut self) -> i32 {
        let input = self.0.stdin.take();
        let status = self.0.wait().unwrap();
        self.0.stdin = input;
        status.code().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
fn on_ctrl_c(handler: unsafe extern "system" fn(u32) -> i32) {
    // SAFETY: the handler has the required type. The first call undoes an inherited order to ignore Ctrl-C.
    unsafe { assert!(SetConsoleCtrlHandler(None, 0) != 0 && SetConsoleCtrlHandler(Some(handler), 1) != 0) }
}

/// The program that the other tests run. The variable [`ROLE`] says what it does.
#[test]
#[expect(clippy::zombie_processes, reason = "the grandchild is meant to outlive the job")]
fn job() {
    extern "system" fn exit_with_9(_: u32) -> i32 {
        std::process::exit(9)
    }
    extern "system" fn carry_on(_: u32) -> i32 {
        1
    }
    let wait_for_end_of_input = || {
        println!("ready");
        std::io::stdin().read_to_end(&mut Vec::new()).unwrap();
        println!("input ended");
    };
    match env::var(ROLE).unwrap_or_default().as_str() {
        "reader" => wait_for_end_of_input(),
        "parent" => _ = job_alone("reader").status().unwrap(),
        "daemonizer" => _ = job_alone("reader").spawn().unwrap(),
        "printer" => println!("{:?}", env::args().skip(1 + JOB_ARGUMENTS.len()).collect::<Vec<_>>()),
        "trapper" => {
            on_ctrl_c(exit_with_9);
            wait_for_end_of_input();
        }
        "keyboard" => {
            on_ctrl_c(carry_on);
            let name = lock_name("ctrl-c");
            let mut holder = Running::start(with_job(&["run", "--status-fd=1", &name], "trapper"));
            holder.expect("ready");
            #[expect(unsafe_code, reason = "a system call without a safe wrapper")]
            // SAFETY: the call takes only numbers. This process has a console of its own.
            let is_sent = unsafe { GenerateConsoleCtrlEvent(CTRL_C_EVENT, 0) } != 0;
            assert!(is_sent);
            holder.expect(r#""event":"released""#);
            println!("status {}", holder.status());
        }
        _ => {}
    }
}

#[test]
fn two_jobs_exclude_each_other() {
    let name = lock_name("exclusion");
    let mut holder = Running::start(with_job(&["run", &name], "reader"));
    holder.expect("ready");
    assert_eq!(run(&["run", "-n", &name, "cmd", "/c", "exit 0"]).status.code(), Some(75));
    assert_eq!(run(&["wait", "-w", "100ms", &name]).status.code(), Some(75));
    let mut waiter = Running::start(pilotman(&["run", "--status-fd=1", &name, "cmd", "/c", "echo %PILOTMAN_NAME%."]));
    waiter.expect(r#""event":"waiting""#);
    drop(holder.0.stdin.take());
    waiter.expect(&format!("{name}."));
    assert_eq!((holder.status(), waiter.status()), (0, 0));
    assert_eq!(run(&["wait", "-n", &name]).status.code(), Some(0));
}

#[test]
fn killed_wrapper_leaves_no_process() {
    let name = lock_name("killed");
    let mut holder = Running::start(with_job(&["run", &name], "parent"));
    holder.expect("ready");
    holder.0.kill().unwrap();
    holder.expect_no_process_left();
    assert_eq!(run(&["run", "-w", "20s", &name, "cmd", "/c", "exit 0"]).status.code(), Some(0));
}

#[test]
fn time_limit_ends_a_grandchild() {
    let mut holder = Running::start(with_job(&["run", "--status-fd=1", "--at-most=5s", &lock_name("limit")], "parent"));
    holder.expect("ready");
    holder.expect(r#""reason":"hold_limit""#);
    holder.expect_no_process_left();
    assert_eq!(holder.status(), 76);
}

#[test]
fn daemon_outlives_a_job_but_not_a_term() {
    let mut job = Running::start(with_job(&["run", &lock_name("daemon")], "daemonizer"));
    assert_eq!(job.status(), 0);
    job.expect("ready");
    drop(job.0.stdin.take());
    job.expect("input ended");

    let mut leader = Running::start(with_job(&["--backend=memory://", "elect", "--grace=100ms", "x"], "daemonizer"));
    leader.expect_no_process_left();
    assert_eq!(leader.status(), 0);
}

#[test]
fn exit_statuses_pass_through() {
    let name = lock_name("status");
    for status in [0, 7, 75, 3010, -1_073_741_819] {
        assert_eq!(run(&["run", &name, "cmd", "/c", &format!("exit {status}")]).status.code(), Some(status));
    }
    let text = tempfile::Builder::new().suffix(".ps1").tempfile().unwrap();
    assert_eq!(run(&["run", &name, text.path().to_str().unwrap()]).status.code(), Some(126));
    assert_eq!(run(&["run", &name, "no-such-program"]).status.code(), Some(127));
}

#[test]
fn ctrl_c_reaches_the_job_and_the_lock_is_released() {
    let mut keyboard = job_alone("keyboard");
    keyboard.creation_flags(CREATE_NO_WINDOW);
    assert!(Running::start(keyboard).expect("status ").ends_with("status 9"));
}

#[test]
fn arguments_are_passed_on_as_they_are() {
    let arguments = ["", "a b", r#"say "hi""#, r"C:\a b\", r#"\""#, "%PATH%", "a&b|c", "*", "ü"];
    let output = with_job(&["run", &lock_name("arguments")], "printer").args(arguments).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("{arguments:?}")), "{output:?}");
}

#[test]
fn argument_of_a_batch_file_is_never_a_command() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("my job.cmd"), "@echo [%1]\r\n@exit /b 4\r\n").unwrap();
    let run_with = |argument| {
        let mut command = pilotman(&["run", &lock_name("batch"), "./my job", argument]);
        command.current_dir(directory.path()).output().unwrap()
    };
    let output = run_with("a&echo>injected");
    assert_eq!(String::from_utf8_lossy(&output.stdout).trim(), r#"["a&echo>injected"]"#, "{output:?}");
    assert_eq!(output.status.code(), Some(4));
    assert_eq!(run_with("a\necho>injected").status.code(), Some(126));
    assert!(!directory.path().join("injected").exists());
}

#[test]
fn nested_call_for_the_same_lock_is_refused() {
    let name = lock_name("nested");
    let output = run(&["run", &name, env!("CARGO_BIN_EXE_pilotman"), "run", "-w", "30s", &name, "cmd", "/c", "exit 0"]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("an outer job holds the lock"), "{output:?}");
}

#[test]
fn options_for_unix_are_refused_with_the_reason() {
    for (option, reason) in [("--on-lost=signal:HUP", "no signals"), ("--status-fd=3", "no numbered descriptors")] {
        let output = run(&["run", option, "x", "cmd", "/c", "exit 0"]);
        assert_eq!(output.status.code(), Some(64), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(reason), "{output:?}");
    }
}

#[track_caller]
fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[test]
fn cmd_gets_its_quotes_whether_they_are_typed_or_escaped() {
    let name = lock_name(r#"a "quoted" name\"#);
    assert_eq!(stdout_of(pilotman(&["run", &name, "cmd", "/c"]).raw_arg(r#""echo D:\""#)), r"D:\");
    for line in [r#""echo "a  b" c""#, r#""echo \"a  b\" c""#, r#"echo "a  b" c"#] {
        assert_eq!(
            stdout_of(pilotman(&["run", &name, "--", "CMD", "/d", "/C"]).raw_arg(line)),
            r#""a  b" c"#,
            "{line}"
        );
    }
}

#[test]
fn default_directory_does_not_depend_on_the_environment() {
    let path = stdout_of(pilotman(&["name", "x"]).env_remove("PILOTMAN_BACKEND"));
    assert!(path.contains(r"\AppData\Local\pilotman\locks\x"), "{path}");
    let of_task = ["USERPROFILE", "LOCALAPPDATA", "HOME"].map(|name| (name, r"C:\Users\Default"));
    assert_eq!(stdout_of(pilotman(&["name", "x"]).env_remove("PILOTMAN_BACKEND").envs(of_task)), path);
}

/// Under Wine, the working directory is on another drive.
#[test]
fn path_without_a_drive_is_on_the_system_drive() {
    let path = |url| stdout_of(pilotman(&["--backend", url, "name", "x"]).env("SystemDrive", "Q:"));
    assert!(path("file:///my%20app/locks").starts_with(&(env::var("SystemDrive").unwrap() + r"\my app\locks\x")));
    assert!(path("file:///Q:/locks").starts_with(r"Q:\locks\x"));
    for share in ["file://server/share", "file:////server/share", r"file://\\server\share"] {
        assert_eq!(run(&["--backend", share, "name", "x"]).status.code(), Some(78), "{share}");
    }
}

#[test]
fn files_support_jobs_elections_and_administration() {
    let directory = tempfile::tempdir().unwrap();
    let backend = format!("--backend=file:///{}/locks", directory.path().display());
    let on_files = |line: &str| stdout_of(pilotman(&[&backend]).args(line.split(' ')));
    assert!(on_files("doctor").contains("does not exist yet"));
    let job = "run --skip-if-held --at-least=1h nightly cmd /c echo ran";
    assert_eq!([on_files(job), on_files(job)], ["ran", ""]);
    let first_token: u64 = on_files("run --token unused cmd /c echo %PILOTMAN_TOKEN%").parse().unwrap();

    let mut leader = Running::start(with_job(&[&backend, "elect", "leader"], "reader"));
    leader.expect("ready");
    for line in ["status leader", "list"] {
        assert!(on_files(line).contains(&format!("pid {}", leader.0.id())), "{line}");
    }
    assert_eq!(run(&[&backend, "release", "--force", "--yes", "leader"]).status.code(), Some(78));
    on_files("prune --older-than=1ms --yes");
    let exists = |name| std::fs::exists(on_files(&format!("name {name}"))).unwrap();
    assert_eq!(["leader", "unused"].map(exists), [true, false]);
    leader.0.kill().unwrap();
    assert!(on_files("run --token -w 20s leader cmd /c echo %PILOTMAN_TOKEN%").parse::<u64>().unwrap() > first_token);
    assert!(on_files("doctor").contains("is usable"));
}

#[test]
fn brief_open_by_a_scanner_skips_no_job_in_real_time() {
    use std::os::windows::fs::OpenOptionsExt;

    let directory = tempfile::tempdir().unwrap();
    let backend = format!("--backend=file:///{}", directory.path().display());
    let path = stdout_of(&mut pilotman(&[&backend, "name", "x"]));
    let scanner = std::fs::File::options().write(true).create_new(true).share_mode(0).open(path).unwrap();
    let job =
        Running::start(pilotman(&[&backend, "run", "--skip-if-held", "--at-least=1h", "x", "cmd", "/c", "echo ran"]));
    thread::sleep(Duration::from_millis(500));
    drop(scanner);
    job.expect("ran");
}
