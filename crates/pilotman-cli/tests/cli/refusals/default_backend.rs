//! Tests where the default backend is refused: if a backend was meant, and if its files are private.

use crate::home::run_in_namespace;

/// Makes a root of its own, whose home and `/var/tmp` are no mounts, and which has no mark of a container.
pub(crate) const NEW_ROOT: &str = r#"
    mkdir new; mount -t tmpfs root new
    for directory in bin sbin lib lib64 usr etc dev proc; do
        if [ -d /$directory ]; then mkdir new/$directory; mount --rbind /$directory new/$directory; fi
    done
    mkdir -p new/root new/run new/var/tmp new/app
    touch new/pilotman; mount --bind "$PILOTMAN" new/pilotman
    export PILOTMAN=/pilotman"#;

/// `refused` prints the kinds of calls that exit with 78. `keep` follows the advice of the last refusal.
const FUNCTIONS: &str = r#"
    cd /app
    printf 'CRON_TZ=UTC\n# pilotman: cron\n* * * * * * * touch ran\n' >crontab
    try() {
        kind=$1 status=0
        shift
        "$@" >output 2>&1 || status=$?
        case $status in
            0) ;;
            78) printf '%s ' "$kind"; cp output refusal ;;
            *) cat output >&2; exit 1 ;;
        esac
    }
    cron() {
        rm -f ran
        $PILOTMAN cron crontab &
        while [ ! -e ran ] && kill -0 $!; do sleep 0.02; done
        kill $! || true
        wait $!
    }
    refused() {
        try doctor env COLUMNS=300 $PILOTMAN doctor
        try check $PILOTMAN cron --check crontab
        if grep -q 'a start would fail here' output; then printf '(check) '; fi
        try status $PILOTMAN status x
        try list $PILOTMAN list
        try release $PILOTMAN release --force --yes x
        try run $PILOTMAN run -q x true
        try wait $PILOTMAN wait x
        try tick $PILOTMAN run -q --tick 1 x true
        try schedule $PILOTMAN run -q --schedule '@daily UTC' x true
        try interval $PILOTMAN run -q --force --at-least 1h x true
        try elect $PILOTMAN elect -q x true
        try cron cron
        echo
    }
    keep() {
        PILOTMAN_BACKEND=$(sed -n "s/.*PILOTMAN_BACKEND='\(.*\)'.*/\1/p" refusal)
        export PILOTMAN_BACKEND
    }"#;

const NOTHING: &str = "\n";
const JOBS: &str = "doctor (check) tick schedule interval elect cron \n";
const ALL_LOCKS: &str = "doctor (check) run wait tick schedule interval elect cron \n";

const POD: &str = "export KUBERNETES_SERVICE_HOST=127.0.0.1";
const HIDDEN_HOME: &str = "mount -t tmpfs -o ro none /root";
const PRIVATE_TMP: &str = "mkdir /systemd-private-1; mount --bind /systemd-private-1 /var/tmp";

#[track_caller]
fn assert_prints(script: &str, expected: &[&str]) {
    let script =
        format!("{NEW_ROOT}\ncat >new/script <<'END'\n{FUNCTIONS}\n{script}\nEND\nunshare --root=new sh -eu /script");
    if let Some(text) = run_in_namespace(&script) {
        assert_eq!(text, expected.concat());
    }
}

#[test]
fn machine_keeps_its_default_backend() {
    assert_prints("refused; export container=lxc; refused; container=backups; refused", &[NOTHING; 3]);
}

#[test]
fn container_refuses_jobs_and_elections_but_no_plain_run() {
    let script = "touch /.dockerenv; refused; rm /.dockerenv
        touch /run/.containerenv; refused; rm /run/.containerenv
        export container=podman; refused; keep; refused";
    assert_prints(script, &[JOBS, JOBS, JOBS, NOTHING]);
}

#[test]
fn printed_url_has_the_locks_of_the_default_backend() {
    let script = "touch /.dockerenv; try tick $PILOTMAN run --tick 1 x true; keep; url=$PILOTMAN_BACKEND
        unset PILOTMAN_BACKEND
        $PILOTMAN run x env -u PILOTMAN_HELD $PILOTMAN --backend $url run -nq x true || echo $?";
    assert_prints(script, &["tick 75\n"]);
}

#[test]
fn pod_refuses_every_lock() {
    assert_prints(&format!("{POD}; refused; keep; refused"), &[ALL_LOCKS, NOTHING]);
}

#[test]
fn pod_refuses_a_home_on_an_empty_dir() {
    let script =
        format!("{POD}; mkdir -p /kubernetes.io~empty-dir/home; mount --bind /kubernetes.io~empty-dir/home /root");
    assert_prints(&format!("{script}; refused"), &[ALL_LOCKS]);
}

#[test]
fn pod_may_choose_a_directory() {
    assert_prints(&format!("{POD} PILOTMAN_BACKEND=file:///app/locks; refused"), &[NOTHING]);
}

#[test]
fn default_directory_on_a_volume_is_spared() {
    for point in ["/root", "/root/.local/state/pilotman/locks"] {
        let volume = format!("mkdir -p /volume {point}; mount --bind /volume {point}");
        assert_prints(&format!("{volume}; touch /.dockerenv; refused; {POD}; refused"), &[NOTHING; 2]);
    }
}

#[test]
fn service_without_home_and_shared_tmp_refuses_every_lock() {
    assert_prints(&format!("{HIDDEN_HOME}; {PRIVATE_TMP}; refused; keep; refused"), &[ALL_LOCKS, NOTHING]);
}

#[test]
fn service_that_sees_one_shared_directory_is_spared() {
    for setup in [HIDDEN_HOME, PRIVATE_TMP, "mount -t tmpfs -o ro none /var/tmp"] {
        assert_prints(&format!("{setup}; refused"), &[NOTHING]);
    }
}

#[test]
fn check_creates_no_directory() {
    assert_prints("touch /.dockerenv; try check $PILOTMAN cron --check crontab; find /root /var/tmp -mindepth 1", &[]);
}

#[test]
fn empty_variable_refuses_every_lock() {
    let script = r#"export PILOTMAN_BACKEND=; refused
        $PILOTMAN status x 2>&1 | grep -c 'warning: PILOTMAN_BACKEND is empty'
        try argument $PILOTMAN --backend file:///app/locks run x true
        PILOTMAN_BACKEND='""'; refused; keep; refused"#;
    assert_prints(script, &[ALL_LOCKS, "1\n", ALL_LOCKS, NOTHING]);
}

#[test]
fn empty_variable_in_a_crontab_fails_its_check() {
    let script = "export PILOTMAN_BACKEND=file:///app/locks; sed -i 1iPILOTMAN_BACKEND= crontab; refused";
    assert_prints(script, &["check cron \n"]);
}

#[test]
fn nested_call_under_the_option_is_refused() {
    let script = r#"url=file:///app/locks inner="$PILOTMAN run -q inner true"
        try option $PILOTMAN --backend $url run outer $inner
        try both env PILOTMAN_BACKEND=file:///app/other $PILOTMAN --backend $url run outer $inner
        $PILOTMAN --backend $url run outer env | grep -c $url || true"#;
    assert_prints(script, &["option both 0\n"]);
}

#[test]
fn nested_call_with_a_backend_of_its_own_or_none_above_it_is_spared() {
    let script = r#"url=file:///app/locks inner="$PILOTMAN run -q inner true"
        try default $PILOTMAN run outer $inner
        try variable env PILOTMAN_BACKEND=$url $PILOTMAN run outer $inner
        try unset env PILOTMAN_BACKEND=$url $PILOTMAN run outer env -u PILOTMAN_BACKEND $inner
        try own-variable $PILOTMAN --backend $url run outer env PILOTMAN_BACKEND=$url $inner
        try own-option $PILOTMAN --backend $url run outer $PILOTMAN --backend $url run inner true"#;
    assert_prints(script, &[]);
}
