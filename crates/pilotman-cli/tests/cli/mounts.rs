//! Tests that no lock is granted on a mount whose locks exclude too little. The step `mounts` of `.ci/run` tests real
//! mounts.

use crate::home::run_in_namespace;

const SHARE: &str = "export PILOTMAN_BACKEND=file:///var/tmp/share/locks";
/// Mounts whose locks fail even between the processes of one machine.
const UNSAFE_ON_ONE_MACHINE: [&str; 4] = ["cifs rw,vers=3.1.1", "smb3 rw,nobrl", "fakeowner rw", "fuse.grpcfuse rw"];
const UNSAFE_BETWEEN_MACHINES: [&str; 9] = [
    "nfs rw,nolock,local_lock=all",
    "nfs4 local_lock=flock",
    "fuse.sshfs rw",
    "fuse.glusterfs rw",
    "lustre rw,localflock",
    "gfs2 rw,localflocks",
    "ocfs2 rw,localflocks",
    "vboxsf rw",
    "pvfs2 rw",
];

/// Runs `script` while the table of mounts gives `/var/tmp/share` and the home directory this type and these options.
/// `try ARGUMENTS…` prints the command's exit status, and a star if it has said where a directory is.
fn on_mount(mount: &str, script: &str) -> Option<String> {
    run_in_namespace(&format!(
        r#"mkdir -m 700 /var/tmp/share
        mount -t tmpfs none /proc
        mkdir /proc/self
        printf '/dev/sda1 / ext4 rw 0 0\nsource /var/tmp/share {mount} 0 0\nsource /root {mount} 0 0\n' >/proc/self/mounts
        try() {{
            status=0
            COLUMNS=300 $PILOTMAN "$@" >output 2>&1 || status=$?
            printf '%s%s ' $status "$(grep -q -E '(locks|share) is (on|in) ' output && echo '*')"
        }}
        {script}"#
    ))
}

#[test]
fn unsafe_mount_grants_no_lock_of_any_kind() {
    let script = format!(
        "{SHARE}; try run -q job touch ran; try run --shared job touch ran; try run --permits 2 job touch ran
        try run --tick first job touch ran; try elect leader touch ran; try doctor; [ ! -e ran ]"
    );
    for mount in UNSAFE_ON_ONE_MACHINE.into_iter().chain(UNSAFE_BETWEEN_MACHINES) {
        let Some(text) = on_mount(mount, &script) else { return };
        assert_eq!(text, "78* ".repeat(6), "{mount}");
    }
}

#[test]
fn waiver_accepts_an_unsafe_mount_and_only_doctor_still_warns() {
    let script = format!(
        "{SHARE}; try run job true; grep -c allow=mount output
        try --backend $PILOTMAN_BACKEND?allow=mount run job true
        export PILOTMAN_ALLOW=mount; try elect leader true; try doctor"
    );
    let Some(text) = on_mount("cifs rw", &script) else { return };
    assert_eq!(text, "78* 1\n0 0 0* ");
}

#[test]
fn check_of_a_crontab_shows_the_refusal() {
    let script = format!(
        "{SHARE}; printf 'CRON_TZ=UTC\\n# pilotman: job\\n@yearly true\\n' >crontab
        try cron --check crontab; grep -c 'a start would fail' output
        export PILOTMAN_ALLOW=mount; try cron --check crontab"
    );
    let Some(text) = on_mount("cifs rw", &script) else { return };
    assert_eq!(text, "0* 1\n0 ");
}

#[test]
fn operator_can_look_at_an_unsafe_mount_and_release_its_locks() {
    let script = format!("{SHARE}; try status job; try list; try jobs; try release --force --yes job");
    let Some(local) = on_mount("ext4 rw", &script) else { return };
    assert!(!local.contains("64") && !local.contains("78"), "{local}");
    assert_eq!(on_mount("cifs rw", &script).unwrap(), local);
}

#[test]
fn lock_file_is_judged_by_its_own_mount() {
    let script = "export PILOTMAN_BACKEND=file:///var/tmp/local; try run job true
        try run --physical /var/tmp/share/job true
        try --backend $PILOTMAN_BACKEND?fallback=/var/tmp/share run job true
        try --backend $PILOTMAN_BACKEND?fallback=/var/tmp/share doctor
        try --backend $PILOTMAN_BACKEND?fallback=/var/tmp/share/missing run job true";
    let Some(text) = on_mount("fuse.sshfs rw", script) else { return };
    assert_eq!(text, "0 78* 78* 78* 0 ");
}

#[test]
fn default_directory_needs_locks_that_work_only_on_its_machine() {
    let script = "try run job true; try --backend file:///root/.local/state/pilotman/locks elect leader true";
    for mount in UNSAFE_BETWEEN_MACHINES {
        let Some(text) = on_mount(mount, script) else { return };
        assert_eq!(text, "0 0 ", "{mount}");
    }
}

#[test]
fn default_directory_is_refused_if_its_locks_fail_on_one_machine() {
    let Some(text) = on_mount("cifs rw", "try run job true") else { return };
    assert_eq!(text, "78* ");
}

#[test]
fn only_doctor_warns_of_a_mount_whose_locks_may_fail() {
    let script = format!("{SHARE}; try run job true; try elect leader true; try doctor");
    for mount in ["9p rw", "virtiofs rw", "fuse rw", "fuse.rclone rw", "gpfs rw", "beegfs rw"] {
        let Some(text) = on_mount(mount, &script) else { return };
        assert_eq!(text, "0 0 0* ", "{mount}");
    }
}

#[test]
fn nothing_mentions_a_healthy_mount() {
    let script = format!("{SHARE}; try run job true; try elect leader true; try doctor");
    for mount in [
        "ext4 rw",
        "nfs4 rw,vers=4.2,local_lock=none",
        "nfs rw,local_lock=posix",
        "overlay rw",
        "fuse.fuse-overlayfs rw",
        "lustre rw,flock",
        "gfs2 rw",
        "ocfs2 rw",
        "newfs rw",
    ] {
        let Some(text) = on_mount(mount, &script) else { return };
        assert_eq!(text, "0 0 0 ", "{mount}");
    }
}
