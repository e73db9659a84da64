//! Tests the warnings for mounts and containers in which file locks exclude too little. The step `mounts` of `.ci/run`
//! tests real mounts.

use crate::home::run_in_namespace;

/// Runs each command, and prints its name and a count if its output has `$TEXT`. Fails if a command does.
const WHO_WARNS: &str = r#"
    report() {
        count=$(grep -c "$TEXT" output || true)
        [ "$count" = 0 ] || printf '%s:%s ' "$1" "$count"
    }
    check() {
        name=$1
        shift
        COLUMNS=300 $PILOTMAN "$@" >output 2>&1 || { cat output >&2; exit 1; }
        report "$name"
    }
    check doctor doctor
    check elect elect leader true
    check quiet-elect elect -q leader true
    check run run job true
    check tick run --tick first job true
    check interval run --at-least 1h other true"#;

/// Stops each `cron` once it has started, which it shows by writing its new job's record.
const CRON_WARNS: &str = r#"
    for name in cron quiet-cron; do
        printf 'CRON_TZ=UTC\n# pilotman: %s\n@yearly true\n' $name >crontab
        [ $name = cron ] && options= || options=-q
        timeout -s KILL 60 $PILOTMAN cron $options crontab >output 2>&1 &
        until [ -e /var/tmp/share/locks/$(echo $name | tr - _)*.pm-job ]; do kill -0 $!; sleep 0.05; done
        kill $!
        wait
        report $name
    done"#;

/// Returns the commands that mention `/var/tmp/share/locks is`, if the table of mounts gives it this type and options.
fn warnings_on(mount: &str, more_commands: &str) -> Option<String> {
    run_in_namespace(&format!(
        "mkdir /var/tmp/share
        mount -t tmpfs none /proc
        mkdir /proc/self
        printf '/dev/sda1 / ext4 rw 0 0\nsource /var/tmp/share {mount} 0 0\n' >/proc/self/mounts
        export PILOTMAN_BACKEND=file:///var/tmp/share/locks TEXT='/var/tmp/share/locks is on'
        {WHO_WARNS}{more_commands}"
    ))
}

#[test]
fn cron_elect_and_doctor_warn_of_a_mount_whose_locks_fail() {
    let Some(text) = warnings_on("cifs rw,vers=3.1.1", CRON_WARNS) else { return };
    assert_eq!(text, "doctor:1 elect:1 cron:1 ");
    for mount in
        ["smb3 rw,nobrl", "nfs rw,nolock,local_lock=all", "nfs4 local_lock=flock", "fuse.sshfs rw", "fuse.glusterfs rw"]
    {
        assert_eq!(warnings_on(mount, "").unwrap(), "doctor:1 elect:1 ", "{mount}");
    }
}

#[test]
fn only_doctor_warns_of_a_mount_whose_locks_may_fail() {
    for mount in ["9p rw", "virtiofs rw", "fuse rw", "fuse.rclone rw"] {
        let Some(text) = warnings_on(mount, "") else { return };
        assert_eq!(text, "doctor:1 ", "{mount}");
    }
}

#[test]
fn nothing_warns_of_a_healthy_mount() {
    let Some(text) = warnings_on("nfs4 rw,vers=4.2,local_lock=none", CRON_WARNS) else { return };
    assert_eq!(text, "");
    for mount in ["ext4 rw", "nfs rw,local_lock=posix", "overlay rw", "fuse.fuse-overlayfs rw"] {
        assert_eq!(warnings_on(mount, "").unwrap(), "", "{mount}");
    }
}

#[test]
fn elect_and_doctor_warn_of_the_default_backend_in_a_container() {
    let in_container = |more: &str| run_in_namespace(&format!("export container=test {more}\n{WHO_WARNS}"));
    let Some(text) = in_container("TEXT='inside this container'") else { return };
    assert_eq!(text, "doctor:1 elect:1 ");
    assert_eq!(in_container("TEXT='each container leads.*volume.*file://.* to keep the default'").unwrap(), "elect:1 ");
    assert_eq!(in_container("TEXT=container PILOTMAN_BACKEND=file:///var/tmp/volume").unwrap(), "");
}
