//! Checks the fake database against the documented `DBMS_LOCK` mode compatibility table.

use crate::fake::{Locks, OWNERSHIP_ERROR, SUCCESS, TIMEOUT, compatible};

/// Rows are held modes and columns are requested modes, as in Oracle's documentation.
const TABLE: &str = "
    held   NL       SS       SX       S        SSX      X
    NL     Success  Success  Success  Success  Success  Success
    SS     Success  Success  Success  Success  Success  Fail
    SX     Success  Success  Success  Fail     Fail     Fail
    S      Success  Success  Fail     Success  Fail     Fail
    SSX    Success  Success  Fail     Fail     Fail     Fail
    X      Success  Fail     Fail     Fail     Fail     Fail
";

/// The mode numbers that `DBMS_LOCK` defines.
const MODES: [(&str, i64); 6] = [("NL", 1), ("SS", 2), ("SX", 3), ("S", 4), ("SSX", 5), ("X", 6)];

fn mode(name: &str) -> i64 {
    MODES.iter().find(|(mode, _)| *mode == name).expect("a mode").1
}

/// Returns one tuple for each cell of [`TABLE`]: the held mode, the requested mode, and whether they are compatible.
fn table() -> Vec<(i64, i64, bool)> {
    let mut lines =
        TABLE.lines().map(|line| line.split_whitespace().collect::<Vec<_>>()).filter(|line| !line.is_empty());
    let header = lines.next().expect("a header");
    let row = |row: Vec<&'static str>| {
        let held = mode(row[0]);
        header[1..]
            .iter()
            .zip(&row[1..])
            .map(|(requested, is_compatible)| (held, mode(requested), *is_compatible == "Success"))
            .collect::<Vec<_>>()
    };
    lines.flat_map(row).collect()
}

#[test]
fn the_table_has_each_pair_once() {
    assert_eq!(table().len(), 36);
}

#[test]
fn modes_are_compatible_as_documented() {
    for (held, requested, is_compatible) in table() {
        assert_eq!(compatible(held, requested), is_compatible, "{held} is held, {requested} is requested");
    }
}

#[test]
fn requests_are_granted_and_rejected_as_documented() {
    for (held, requested, is_compatible) in table() {
        let locks = Locks::default();
        assert_eq!(locks.request(1, 7, held, 0), Ok(SUCCESS));
        let expected = if is_compatible { SUCCESS } else { TIMEOUT };
        assert_eq!(locks.request(2, 7, requested, 0), Ok(expected), "{held} is held, {requested} is requested");
        // Another lock is independent.
        assert_eq!(locks.request(2, 8, requested, 0), Ok(SUCCESS));
        // After the release, any mode is granted.
        assert_eq!(locks.release(1, 7), SUCCESS);
        assert_eq!(locks.release(2, 7), if is_compatible { SUCCESS } else { OWNERSHIP_ERROR });
        assert_eq!(locks.request(3, 7, requested, 0), Ok(SUCCESS));
    }
}

#[test]
fn conversions_are_granted_and_rejected_as_documented() {
    for (held, requested, is_compatible) in table() {
        let locks = Locks::default();
        assert_eq!(locks.request(1, 7, held, 0), Ok(SUCCESS));
        // Mode 1 (NL, the null mode) is compatible with every mode, and can be converted as the table allows.
        assert_eq!(locks.request(2, 7, 1, 0), Ok(SUCCESS));
        let expected = if is_compatible { SUCCESS } else { TIMEOUT };
        assert_eq!(locks.convert(2, 7, requested, 0), Ok(expected), "{held} is held, {requested} is requested");
    }
}

#[test]
fn unheld_release_or_conversion_and_repeated_request_are_ownership_errors() {
    let locks = Locks::default();
    assert_eq!(locks.release(1, 7), OWNERSHIP_ERROR, "the session doesn't have it");
    assert_eq!(locks.convert(1, 7, 6, 0), Ok(OWNERSHIP_ERROR), "the session doesn't have it");
    assert_eq!(locks.request(1, 7, 6, 0), Ok(SUCCESS));
    assert_eq!(locks.request(1, 7, 6, 0), Ok(OWNERSHIP_ERROR), "the session already has it");
    assert_eq!(locks.request(1, 7, 1, 0), Ok(OWNERSHIP_ERROR), "the session already has it, in another mode");
}
