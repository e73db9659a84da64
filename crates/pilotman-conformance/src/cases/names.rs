//! Tests how lock names map to locks, including long and unusual names.

use pilotman_core::ErrorKind;

use super::{exclusive, test_case};
use crate::api::{Hold, Kind, truncated};
use crate::case::{Case, Exclusive};
use crate::context::Ctx;

pub(super) const CASES: &[Case] = &[
    exclusive("names", "case_matters", &[], case_matters),
    exclusive("names", "ten_thousand_characters", &[], ten_thousand_characters),
    exclusive("names", "odd_names_are_different_locks", &[], odd_names_are_different_locks),
    test_case("names", "a_prefix_is_another_name", &["mutex"], a_prefix_is_another_name),
    test_case("names", "kinds_under_one_name", &["mutex"], kinds_under_one_name),
    test_case("names", "physical_names_are_stable", &["mutex"], physical_names_are_stable),
    test_case("names", "physical_name_is_same_lock", &["mutex", "physical_names"], physical_name_is_same_lock),
];

/// Checks that all these names can be held at once, and that a second client is then blocked on each of them.
fn assert_distinct_locks(ctx: &Ctx, primitive: Exclusive, names: &[String]) {
    let one = ctx.client();
    let other = ctx.client();
    let hold = |name: &String| {
        primitive.prepare_name(ctx, name);
        primitive
            .lock(&one, name)
            .try_once()
            .unwrap_or_else(|| panic!("{:?} collides with another name", truncated(name)))
    };
    let holds: Vec<Hold> = names.iter().map(hold).collect();
    for name in names {
        primitive.lock(&other, name).assert_contended();
    }
    holds.into_iter().for_each(Hold::release);
}

/// Names that differ only in letter case are different locks.
fn case_matters(ctx: &Ctx, primitive: Exclusive) {
    let base = ctx.name();
    let long = "x".repeat(990);
    for (lower, upper) in
        [("a".to_owned(), "A".to_owned()), (format!("{long}a"), format!("{long}A")), ("é".into(), "É".into())]
    {
        let names = [format!("{base}{lower}"), format!("{base}{upper}")];
        assert_distinct_locks(ctx, primitive, &names);
    }
}

fn ten_thousand_characters(ctx: &Ctx, primitive: Exclusive) {
    let base = ctx.name();
    let names = [
        format!("{base}{}1", "n".repeat(10_000)),
        format!("{base}{}2", "n".repeat(10_000)),
        format!("{base}{}1", "ü".repeat(10_000)),
        format!("{base}{}", "\\".repeat(1_000)),
        format!("{base}{}", "🚂".repeat(5_000)),
    ];
    assert_distinct_locks(ctx, primitive, &names);
}

fn odd_names_are_different_locks(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.long_lease_client();
    let other = ctx.client();
    let base = ctx.name();
    const UNUSUAL_PARTS: &[&str] = &[
        "",
        " ",
        ".",
        "..",
        "/",
        "//",
        "/.",
        "/..",
        "\\",
        "\\\\",
        "a/b",
        "a\\b",
        "a:b",
        "%2F",
        "%",
        "%%",
        "*",
        "?",
        "<",
        ">",
        "|",
        "\"",
        "'",
        "`",
        "$HOME",
        "~",
        "#",
        "&",
        "=",
        "+",
        "{tag}",
        "}{",
        "[0]",
        "\t",
        "\n",
        "\r\n",
        "\u{1}",
        "\u{7f}",
        "CON",
        "nul",
        ".lock",
        ".tmp",
        "é",
        "e\u{301}",
        "ß",
        "ss",
        "İ",
        "i",
        "ı",
        "I",
        "日本",
        "\u{202e}abc",
        "\u{200b}",
        "\u{feff}",
        "🚂",
        "\u{10ffff}",
        ";",
        ",",
        "a b",
        "a  b",
        " a",
        "a ",
        "a.",
        "a..",
        "zookeeper",
        "-",
        "--",
        "_",
        "@",
        "!",
        "^",
        "😀\u{200d}",
    ];
    let names: Vec<_> = UNUSUAL_PARTS
        .iter()
        .map(|part| format!("{base}{part}"))
        .chain(UNUSUAL_PARTS[1..].iter().map(|part| format!("{part}{base}")))
        .collect();
    let holds: Vec<_> = names
        .iter()
        .map(|name| {
            primitive.prepare_name(ctx, name);
            let hold = primitive.lock(&one, name).get(crate::api::Wait::Try);
            hold.unwrap_or_else(|error| panic!("{name:?}: {error}")).unwrap_or_else(|| panic!("{name:?} collides"))
        })
        .collect();
    for name in &names {
        assert!(primitive.lock(&other, name).try_once().is_none(), "{name:?} should be held");
    }
    holds.into_iter().for_each(Hold::release);
}

/// Two names are different locks even if one is a prefix of the other.
fn a_prefix_is_another_name(ctx: &Ctx) {
    let client = ctx.client();
    let base = ctx.name();
    let names: Vec<_> = (0..40).map(|length| format!("{base}{}", "-".repeat(length))).collect();
    let holds: Vec<_> = names
        .iter()
        .map(|name| {
            ctx.track(Kind::Mutex, name);
            client.mutex(name).try_once().unwrap_or_else(|| panic!("{name:?} collides"))
        })
        .collect();
    // Suffixes that a backend might use for its own purposes.
    let suffixes =
        [".lock", ".token", ".gate", ".w", ".r", ":token", ":queue", "-too", ".0", ".1", "writer", "permit", "mutex"];
    for suffix in suffixes {
        let name = format!("{base}{suffix}");
        ctx.track(Kind::Mutex, &name);
        client.mutex(&name).try_once().unwrap_or_else(|| panic!("{name:?} collides")).release();
    }
    holds.into_iter().for_each(Hold::release);
}

/// A mutex, a reader-writer lock and a semaphore with the same name don't block each other.
fn kinds_under_one_name(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let mut kinds = vec![Kind::Mutex];
    if ctx.capabilities.rw_lock {
        kinds.push(Kind::Writer);
    }
    if ctx.capabilities.semaphore {
        kinds.push(Kind::Permit(1));
    }
    // Each kind is free while the others are held, or the backend returns a clear error.
    let mut held: Vec<Hold> = Vec::new();
    for kind in &kinds {
        ctx.track(kind.clone(), &name);
        match one.lock(kind.clone(), &name).get(crate::api::Wait::Try) {
            Ok(Some(hold)) => held.push(hold),
            Ok(None) => panic!("another kind of lock with the same name blocks {kind:?}"),
            Err(error) => assert!(!held.is_empty() && error.has_no_effect(), "{kind:?}: {error}"),
        }
    }
    other.mutex(&name).assert_contended();
    held.into_iter().for_each(Hold::release);
}

fn physical_names_are_stable(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let physical =
        |client: &crate::api::Client, name: &str| client.locks.physical_name(name, Kind::Mutex.primitive()).unwrap();
    assert_eq!(physical(&one, &name), physical(&other, &name));
    assert_ne!(physical(&one, &name), physical(&one, &format!("{name}x")));
    let error = one.locks.physical_name("", Kind::Mutex.primitive()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName);
    one.check().expect("the backend should work");
}

/// A lock's name and its physical name refer to the same lock.
fn physical_name_is_same_lock(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let physical_client = other.with_physical_names();
    for kind in [Kind::Mutex, Kind::Writer, Kind::Permit(1)] {
        if !ctx.capabilities.supports(kind.primitive()) {
            continue;
        }
        let name = ctx.name();
        ctx.track(kind.clone(), &name);
        let physical_name = one.locks.physical_name(&name, kind.primitive()).unwrap();
        match physical_client.locks.physical_name(&physical_name, kind.primitive()) {
            Ok(again) => assert_eq!(again, physical_name),
            // On some backends, a physical name alone doesn't identify a semaphore.
            Err(error) if error.kind() == ErrorKind::Unsupported && kind != Kind::Mutex => continue,
            Err(error) => panic!("{kind:?} {physical_name}: {error}"),
        }
        let hold = one.lock(kind.clone(), &name).take();
        physical_client.lock(kind.clone(), &physical_name).assert_contended();
        hold.release();
        let hold = physical_client.lock(kind.clone(), &physical_name).take();
        one.lock(kind, &name).assert_contended();
        hold.release();
    }
}
