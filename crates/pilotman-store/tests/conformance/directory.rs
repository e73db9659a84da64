use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, TextFilter};
use sha2::{Digest, Sha256};

/// Keeps each key in a file. Every text is new, so the text serves as its own version.
#[derive(Debug)]
pub(crate) struct Directory(pub(crate) PathBuf);

impl Store for Directory {
    type Version = String;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("directory");
        settings.clock_resolution = Duration::from_millis(10);
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        let hash: String = Sha256::digest(name.as_str()).iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(format!("{}-{hash}.json", family.as_str()))
    }

    async fn get(&self, key: &str) -> Result<Snapshot<String>> {
        let path = self.0.join(key);
        unblocked(move || read(&path)).await
    }

    async fn put(&self, key: &str, put: Put<'_, String>) -> Result<PutOutcome<String>> {
        let (path, body, expected) = (self.0.join(key), put.body.to_owned(), put.expected.cloned());
        unblocked(move || {
            // Makes the comparison and the write one step.
            let turn = File::create(path.with_extension("turn"))?;
            turn.lock()?;
            if read(&path)?.object.map(|object| object.version) != expected {
                return Ok(PutOutcome::Conflict);
            }
            fs::write(path.with_extension("new"), &body)?;
            fs::rename(path.with_extension("new"), &path)?;
            Ok(PutOutcome::Written { version: body, time: Some(SystemTime::now()) })
        })
        .await
    }

    async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<String>> {
        let directory = self.0.clone();
        unblocked(move || {
            let mut found = Vec::new();
            for entry in fs::read_dir(&directory)? {
                let key = entry?.file_name().to_string_lossy().into_owned();
                if key.ends_with(".json") {
                    found.push((key.clone(), read(&directory.join(key))?));
                }
            }
            Ok(KeyPage::new(found, None))
        })
        .await
    }
}

fn read(path: &Path) -> io::Result<Snapshot<String>> {
    let now = SystemTime::now();
    let mut file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Snapshot { object: None, now }),
        opened => opened?,
    };
    let mut body = String::new();
    file.read_to_string(&mut body)?;
    Ok(Snapshot { object: Some(Object::new(body.clone(), body, Some(file.metadata()?.modified()?))), now })
}

/// A store must not block the thread that polls it.
async fn unblocked<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let outcome = tokio::task::spawn_blocking(work).await.unwrap_or_else(|error| Err(error.into()));
    outcome.map_err(|error| Error::unavailable("can't use the directory").with_source(error))
}
