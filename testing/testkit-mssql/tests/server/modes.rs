//! Tests which lock modes are compatible, how an owner's modes combine, and how its repeated requests are counted. The
//! tables of expected results are copied from Microsoft's documentation, not computed.

use pilotman_testkit_mssql::Mode::{
    self, Exclusive, IntentExclusive, IntentShared, Shared, SharedIntentExclusive, Update, UpdateIntentExclusive,
};
use pilotman_testkit_mssql::locks::{Key, NotHeld, Owner, RequestOutcome, Table};

const MODES: [Mode; 7] =
    [IntentShared, Shared, Update, IntentExclusive, SharedIntentExclusive, UpdateIntentExclusive, Exclusive];

/// Each row is a held mode, and each column is the mode that another owner requests.
#[rustfmt::skip]
const COMPATIBLE: [[bool; 7]; 7] = [
    //                         IS     S      U      IX     SIX    UIX    X
    /* IntentShared */         [true,  true,  true,  true,  true,  true,  false],
    /* Shared */               [true,  true,  true,  false, false, false, false],
    /* Update */               [true,  true,  false, false, false, false, false],
    /* IntentExclusive */      [true,  false, false, true,  false, false, false],
    /* SharedIntentExclusive */[true,  false, false, false, false, false, false],
    /* UpdateIntentExclusive */[true,  false, false, false, false, false, false],
    /* Exclusive */            [false, false, false, false, false, false, false],
];

/// Each row is the mode that an owner holds, and each column is the mode that it requests. The cell is the mode that
/// results.
#[rustfmt::skip]
const UNIONS: [[Mode; 5]; 5] = [
    //                   IS               S                      U                      IX                     X
    /* IntentShared */   [IntentShared,    Shared,                Update,                IntentExclusive,       Exclusive],
    /* Shared */         [Shared,          Shared,                Update,                SharedIntentExclusive, Exclusive],
    /* Update */         [Update,          Update,                Update,                UpdateIntentExclusive, Exclusive],
    /* IntentExclusive */[IntentExclusive, SharedIntentExclusive, UpdateIntentExclusive, IntentExclusive,       Exclusive],
    /* Exclusive */      [Exclusive,       Exclusive,             Exclusive,             Exclusive,             Exclusive],
];

const REQUESTABLE: [Mode; 5] = [IntentShared, Shared, Update, IntentExclusive, Exclusive];

fn key() -> Key {
    Key::new("locks", "public", "x")
}

#[test]
fn mode_compatibility_matches_the_documentation() {
    for (held, row) in MODES.into_iter().zip(COMPATIBLE) {
        for (asked, expected) in MODES.into_iter().zip(row) {
            assert_eq!(held.is_compatible_with(asked), expected, "{held} and {asked}");
        }
    }
}

#[test]
fn lock_table_grants_only_compatible_modes() {
    for (held, row) in MODES.into_iter().zip(COMPATIBLE) {
        for (asked, expected) in MODES.into_iter().zip(row) {
            let mut table = Table::default();
            let (first, second) = (Owner::session(51), Owner::session(52));
            assert_eq!(table.ask(first, &key(), held, false), RequestOutcome::Granted);
            assert_eq!(table.would_grant(second, &key(), asked), expected);
            let outcome = table.ask(second, &key(), asked, false);
            assert_eq!(
                outcome == RequestOutcome::Granted,
                expected,
                "{held} is held, {asked} is asked for: {outcome:?}"
            );
            assert_eq!(table.mode(second, &key()).is_some(), expected);
        }
    }
}

#[test]
fn owner_holds_the_union_of_its_requested_modes() {
    for (held, row) in REQUESTABLE.into_iter().zip(UNIONS) {
        for (asked, expected) in REQUESTABLE.into_iter().zip(row) {
            let mut table = Table::default();
            let owner = Owner::session(51);
            table.ask(owner, &key(), held, false);
            assert_eq!(table.ask(owner, &key(), asked, false), RequestOutcome::Granted);
            assert_eq!(table.mode(owner, &key()), Some(expected), "{held}, then {asked}");
            // The stronger mode stays until the last release, whatever was asked for last.
            assert_eq!(table.count(owner, &key()), 2);
            table.release(owner, &key()).unwrap();
            assert_eq!(table.mode(owner, &key()), Some(expected));
            table.release(owner, &key()).unwrap();
            assert_eq!(table.mode(owner, &key()), None);
            assert_eq!(table.release(owner, &key()), Err(NotHeld));
        }
    }
}

#[test]
fn names_are_compared_exactly_and_truncated_to_255_characters() {
    assert_ne!(Key::new("locks", "public", "r8"), Key::new("locks", "public", "R8"));
    assert_ne!(Key::new("locks", "public", "x"), Key::new("locks", "public", "x "));
    assert_ne!(Key::new("locks", "public", "x"), Key::new("locks", "dbo", "x"));
    assert_ne!(Key::new("locks", "public", "x"), Key::new("other", "public", "x"));
    let long = "a".repeat(255);
    assert_eq!(Key::new("locks", "public", &format!("{long}b")), Key::new("locks", "public", &long));
    assert_ne!(Key::new("locks", "public", &long[..254]), Key::new("locks", "public", &long));
    // The emoji needs two UTF-16 units and only one is left, so it is dropped.
    assert_eq!(Key::new("locks", "public", &format!("{}😀", &long[..254])).resource.len(), 254);
}

#[test]
fn mode_names_ignore_case() {
    for mode in REQUESTABLE {
        assert_eq!(Mode::requested(&mode.name().to_uppercase()), Some(mode));
    }
    for other in ["SharedIntentExclusive", "UpdateIntentExclusive", "X", "", "NoLock", "Shared,Exclusive"] {
        assert_eq!(Mode::requested(other), None, "{other}");
    }
}
