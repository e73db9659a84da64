//! Tests the command when system calls are blocked, inotify is unavailable or the disk is full.

use std::os::unix::process::CommandExt;
use std::process::Output;

use nix::errno::Errno;
use nix::libc;

use crate::common::*;
use crate::home::run_in_namespace;

fn instruction(code: u32, jf: u8, k: u32) -> libc::sock_filter {
    libc::sock_filter { code: code as u16, jt: 0, jf, k }
}

/// Runs a job while a seccomp filter refuses one system call.
fn run_with_refused_syscall(call: libc::c_long, options: &[&str]) -> Output {
    let filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, call as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    run_with_filter(filter.into(), &[&["run"], options, &["x", "--", "true"]].concat())
}

fn run_with_filter(mut filter: Vec<libc::sock_filter>, arguments: &[&str]) -> Output {
    let scratch = Scratch::new();
    let mut command = scratch.pilotman(arguments);
    #[expect(unsafe_code, reason = "the filter must be installed before exec")]
    // SAFETY: the closure makes two system calls, and the filter outlives them.
    unsafe {
        command.pre_exec(move || {
            nix::sys::prctl::set_no_new_privs()?;
            let program = libc::sock_fprog { len: filter.len() as u16, filter: filter.as_mut_ptr() };
            let mode = libc::c_ulong::from(libc::SECCOMP_MODE_FILTER);
            Errno::result(libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program))?;
            Ok(())
        });
    }
    command.output().unwrap()
}

#[test]
fn refused_system_call_is_named() {
    for (call, name, status) in [(libc::SYS_prctl, "prctl", 0), (libc::SYS_signalfd4, "signalfd", 70)] {
        let output = run_with_refused_syscall(call, &[]);
        assert!(code(&output) == status && err(&output).contains(name), "{output:?}");
    }
}

/// A refusal shows that the call is made.
#[test]
fn start_of_a_job_is_flushed_to_the_disk_but_a_token_is_not() {
    let job = run_with_refused_syscall(libc::SYS_fsync, &["--tick", "a"]);
    assert!(code(&job) != 0 && err(&job).contains("can't write the record"), "{job:?}");
    assert_eq!(code(&run_with_refused_syscall(libc::SYS_fsync, &["--token"])), 0);
}

/// A refused call returns -1, which `kill` takes to mean every process.
#[test]
fn refused_process_id_is_an_error() {
    for call in [libc::SYS_getpid, libc::SYS_getppid] {
        let refuse = instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32);
        let filter = [
            instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, call as u32),
            refuse,
            // Refuse `kill` too, so that a failure of this test harms nothing.
            instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SYS_kill as u32),
            refuse,
            instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
        ];
        let output = run_with_filter(filter.into(), &["run", "x", "echo", "ran"]);
        assert!(code(&output) == 70 && err(&output).contains("getpid") && out(&output).is_empty(), "{output:?}");
    }
}

#[test]
fn command_starts_if_optional_system_calls_are_refused() {
    for call in [libc::SYS_faccessat2, libc::SYS_pipe2] {
        let output = run_with_refused_syscall(call, &[]);
        assert_eq!(code(&output), 0, "{output:?}");
    }
}

/// Only root can grant the capability.
#[test]
fn command_that_only_a_capability_makes_executable_is_run() {
    if pilotman_testkit::harness::skip_unless_root() {
        return;
    }
    let scratch = Scratch::new();
    let script = r#"
        install -m 700 /bin/true true; mkdir -m 700 locks; chown 65534 locks
        as_nobody="setpriv --reuid=65534 --inh-caps=+dac_override --ambient-caps=+dac_override"
        $as_nobody env ./true || exit 0
        $as_nobody "$0" --backend "$1" run x ./true"#;
    let mut command = std::process::Command::new("sh");
    command.args(["-c", script, env!("CARGO_BIN_EXE_pilotman"), &scratch.url()]);
    let output = command.current_dir(scratch.path("")).output().unwrap();
    assert_eq!(code(&output), 0, "{output:?}");
}

#[test]
fn warnings_and_a_failed_start_of_the_guardian_have_events() {
    for (call, text, expected) in [
        (libc::SYS_prctl, "prctl", &["warning", "acquired", "released", "exit"][..]),
        (libc::SYS_socketpair, "guardian", &["error", "exit"]),
    ] {
        let output = run_with_refused_syscall(call, &["--json", "--status-fd=1"]);
        let events = events(&out(&output));
        assert_eq!(kinds(&events), expected, "{output:?}");
        assert!(events[0]["message"].as_str().unwrap().contains(text), "{output:?}");
        assert_eq!(err(&output), out(&output));
    }
}

/// The call that sends the signal fails, which ends the supervision. So the events show what came before that call.
#[cfg(target_endian = "little")]
#[test]
fn loss_is_reported_only_after_the_signal_is_sent() {
    let second_argument = std::mem::offset_of!(libc::seccomp_data, args) + size_of::<u64>();
    let filter = [
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 3, libc::SYS_kill as u32),
        instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, second_argument as u32),
        instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, libc::SIGUSR1 as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32),
        instruction(libc::BPF_RET, 0, libc::SECCOMP_RET_ALLOW),
    ];
    for (action, second_event) in [("signal:USR2", "lost"), ("signal:USR1", "error")] {
        let job = r#"rm "$("$0" name x)"; exec sleep 30"#;
        let arguments = ["run", "--json", "--on-lost", action, "x", "sh", "-c", job, env!("CARGO_BIN_EXE_pilotman")];
        let output = run_with_filter(filter.into(), &arguments);
        assert_eq!(kinds(&events(&err(&output))), ["acquired", second_event, "exit"], "{output:?}");
    }
}

#[test]
fn without_file_events_doctor_warns_and_loss_is_noticed() {
    // This limit applies only to the new user namespace.
    let script = r#"echo 0 >/proc/sys/user/max_inotify_instances
        $PILOTMAN run x sh -c "sleep 0.3; $PILOTMAN release --force --yes x; sleep 30; echo survived" || echo "exit $?"
        $PILOTMAN doctor"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert!(text.contains("exit 76") && !text.contains("survived") && text.contains("warning  events"), "{text}");
}

#[test]
fn full_disk_is_reported_and_lock_name_is_recorded_later() {
    let script = r#"mkdir disk; mount -t tmpfs -o size=64k,mode=700 disk disk; head -c 65536 /dev/zero >disk/filler
        export PILOTMAN_BACKEND="file://$PWD/disk"
        $PILOTMAN run 'a name' true; $PILOTMAN doctor
        rm disk/filler; $PILOTMAN run 'a name' true; $PILOTMAN list"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert!(text.contains("warning  space") && text.contains("a name"), "{text}");
}

#[cfg(feature = "os")]
#[test]
fn doctor_warns_of_lock_table_on_overlayfs() {
    // Before Linux 5.11, a user namespace can't mount overlayfs.
    let script = "cd /var/tmp; mkdir -m 700 low up work both
        mount -t overlay -o lowerdir=low,upperdir=up,workdir=work overlay both || exit 0
        $PILOTMAN --backend 'os://?directory=/var/tmp/both' doctor";
    let Some(text) = run_in_namespace(script) else { return };
    if text.is_empty() {
        return pilotman_testkit::harness::skip("needs overlayfs");
    }
    assert!(text.contains("warning  disk"), "{text}");
}

#[cfg(feature = "os")]
#[test]
fn doctor_reports_when_systemd_would_remove_lock_table() {
    let script = "mount -t tmpfs shm /dev/shm
        for user in 999 1000; do unshare --map-user=$user $PILOTMAN --backend os:// doctor; done";
    let Some(text) = run_in_namespace(script) else { return };
    assert!(text.contains("note     unit") && text.contains("note     logout"), "{text}");
}

#[cfg(feature = "os")]
#[test]
fn doctor_says_that_systemd_also_cleans_directories_in_dev_shm() {
    let script = "mount -t tmpfs shm /dev/shm
        unshare --map-user=1000 $PILOTMAN --backend 'os://?directory=/dev/shm/jobs' doctor";
    let Some(text) = run_in_namespace(script) else { return };
    assert!(text.contains("note     logout"), "{text}");
}

/// If `doctor` created a lock table or directory, it would belong to whoever ran `doctor`. The user who runs the jobs
/// might then be denied access.
#[cfg(feature = "os")]
#[test]
fn doctor_creates_neither_lock_table_nor_directory() {
    let script = r#"cd /var/tmp; mkdir small read-only
        mount -t tmpfs -o size=64k small small; mount -t tmpfs -o ro read-only read-only
        for directory in . new/locks small read-only/locks; do
            $PILOTMAN --backend "os://?directory=/var/tmp/$directory" doctor >/dev/null || echo "$directory $?"
        done
        ls -A"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "small 69\nread-only/locks 78\nread-only\nsmall\n");
}

/// A service can't read the boot id if it runs with systemd's `InaccessiblePaths=/proc/sys`.
#[cfg(feature = "os")]
#[test]
fn lock_table_works_if_boot_id_is_unreadable() {
    let script = "mount -t tmpfs -o mode=000 none /proc/sys/kernel/random
        unshare --map-user=1000 $PILOTMAN --backend 'os://?directory=/var/tmp' run x echo ran";
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "ran\n");
}

#[test]
fn signal_ends_an_observer_that_is_pid_1() {
    for arguments in ["elect --observe x", "top --json"] {
        let script = format!(
            "cd /var/tmp
            timeout -s KILL 20 unshare --pid --kill-child $PILOTMAN --backend file:///var/tmp/locks {arguments} >out &
            until [ -s out ] || ! kill -0 $!; do sleep 0.01; done
            kill $(pgrep -P $(pgrep -P $!)); wait $! || echo $?"
        );
        let Some(text) = run_in_namespace(&script) else { return };
        assert_eq!(text, "143\n", "{arguments}");
    }
}

#[cfg(feature = "redis")]
#[test]
fn signal_ends_a_blocked_query_that_is_pid_1() {
    let script = "cd /var/tmp; mkfifo password
        export PILOTMAN_BACKEND='redis+unix:///var/tmp/socket?password-file=/var/tmp/password'
        timeout -s KILL 20 unshare --pid --kill-child $PILOTMAN status x &
        exec 3>password
        kill $(pgrep -P $(pgrep -P $!)); wait $! || echo $?";
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "143\n");
}

#[cfg(feature = "os")]
#[test]
fn doctor_warns_of_second_lock_table_in_user_namespace() {
    // `other` has a different uid than the script, and `same` has the same one.
    let script = r#"mkdir -m 700 /var/tmp/os; export PILOTMAN_BACKEND='os://?directory=/var/tmp/os'
        other="unshare --map-user=4242 $PILOTMAN"; same="unshare --map-root-user $PILOTMAN"
        warnings() { "$@" doctor | grep -c '^warning  namespace' || true; }
        warnings $same; warnings $other
        $other run x true; warnings $same
        PILOTMAN_BACKEND="$PILOTMAN_BACKEND&shared=true"; warnings $other
        $PILOTMAN run x env -u PILOTMAN_HELD $other run -n x true || echo $?"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "0\n1\n1\n0\n75\n");
}

#[cfg(feature = "os")]
#[test]
fn second_lock_table_of_a_user_grants_nothing_while_the_first_is_in_use() {
    let script = r#"mkdir -m 700 /var/tmp/os; export PILOTMAN_BACKEND='os://?directory=/var/tmp/os'
        other="unshare --map-user=4242 $PILOTMAN"
        beside_holder() { $PILOTMAN run x env -u PILOTMAN_HELD "$@" >output 2>&1 && echo 0 || echo $?; }
        beside_holder $other run -n x true; grep -c 'shared=true' output
        beside_holder $other doctor
        beside_holder $other list
        $other run x echo alone
        beside_holder $PILOTMAN run y true"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "78\n1\n78\n0\nalone\n0\n");
}

#[test]
fn disk_that_fills_during_a_wait_is_not_contention() {
    for options in ["--token", "--token --retry-unreachable", "--skip-if-held --at-least 1h"] {
        // The holder fills the disk and exits once the wait is established, so that the waiter retries the failure.
        let script = format!(
            r#"mkdir disk; mount -t tmpfs -o size=64k,mode=700 disk disk; mkfifo held; : >events
            export PILOTMAN_BACKEND="file://$PWD/disk"
            $PILOTMAN run a sh -c 'echo >held; until [ -s events ]; do sleep 0.02; done
                sleep 0.3; cat /dev/zero >disk/fill' &
            read -r _ <held
            $PILOTMAN run --status-fd 3 -w 3 {options} a echo ran 3>events 2>&1 || echo "exit $?"
            wait"#
        );
        let Some(text) = run_in_namespace(&script) else { return };
        assert!(text.contains("No space left") && text.ends_with("exit 69\n"), "{options}: {text}");
    }
}

#[test]
fn read_write_lock_works_on_a_read_only_mount_without_its_gate() {
    let script = r#"mkdir disk; mount -t tmpfs -o mode=700 disk disk; export PILOTMAN_BACKEND="file://$PWD/disk"
        $PILOTMAN run -x c true; mount -o remount,bind,ro disk
        $PILOTMAN run -s c env -u PILOTMAN_HELD $PILOTMAN run -x -w 300ms c true || echo $?
        $PILOTMAN run -x c env -u PILOTMAN_HELD $PILOTMAN run -s -w 300ms c true || echo $?
        $PILOTMAN run -s missing true || echo $?"#;
    let Some(text) = run_in_namespace(script) else { return };
    assert_eq!(text, "75\n75\n78\n");
}

/// On other architectures, `poll` is `ppoll` too, and no Rust program starts without it.
#[cfg(target_arch = "x86_64")]
#[test]
fn refused_wait_for_the_start_is_not_a_lost_lock() {
    let output = run_with_refused_syscall(libc::SYS_ppoll, &[]);
    assert!(code(&output) == 70 && err(&output).contains("ppoll"), "{output:?}");
}
