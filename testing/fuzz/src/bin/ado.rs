//! ADO.NET connection strings: a quoted value arrives unchanged, and no password shows.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::mssql::MsSql;
use pilotman_fuzz::{assert_hides_secret, may_name_other_file};

fuzz_target!(|text: &str| {
    let expected = format!("{:?}", MsSql::host("h").unwrap().database(text));
    for quote in ["'", "\""] {
        let quoted = text.replace(quote, &quote.repeat(2));
        let parsed = MsSql::ado(format!("Database = {quote}{quoted}{quote} ;Server=h")).unwrap();
        assert_eq!(format!("{parsed:?}"), expected);
    }
    if may_name_other_file(text) {
        return;
    }
    let _ = MsSql::ado(text);
    assert_hides_secret(|secret| MsSql::ado(format!("Password={secret};{text}")));
    // An open quote would make the password a part of another value.
    if !text.contains(['"', '\'']) {
        assert_hides_secret(|secret| MsSql::ado(format!("{text};Password={secret}")));
    }
    // The rest of a password that lacks its quotes.
    assert_hides_secret(|secret| MsSql::ado(format!("Server=h;Password=a;{secret}{text}")));
});
