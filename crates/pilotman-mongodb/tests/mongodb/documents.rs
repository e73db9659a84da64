//! Tests what is stored, and what other programs have stored.

use std::time::Duration;

use mongodb::Collection;
use mongodb::bson::oid::ObjectId;
use mongodb::bson::{DateTime, Document, doc};
use pilotman_core::{ErrorKind, Locks};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::unique;

use crate::common::*;

async fn new_collection() -> Option<(Locks, Collection<Document>)> {
    let (url, name) = (shared_or_skip("mongodb")?.url().to_owned(), unique());
    Some((open(&format!("{url}&collection={name}")), collection(&client(&url).await, &name)))
}

#[tokio::test]
async fn stored_document_is_stable() {
    let Some((locks, collection)) = new_collection().await else { return };
    let _guards = (locks.mutex("$a.b").acquire().await.unwrap(), locks.rw_lock("c").read().await.unwrap());
    let all = all_documents(&collection).await;
    assert_eq!(Vec::from_iter(all.iter().map(|document| document.get_str("_id").unwrap())), ["mutex:$a.b", "rw:c"]);
    assert_eq!(all[0].len(), 4, "{all:?}");
    assert!(all[0].get_object_id("version").is_ok() && all[0].get_datetime("written").is_ok(), "{all:?}");
    assert!(all[0].get_str("body").unwrap().starts_with(r#"{"pilotman":1,"#), "{all:?}");
}

#[tokio::test]
async fn foreign_document_is_left_alone() {
    let like_ours = |body: &str| doc! { "version": ObjectId::new(), "body": body, "written": DateTime::now() };
    let of_dotnet = doc! { "lockId": "0123", "expiresAt": DateTime::now(), "fencingToken": 7_i64 };
    for mut foreign in [doc! {}, of_dotnet, like_ours(""), like_ours("Dear customer")] {
        let Some((locks, collection)) = new_collection().await else { return };
        foreign.insert("_id", "mutex:a");
        collection.insert_many([foreign, doc! { "_id": 7 }]).await.unwrap();
        let before = all_documents(&collection).await;
        let (error, text) = refusal(&locks).await;
        assert!(error.kind() == ErrorKind::Misconfigured && text.contains("is not a lock"), "{text}");
        assert!(locks.list().await.unwrap().is_empty() && locks.prune(Duration::ZERO).await.unwrap().is_empty());
        assert_eq!(all_documents(&collection).await, before);
    }
}

#[tokio::test]
async fn document_that_replaces_a_known_lock_is_left_alone() {
    let Some((locks, collection)) = new_collection().await else { return };
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    // The next attempt begins with a write, not with a read.
    collection.replace_one(doc! { "_id": "mutex:a" }, doc! { "total": 42 }).await.unwrap();
    assert!(refusal(&locks).await.1.contains("is not a lock"));
    assert_eq!(all_documents(&collection).await, [doc! { "_id": "mutex:a", "total": 42 }]);
}

#[tokio::test]
async fn listing_goes_on_after_a_page_of_foreign_documents() {
    let Some((locks, collection)) = new_collection().await else { return };
    collection.insert_many((0..1100).map(|number| doc! { "_id": format!("invoice:{number}") })).await.unwrap();
    let _guard = locks.mutex("a").acquire().await.unwrap();
    let names = Vec::from_iter(locks.list().await.unwrap().into_iter().flat_map(|lock| lock.name));
    assert_eq!(names, ["a"]);
}

#[tokio::test]
async fn doctor_reports_a_replica_set_of_one_and_leaves_nothing() {
    let Some((locks, collection)) = new_collection().await else { return };
    assert_eq!(diagnosis(&locks).await, ["note replication", "fine conditions"]);
    assert_eq!(all_documents(&collection).await, []);
}

#[tokio::test]
async fn unique_index_of_another_program_is_named() {
    let Some((locks, collection)) = new_collection().await else { return };
    let index = doc! { "key": { "email": 1 }, "name": "by_email", "unique": true };
    let create = doc! { "createIndexes": collection.name(), "indexes": [index] };
    collection.client().database(&collection.namespace().db).run_command(create).await.unwrap();
    // Only one document may lack the field.
    collection.insert_one(doc! {}).await.unwrap();
    let (error, text) = refusal(&locks).await;
    assert!(error.kind() == ErrorKind::Misconfigured && text.contains("unique index by_email"), "{text}");
}

#[tokio::test]
async fn host_after_the_database_is_refused_and_an_escaped_comma_keeps_the_locks() {
    let Some(server) = shared_or_skip("mongodb") else { return };
    let url = format!("mongodb://127.0.0.1:{}/shop,db2:27017", server.ports()[0]);
    assert!(MongoDb::from_url(&url).unwrap_err().to_string().contains("write each comma in it as %2C"));
    let locks = open(&url.replace(',', "%2C"));
    let _guard = locks.mutex("a").acquire().await.unwrap();
    let stored = client(server.url()).await.database("shop,db2:27017").collection("pilotman_locks");
    assert_eq!(all_documents(&stored).await.len(), 1);
}
