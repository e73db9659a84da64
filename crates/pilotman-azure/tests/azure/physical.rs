//! Tests that physical names match the .NET library's, and can address other programs' blobs.

use pilotman_azure::azure_core::http::RequestContent;
use pilotman_core::Primitive;

use crate::common::{azurite, key_options, locks_with, new_container};

/// `dotnet-names.jsonl` lists the blob names that the .NET library gives to 511 locks. Each line is
/// `[lock name, blob name in Azure, blob name in the emulator]`. A trailing value is omitted if it equals the one
/// before it.
#[test]
fn names_match_the_dotnet_library() {
    for (column, endpoint) in
        [(1, "https://contoso.blob.core.windows.net"), (2, "http://127.0.0.1:10000/devstoreaccount1")]
    {
        let locks = locks_with(key_options(endpoint, "locks"));
        for line in include_str!("../dotnet-names.jsonl").lines() {
            let row: Vec<String> = serde_json::from_str(line).unwrap();
            let expected = row.get(column).or(row.last()).unwrap();
            let actual = locks.physical_name(&row[0], Primitive::Mutex).unwrap();
            // Azure treats backslashes as slashes and rejects some characters. The .NET SDK omits leading slashes.
            let sent = expected.replace('\\', "/");
            let is_refused = |c: char| matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fffe}' | '\u{ffff}') || c.is_control();
            if !expected.contains(is_refused) {
                assert_eq!(actual, sent.trim_start_matches('/'), "{:?}", row[0]);
            }
        }
    }
}

#[tokio::test]
async fn lock_of_another_program_is_named_by_its_blob() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "physical").await;
    let blob = container.blob_client("their/Lock");
    blob.upload(RequestContent::from(Vec::new()), None).await.unwrap();
    blob.acquire_lease(-1, None).await.unwrap();
    let locks = locks_with(key_options(&endpoint, &name).prefix("shop/").unwrap()).with_physical_names();
    assert!(locks.mutex("their/Lock").try_acquire().await.unwrap().is_none());
    assert_eq!(locks.inspect("their/Lock", Primitive::Mutex).await.unwrap().holders.len(), 1);
    blob.break_lease(Some(Default::default())).await.unwrap();
    locks.mutex("their/Lock").acquire().await.unwrap().release().await.unwrap();
}
