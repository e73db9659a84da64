//! Tests that physical names match those of the .NET library, and that they can select other programs' locks.

use std::sync::Arc;

use pilotman_core::Primitive;
use pilotman_oracle::driver::{Call, Driver};

use crate::common::{TEST_TIMEOUT, locks, locks_with, options};
use crate::fake::{Database, FakeDriver};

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
    let locks = locks_with(&database, options().prefix("shop.")).with_physical_names();
    let driver: Arc<dyn Driver> = Arc::new(FakeDriver::new(database.port));
    let call = "DECLARE handle VARCHAR2(128); BEGIN \
                SYS.DBMS_LOCK.ALLOCATE_UNIQUE(lockname => :name, lockhandle => handle); :handle := handle; \
                :answer := SYS.DBMS_LOCK.REQUEST(lockhandle => handle, lockmode => :lockmode, timeout => :timeout, \
                release_on_commit => FALSE); END;";
    let call = Call::new(call).text("name", "Nightly").out_text("handle").out_number("answer");
    let mut other = driver.connect(TEST_TIMEOUT).unwrap();
    other.run(&call.number("lockmode", 6).number("timeout", 0), TEST_TIMEOUT).unwrap();
    assert!(locks.mutex("Nightly").try_acquire().await.unwrap().is_none());
    assert_eq!(locks.inspect("Nightly", Primitive::Mutex).await.unwrap().holders.len(), 1);
    other.close();
    locks.mutex("Nightly").acquire().await.unwrap().release().await.unwrap();
}
