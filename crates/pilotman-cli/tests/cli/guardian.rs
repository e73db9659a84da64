//! Tests that the job's whole process tree is dead before the next holder starts.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::*;
use nix::sys::signal::Signal;
use nix::unistd::{Pid, getpgid};

/// A job with three processes that keep writing. One is in the job's group, and one has its own session. The third is
/// an orphan that has closed its descriptors, like a Python subprocess.
const TREE_SCRIPT: &str = r#"
cat >beat <<'END'
trap "" TERM HUP
i=0
while [ $i -lt 3000 ]; do echo x >>beat-$1; i=$((i + 1)); sleep 0.01; done
END
sh beat group &
setsid sh beat session &
(setsid sh -c 'exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; exec sh beat orphan' &)
until [ -s beat-group ] && [ -s beat-session ] && [ -s beat-orphan ]; do sleep 0.01; done
echo held $$
exec sleep 30
"#;

/// A script that succeeds if the processes of [`TREE_SCRIPT`] have written something and have all stopped writing.
const NO_WRITER_LEFT: &str = r#"
size() { cat beat-group beat-session beat-orphan | wc -c; }
a=$(size); sleep 0.2; b=$(size)
[ "$a" = "$b" ] && [ "$a" != 0 ]
"#;

/// A directory and a backend for jobs.
struct Jobs {
    scratch: Scratch,
    url: String,
}

impl Jobs {
    fn on(url: impl FnOnce(&Scratch) -> String) -> Self {
        let scratch = Scratch::new();
        let url = url(&scratch);
        Self { scratch, url }
    }

    fn pilotman(&self, options: &[&str], script: &str) -> Command {
        let arguments = [&["run"], options, &["x", "--", "sh", "-c", script]].concat();
        let mut command = self.scratch.pilotman(&arguments);
        command.env("PILOTMAN_BACKEND", &self.url);
        command
    }

    fn start_tree(&self, options: &[&str]) -> Running {
        for name in ["beat-group", "beat-session", "beat-orphan"] {
            self.scratch.write(name, "");
        }
        Running::start(self.pilotman(options, TREE_SCRIPT), "held ")
    }

    /// Queues the next job, calls `end` to end the holder, and asserts that the next job runs alone. Returns the time
    /// until the next job has finished.
    fn assert_next_runs_alone(&self, end: impl FnOnce()) -> Duration {
        let mut next = self.pilotman(&["-v"], NO_WRITER_LEFT).stderr(Stdio::piped()).spawn().unwrap();
        let mut errors = std::io::BufReader::new(next.stderr.take().unwrap());
        let mut lines = String::new();
        while !lines.contains("waiting for") {
            assert_ne!(std::io::BufRead::read_line(&mut errors, &mut lines).unwrap(), 0, "{lines}");
        }
        let ended = Instant::now();
        end();
        std::io::Read::read_to_string(&mut errors, &mut lines).unwrap();
        assert!(next.wait().unwrap().success(), "the job's processes kept running alongside the next job: {lines}");
        ended.elapsed()
    }
}

fn jobs_on_files() -> Jobs {
    Jobs::on(Scratch::url)
}

#[cfg(target_os = "linux")]
#[test]
pub(crate) fn killed_wrapper_ends_whole_tree_before_next_holder() {
    let mut jobs = vec![(jobs_on_files(), &[][..]), (jobs_on_files(), &["--close"])];
    #[cfg(feature = "os")]
    jobs.push((Jobs::on(|scratch| format!("os://?directory={}", scratch.path("").display())), &[]));
    for (jobs, options) in jobs {
        let holder = jobs.start_tree(options);
        jobs.assert_next_runs_alone(|| signal(holder.wrapper_pid(), Signal::SIGKILL));
    }
}

#[cfg(all(target_os = "linux", feature = "redis"))]
#[test]
pub(crate) fn killed_wrapper_ends_whole_tree_before_its_lease_ends_in_real_time() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let jobs = Jobs::on(|_| format!("{}?lease=3s&prefix=guardian-{}:", server.url(), std::process::id()));
    let holder = jobs.start_tree(&[]);
    let took = jobs.assert_next_runs_alone(|| signal(holder.wrapper_pid(), Signal::SIGKILL));
    assert!(took < Duration::from_secs(3), "the lock should be released, not left to expire: {took:?}");
}

/// `timeout -k` and a shell's `kill %1` kill the wrapper's whole process group.
#[cfg(target_os = "linux")]
#[test]
fn killed_process_group_ends_whole_tree_before_next_holder() {
    let jobs = jobs_on_files();
    for name in ["beat-group", "beat-session", "beat-orphan"] {
        jobs.scratch.write(name, "");
    }
    let mut command = jobs.pilotman(&["--close"], TREE_SCRIPT);
    std::os::unix::process::CommandExt::process_group(&mut command, 0);
    let holder = Running::start(command, "held ");
    let group = Pid::from_raw(holder.wrapper_pid());
    jobs.assert_next_runs_alone(|| nix::sys::signal::killpg(group, Signal::SIGKILL).unwrap());
}

#[cfg(target_os = "linux")]
#[test]
fn killed_guardian_ends_whole_tree() {
    let jobs = jobs_on_files();
    let holder = jobs.start_tree(&[]);
    let job_stat = std::fs::read_to_string(format!("/proc/{}/stat", holder.child_pid())).unwrap();
    // The guardian is the job's parent, whose pid is the second field after the command's name.
    let guardian: i32 = job_stat.rsplit_once(") ").unwrap().1.split(' ').nth(1).unwrap().parse().unwrap();
    assert_ne!(guardian, holder.wrapper_pid());
    jobs.assert_next_runs_alone(|| signal(guardian, Signal::SIGKILL));
    assert!(!holder.finish().0.success());
}

#[cfg(target_os = "linux")]
#[test]
fn time_limit_ends_whole_tree_before_next_holder() {
    let jobs = jobs_on_files();
    let _holder = jobs.start_tree(&["--close", "--hold-at-most", "8s"]);
    jobs.assert_next_runs_alone(|| {});
}

#[cfg(all(target_os = "linux", feature = "redis"))]
#[test]
fn force_release_ends_whole_tree_within_grace() {
    let server = pilotman_testkit::servers::shared("redis").unwrap();
    let jobs = Jobs::on(|_| format!("{}?prefix=broken-{}:", server.url(), std::process::id()));
    let holder = jobs.start_tree(&["--grace", "500ms"]);
    let mut release = pilotman_command(&["release", "--force", "--yes", "x"]);
    assert!(release.env("PILOTMAN_BACKEND", &jobs.url).status().unwrap().success());
    assert_eq!(holder.finish().0.code(), Some(76));
    let writer_check =
        Command::new("sh").args(["-c", NO_WRITER_LEFT]).current_dir(jobs.scratch.path("")).status().unwrap();
    assert!(writer_check.success(), "a process outlived the wrapper");
}

#[test]
fn job_that_exits_normally_may_leave_daemon() {
    let scratch = Scratch::new();
    let script = "setsid sh -c 'echo $$ >daemon; exec sleep 600' >/dev/null 2>&1 </dev/null &
                  until [ -s daemon ]; do sleep 0.01; done";
    assert_eq!(code(&scratch.run(&["run", "--close", "x", "--", "sh", "-c", script])), 0);
    let daemon = Pid::from_raw(scratch.read("daemon").trim().parse().unwrap());
    assert_eq!(getpgid(Some(daemon)), Ok(daemon), "the daemon should still be running");
    nix::sys::signal::kill(daemon, Signal::SIGKILL).unwrap();
}

/// A file system that never answers is mounted over the lock directory.
#[cfg(target_os = "linux")]
#[test]
fn file_system_that_hangs_does_not_delay_time_limit() {
    let scratch = Scratch::new();
    let script = r#"
        mkdir -m 700 locks
        "$0" run --hold-at-most 2s x -- sh -c 'echo $$ >job; exec sleep 600' 2>/dev/null &
        until [ -s job ]; do sleep 0.01; done
        exec 3<>/dev/fuse
        mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 hangs locks || exit 9
        i=0
        while [ "$(cut -d ' ' -f 3 /proc/$(cat job)/stat 2>/dev/null || echo Z)" != Z ] && [ $i -lt 300 ]; do
            sleep 0.1; i=$((i + 1))
        done
        # Closing the FUSE descriptor makes the file system fail, which unblocks every process that waits for it.
        exec 3>&-
        wait
        [ $i -lt 300 ]"#;
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", script, env!("CARGO_BIN_EXE_pilotman")]).stdin(Stdio::null());
    let output = command.current_dir(scratch.path("")).env("PILOTMAN_BACKEND", scratch.url()).output();
    match output.map(|output| if output.stderr.starts_with(b"unshare:") { Some(9) } else { output.status.code() }) {
        Err(_) | Ok(Some(9)) => {
            pilotman_testkit::harness::skip("needs root and unshare(1) to mount a FUSE file system")
        }
        Ok(code) => assert_eq!(code, Some(0), "the job outlived its limit"),
    }
}

/// The order of the kills matters: if a shell's current command is killed before the shell, the shell starts its next
/// command.
#[cfg(target_os = "linux")]
#[test]
fn killed_job_does_not_start_its_next_step() {
    let scratch = Scratch::new();
    let script = "trap '' TERM; echo held; sleep 600; echo ran >next-step";
    for round in 0..20 {
        let mut holder =
            Running::start(scratch.pilotman(&["run", "x", "--", "setsid", "-w", "sh", "-c", script]), "held");
        holder.wrapper.kill().unwrap();
        assert_eq!(code(&scratch.run(&["run", "x", "--", "true"])), 0);
        assert!(!scratch.path("next-step").exists(), "round {round}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn orphans_of_a_running_job_are_reaped() {
    let scratch = Scratch::new();
    let script = "(sleep 0.1 & echo $! >orphan); until [ -s orphan ]; do :; done; sleep 0.1
                  while [ -e /proc/$(cat orphan) ]; do sleep 0.01; done; echo reaped";
    let output = scratch.run(&["run", "x", "--", "sh", "-c", script]);
    assert_eq!(out(&output), "reaped\n");
}

/// Without `/proc`, processes outside the job's group can't be found. So the lock is kept until they end.
#[cfg(target_os = "linux")]
#[test]
fn lock_outlives_hidden_descendants_if_proc_is_not_mounted() {
    let scratch = Scratch::new();
    let unshare = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", script]).env("PILOTMAN_BACKEND", scratch.url()).stdin(Stdio::null());
        command.current_dir(scratch.path("")).output()
    };
    if !unshare("umount -l /proc").is_ok_and(|output| output.status.success()) {
        return pilotman_testkit::harness::skip("needs root and unshare(1)");
    }
    let binary = env!("CARGO_BIN_EXE_pilotman");
    let job = "setsid sh -c 'sleep 5; echo ended >ended' & sleep 600";
    let output =
        unshare(&format!("umount -l /proc; {binary} run --hold-at-most 4s --close x -- sh -c \"{job}\"")).unwrap();
    assert_eq!(code(&output), 76, "{output:?}");
    assert!(err(&output).contains("/proc is not mounted"), "{output:?}");
    assert_eq!(scratch.read("ended"), "ended\n", "the hidden process outlived the lock");
}

/// PID 1 of a container must reap all orphans.
#[cfg(target_os = "linux")]
#[test]
fn first_process_of_a_container_reaps_orphans() {
    let unshare = |arguments: &[&str]| {
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--pid", "--fork", "--mount-proc"]).args(arguments);
        command.stdin(Stdio::null());
        command
    };
    if !unshare(&["true"]).output().is_ok_and(|output| output.status.success()) {
        return pilotman_testkit::harness::skip("needs root and unshare(1)");
    }
    let scratch = Scratch::new();
    let binary = env!("CARGO_BIN_EXE_pilotman");
    let script = "ps -o pid= -p 1 >/dev/null; orphan=$(sleep 0.05 >/dev/null & echo $!)
                  for _ in $(seq 3000); do [ -e /proc/$orphan ] || break; sleep 0.01; done
                  grep -l '^State:.Z' /proc/[0-9]*/status; exit 7";
    let mut command = unshare(&[binary, "run", "x", "--", "sh", "-c", script]);
    let output = command.env("PILOTMAN_BACKEND", scratch.url()).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (7, ""), "{output:?}");
}

/// Runs `script` past its time limit as `nobody`. In the script, `$0 --reuid=0` acts like `sudo`. Returns `None` unless
/// this process is root, because only root can set that up.
#[cfg(target_os = "linux")]
fn overrun_as_nobody(name: &str, script: &str) -> Option<std::process::Output> {
    use std::os::unix::fs::PermissionsExt;

    if pilotman_testkit::harness::skip_unless_root() {
        return None;
    }
    let directory = std::env::temp_dir().join(format!("pilotman-{name}-{}", std::process::id()));
    std::fs::create_dir(&directory).unwrap();
    std::fs::set_permissions(&directory, PermissionsExt::from_mode(0o777)).unwrap();
    let become_root = directory.join("become-root");
    copy_program("/usr/bin/setpriv", &become_root);
    std::fs::set_permissions(&become_root, PermissionsExt::from_mode(0o4755)).unwrap();
    let binary = directory.join("pilotman");
    copy_program(env!("CARGO_BIN_EXE_pilotman"), &binary);

    let mut command = Command::new("setpriv");
    command.args(["--reuid=65534", "--regid=65534", "--clear-groups"]).arg(&binary);
    command.args(["run", "--json", "--hold-at-most", "4s", "x", "--", "sh", "-c", script]);
    command.arg(&become_root).stdin(Stdio::null());
    let output = command.env("PILOTMAN_BACKEND", format!("file://{}/locks", directory.display())).output();
    std::fs::remove_dir_all(&directory).unwrap();
    Some(output.unwrap())
}

#[cfg(target_os = "linux")]
#[test]
fn command_that_cannot_be_killed_is_reported() {
    let Some(output) = overrun_as_nobody("overdue", "exec $0 --reuid=0 sh -c 'sleep 7'") else { return };
    assert_eq!(code(&output), 76, "{output:?}");
    assert_eq!(kinds(&events(&err(&output))), ["acquired", "lost", "overdue", "exit"]);
}

#[cfg(target_os = "linux")]
#[test]
fn descendant_that_cannot_be_killed_is_reported() {
    let Some(output) = overrun_as_nobody("survivor", "$0 --reuid=0 sleep 7; :") else { return };
    assert!(code(&output) == 76 && err(&output).contains("continues without the lock"), "{output:?}");
}

/// Creates the script `blocked`. Its `exec` blocks for 45 s, or until the returned file is closed.
#[cfg(target_os = "linux")]
fn script_that_blocks_exec(scratch: &Scratch) -> std::fs::File {
    use std::os::fd::AsRawFd;

    use nix::libc;

    // Another process writes the file. A concurrent fork could inherit a descriptor of this one, and prevent the lease.
    let script = "printf '#!/bin/sh\\necho ran >log' >blocked; chmod +x blocked";
    assert!(Command::new("sh").args(["-c", script]).current_dir(scratch.path("")).status().unwrap().success());
    let file = std::fs::File::open(scratch.path("blocked")).unwrap();
    #[expect(unsafe_code, reason = "leases have no safe wrapper")]
    // SAFETY: the calls take only integers. Without an owner, no process gets SIGIO when the lease is broken.
    unsafe {
        assert_eq!(libc::fcntl(file.as_raw_fd(), libc::F_SETLEASE, libc::F_WRLCK), 0);
        assert_eq!(libc::fcntl(file.as_raw_fd(), libc::F_SETOWN, 0), 0);
    }
    file
}

#[cfg(target_os = "linux")]
#[test]
fn time_limit_ends_a_start_that_blocks() {
    let scratch = Scratch::new();
    let _lease = script_that_blocks_exec(&scratch);
    let start = Instant::now();
    let output = scratch.run(&["run", "--at-most", "1s", "x", "./blocked"]);
    assert!(start.elapsed() < TEST_TIMEOUT);
    assert!(code(&output) == 76 && err(&output).contains("was not started"), "{output:?}");
    assert_eq!(scratch.read("log"), "");
}

#[cfg(target_os = "linux")]
#[test]
fn killed_wrapper_ends_a_start_that_blocks() {
    let scratch = Scratch::new();
    let _lease = script_that_blocks_exec(&scratch);
    let command = scratch.pilotman(&["run", "--status-fd", "1", "x", "./blocked"]);
    let holder = Running::start(command, r#"{"event":"acquired""#);
    signal(holder.wrapper_pid(), Signal::SIGKILL);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "true"])), 0);
    assert_eq!(scratch.read("log"), "");
}

#[cfg(all(target_os = "linux", feature = "postgres"))]
#[test]
fn killed_wrapper_ends_whole_tree_before_its_session_ends() {
    let server = pilotman_testkit::servers::shared("postgres").unwrap();
    let jobs = Jobs::on(|_| server.url().to_owned());
    let holder = jobs.start_tree(&[]);
    jobs.assert_next_runs_alone(|| signal(holder.wrapper_pid(), Signal::SIGKILL));
}

/// The kernel clears the parent-death signal when a process changes its effective gid, so that signal alone can't end
/// this job.
#[cfg(target_os = "linux")]
#[test]
fn killed_wrapper_ends_job_that_changed_its_credentials() {
    if pilotman_testkit::harness::skip_unless_root() {
        return;
    }
    let jobs = jobs_on_files();
    jobs.scratch.write("tree", TREE_SCRIPT);
    let holder =
        Running::start(jobs.pilotman(&["--close"], "exec setpriv --regid=65534 --clear-groups sh tree"), "held ");
    jobs.assert_next_runs_alone(|| signal(holder.wrapper_pid(), Signal::SIGKILL));
}

/// A shell starts a sidecar and then runs `exec pilotman`. The sidecar becomes the wrapper's child, but is not part of
/// the job, so the wrapper must not kill it when the guardian dies.
#[cfg(target_os = "linux")]
#[test]
fn killed_guardian_spares_processes_started_before_exec() {
    let scratch = Scratch::new();
    let script = r#"
        (for i in $(seq 3000); do [ -e go ] && break; sleep 0.01; done; echo alive >sidecar) &
        exec "$0" --backend "$1" run x sh -c 'kill -9 $PPID; sleep 30'"#;
    let arguments = ["-c", script, env!("CARGO_BIN_EXE_pilotman"), &scratch.url()];
    assert!(!Command::new("sh").args(arguments).current_dir(scratch.path("")).status().unwrap().success());
    scratch.write("go", "");
    until("the sidecar's answer", || scratch.read("sidecar") == "alive\n");
}
