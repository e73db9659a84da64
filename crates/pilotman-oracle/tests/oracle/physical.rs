//! Tests that physical names match those of the .NET library, and that they can select other programs' locks.

use pilotman_core::Primitive;

use crate::common::{Database, locks, locks_with};

/// `dotnet-names.jsonl` has the names that the .NET library gives to 511 locks, as rows of `[name, physical name]`.
/// If the two are equal, the row contains only the name.
#[test]
fn names_match_the_dotnet_library() {
    let database = Database::start();
    let locks = locks(&database);
    for line in include_str!("../dotnet-names.jsonl").lines() {
        let row: Vec<String> = serde_json::from_str(line).unwrap();
        // The server rejects names longer than 128 bytes, so such locks don't exist.
        if row.last().unwrap().len() <= 128 {
            assert_eq!(locks.physical_name(&row[0], Primitive::Mutex).unwrap(), *row.last().unwrap(), "{:?}", row[0]);
        }
    }
}

#[tokio::test]
async fn physical_name_selects_the_lock_of_another_program() {
    let database = Database::start();
    let locks = locks_with(database.options().prefix("shop.")).with_physical_names();
    let mut other = database.connect();
    let block = "DECLARE handle VARCHAR2(128); answer NUMBER; BEGIN DBMS_LOCK.ALLOCATE_UNIQUE('Nightly', handle); \
                 answer := DBMS_LOCK.REQUEST(handle); END;";
    other.execute(block, &[]).unwrap();
    assert!(locks.mutex("Nightly").try_acquire().await.unwrap().is_none());
    assert_eq!(locks.inspect("Nightly", Primitive::Mutex).await.unwrap().holders.len(), 1);
    other.close().unwrap();
    locks.mutex("Nightly").acquire().await.unwrap().release().await.unwrap();
}
