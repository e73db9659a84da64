//! The servers that have blobs, objects or documents.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use pilotman::azure::azure_core::Bytes;
use pilotman::azure::azure_core::http::Url;
use pilotman::azure::azure_storage_blob::BlobContainerClient;
use pilotman::azure::azure_storage_blob::models::{
    BlobClientUploadOptions, BlobContainerClientListBlobsOptions, ListBlobsIncludeItem,
};
use pilotman::mongodb::mongodb::bson::{Bson, DateTime, Document, doc};
use pilotman::mongodb::mongodb::{Client, Database};
use pilotman_testkit::servers::kubernetes::Cluster;
use pilotman_testkit::servers::{azurite, minio, shared};
use pilotman_testkit::unique;
use serde_json::{Value, json};

use super::{Place, block_on, text};

/// A shared access signature of [`azurite::KEY`] for the whole account. The SDK can't sign with a key itself.
const SIGNATURE: &str = "sv=2019-12-12&ss=b&srt=sco&sp=rwdlac&se=2999-01-01T00:00:00Z\
    &sig=WfSX%2BZw3vLELR40Qh%2FPffN6vfpSXWHTfQ%2BgMOKbtyv4%3D";

pub(crate) struct Azure {
    container: String,
    is_store: bool,
}

impl Azure {
    pub(crate) fn leases() -> Self {
        Self { container: String::new(), is_store: false }
    }

    pub(crate) fn store() -> Self {
        Self { is_store: true, ..Self::leases() }
    }

    pub(crate) fn client(&self) -> BlobContainerClient {
        let server = shared("azurite").unwrap();
        let mut url =
            Url::parse(&format!("{}/{}", azurite::endpoint_of(server.url()).unwrap(), self.container)).unwrap();
        url.set_query(Some(SIGNATURE));
        BlobContainerClient::new(url, None, None).unwrap()
    }
}

impl Place for Azure {
    fn url(&self) -> String {
        let url = shared("azurite").unwrap().url().replacen(azurite::CONTAINER, &self.container, 1);
        url + if self.is_store { "&locking=etag" } else { "" }
    }

    fn dump(&self) -> Vec<Value> {
        block_on(async {
            let (container, mut entries) = (self.client(), Vec::new());
            let include = Some(vec![ListBlobsIncludeItem::Metadata]);
            let options = BlobContainerClientListBlobsOptions { include, ..Default::default() };
            let mut blobs = container.list_blobs(Some(options)).unwrap();
            while let Some(blob) = blobs.try_next().await.unwrap() {
                let name = blob.name.unwrap();
                let metadata = BTreeMap::from_iter(blob.metadata.and_then(|all| all.values).unwrap_or_default());
                let mut content = Bytes::new();
                if blob.properties.unwrap().content_length != Some(0) {
                    content = container.blob_client(&name).download(None).await.unwrap().body.collect().await.unwrap();
                }
                entries
                    .push(json!({ "name": name, "metadata": metadata, "content": str::from_utf8(&content).unwrap() }));
            }
            entries
        })
    }

    fn restore(&mut self, entries: &[Value]) {
        self.container = unique();
        block_on(async {
            let container = self.client();
            container.create(None).await.unwrap();
            for entry in entries {
                let metadata = serde_json::from_value(entry["metadata"].clone()).unwrap();
                let options = BlobClientUploadOptions { metadata, ..Default::default() };
                let content = Bytes::from(text(&entry["content"]).to_owned());
                container.blob_client(text(&entry["name"])).upload(content.into(), Some(options)).await.unwrap();
            }
        });
    }

    fn counter(&self, token: u64) -> Option<String> {
        Some(if self.is_store { token.to_string() } else { format!(r#""pilotman_token":"{token}""#) })
    }
}

#[derive(Default)]
pub(crate) struct S3 {
    prefix: String,
}

fn minio_port() -> u16 {
    minio::port_of(shared("minio").unwrap().url()).unwrap()
}

#[track_caller]
fn successful((status, body): (u16, String)) -> String {
    assert!((200..300).contains(&status), "{status}: {body}");
    body
}

impl S3 {
    fn request(&self, method: &str, key: &str, body: &str) -> String {
        // No other character of a key must be encoded for the signature.
        let path = format!("/{}/{}{}", minio::BUCKET, self.prefix, key.replace('=', "%3D"));
        successful(minio::request(minio_port(), method, &path, body).unwrap())
    }
}

impl Place for S3 {
    fn url(&self) -> String {
        minio::url(minio_port(), &self.prefix)
    }

    fn dump(&self) -> Vec<Value> {
        let query = format!("/{}?list-type=2&prefix={}", minio::BUCKET, self.prefix);
        let listing = successful(minio::request(minio_port(), "GET", &query, "").unwrap());
        let start_of_key = format!("<Key>{}", self.prefix);
        let keys = listing.split(&start_of_key).skip(1).map(|rest| rest.split_once("</Key>").unwrap().0);
        keys.map(|key| json!({ "key": key, "content": self.request("GET", key, "") })).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        self.prefix = unique();
        for entry in entries {
            self.request("PUT", text(&entry["key"]), text(&entry["content"]));
        }
    }
}

pub(crate) struct Kubernetes {
    cluster: Cluster,
    namespace: String,
}

impl Kubernetes {
    pub(crate) fn new() -> Self {
        Self { cluster: Cluster::of(&shared("kubernetes").unwrap()).unwrap(), namespace: String::new() }
    }

    fn request(&self, method: &str, body: &str) -> String {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{}/leases", self.namespace);
        successful(self.cluster.request(method, &path, body).unwrap())
    }
}

impl Place for Kubernetes {
    fn url(&self) -> String {
        self.cluster.url(&self.namespace)
    }

    fn dump(&self) -> Vec<Value> {
        let without_server_fields = |lease: &Value| {
            let mut metadata = lease["metadata"].as_object().unwrap().clone();
            metadata.retain(|field, _| ["name", "labels", "annotations"].contains(&field.as_str()));
            json!({ "metadata": metadata, "spec": lease["spec"] })
        };
        let list: Value = serde_json::from_str(&self.request("GET", "")).unwrap();
        list["items"].as_array().unwrap().iter().map(without_server_fields).collect()
    }

    fn restore(&mut self, entries: &[Value]) {
        self.namespace = self.cluster.create_namespace().unwrap();
        for entry in entries {
            self.request("POST", &entry.to_string());
        }
    }
}

#[derive(Default)]
pub(crate) struct MongoDb {
    database: String,
}

impl MongoDb {
    async fn connect(&self) -> Database {
        Client::with_uri_str(self.url()).await.unwrap().database(&self.database)
    }
}

impl Place for MongoDb {
    fn url(&self) -> String {
        format!("mongodb://127.0.0.1:{}/{}?directConnection=true", shared("mongodb").unwrap().ports()[0], self.database)
    }

    fn dump(&self) -> Vec<Value> {
        block_on(async {
            let (database, mut entries) = (self.connect().await, Vec::new());
            for collection in database.list_collection_names().await.unwrap() {
                let mut documents = database.collection::<Document>(&collection).find(doc! {}).await.unwrap();
                while let Some(document) = documents.try_next().await.unwrap() {
                    let document = Bson::from(document).into_canonical_extjson();
                    entries.push(json!({ "collection": collection, "document": document }));
                }
            }
            entries
        })
    }

    fn restore(&mut self, entries: &[Value]) {
        self.database = unique();
        block_on(async {
            let database = self.connect().await;
            for entry in entries {
                let mut document = Document::try_from(entry["document"].as_object().unwrap().clone()).unwrap();
                document.insert("written", DateTime::now());
                database.collection(text(&entry["collection"])).insert_one(document).await.unwrap();
            }
        });
    }
}
