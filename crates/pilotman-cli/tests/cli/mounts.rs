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

#[test]
fn elect_and_doctor_warn_of_the_default_backend_in_a_container() {
    let in_container = |more: &str| run_in_namespace(&format!("export container=test {more}\n{WHO_WARNS}"));
    let Some(text) = in_container("TEXT='inside this container'") else { return };
    assert_eq!(text, "doctor:1 elect:1 ");
    assert_eq!(in_container("TEXT='each container leads.*volume.*file://.* to keep the default'").unwrap(), "elect:1 ");
    assert_eq!(in_container("TEXT=container PILOTMAN_BACKEND=file:///var/tmp/volume").unwrap(), "");
}
