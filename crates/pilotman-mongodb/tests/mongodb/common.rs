//! Opens locks, and looks at their documents as another program would.

use mongodb::bson::{Document, doc};
use mongodb::{Client, Collection};
use pilotman_core::{Error, Locks};
use pilotman_mongodb::MongoDb;
use pilotman_testkit::servers::mongodb::DATABASE;

pub(crate) fn open(url: &str) -> Locks {
    open_with(MongoDb::from_url(url).unwrap())
}

pub(crate) fn open_with(options: MongoDb) -> Locks {
    pilotman_testkit::locks!(options.into_backend().unwrap())
}

pub(crate) async fn client(url: &str) -> Client {
    Client::with_uri_str(url).await.unwrap()
}

pub(crate) fn collection(client: &Client, name: &str) -> Collection<Document> {
    client.database(DATABASE).collection(name)
}

pub(crate) async fn all_documents(collection: &Collection<Document>) -> Vec<Document> {
    let (mut cursor, mut all) = (collection.find(doc! {}).await.unwrap(), Vec::new());
    while cursor.advance().await.unwrap() {
        all.push(cursor.deserialize_current().unwrap());
    }
    all
}

/// Returns the error of an attempt on the mutex `a`, and everything that a log could show of it.
pub(crate) async fn refusal(locks: &Locks) -> (Error, String) {
    let error = locks.mutex("a").try_acquire().await.unwrap_err();
    let text = format!("{error} {error:?}");
    (error, text)
}

/// Returns the severity and the code of each finding of `doctor`.
pub(crate) async fn diagnosis(locks: &Locks) -> Vec<String> {
    locks.diagnose().await.unwrap().iter().map(|finding| format!("{} {}", finding.severity, finding.about)).collect()
}
