//! The public items of `pilotman-mongodb` in 0.1.4. The tests of `pilotman` compile this file, so the driver is built
//! only once.
#![allow(dead_code)]

use std::fmt::Debug;

use pilotman::address::UrlFormat;
use pilotman::backend::Backend;
use pilotman::mongodb::{MongoDb, URL_FORMAT, mongodb};
use pilotman::{Builder, Result};

const _: UrlFormat = URL_FORMAT;
const _: fn(mongodb::Database) -> MongoDb = MongoDb::database;
const _: fn(&str) -> Result<MongoDb> = MongoDb::from_url;
const _: fn(Builder, MongoDb) -> Builder = Builder::use_mongodb;

fn traits(this: MongoDb) -> impl Clone + Debug + Send + Sync + Unpin {
    this
}

fn backend(this: MongoDb, collection: impl Into<String>) -> Result<impl Backend> {
    this.collection(collection).into_backend()
}
