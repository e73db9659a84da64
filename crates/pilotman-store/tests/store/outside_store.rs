//! A store as a user would write it, with only the required items. It has records of 0.1.2 whose holds still last.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::{JobOutcome, LockOptions, Locks, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter};

use crate::{HOUR, LIMIT};

/// The rows of a lock table, as `id|written|body`. Each hold has a lease of 30 s.
const RECORDS: &str = include_str!("records.txt");
/// Less than a second after those writes.
const RECORDED: Duration = Duration::from_secs(1_798_427_338);

/// A store whose clock stands still.
#[derive(Debug, Clone)]
struct Map {
    objects: Arc<Mutex<BTreeMap<String, Object<u64>>>>,
    now: SystemTime,
}

impl Map {
    fn recorded(ago: Duration) -> Self {
        let objects = RECORDS.lines().map(|line| {
            let row: Vec<_> = line.split('|').collect();
            let written = UNIX_EPOCH + Duration::from_micros(row[1].parse().unwrap());
            (row[0].to_owned(), Object::new(row[2].to_owned(), 0, Some(written)))
        });
        Self { objects: Arc::new(Mutex::new(objects.collect())), now: UNIX_EPOCH + RECORDED + ago }
    }

    fn client(&self) -> Locks {
        Locks::builder(StoreBackend::new(self.clone())).options(LockOptions::default().operation_timeout(LIMIT)).build()
    }
}

impl Store for Map {
    type Version = u64;

    fn settings(&self) -> Settings {
        Settings::new("map")
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        Ok(format!("{}:{}", family.as_str(), name.as_str()))
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        Ok(Snapshot { object: self.objects.lock().unwrap().get(key).cloned(), now: self.now })
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        let mut objects = self.objects.lock().unwrap();
        if objects.get(key).map(|object| &object.version) != put.expected {
            return Ok(PutOutcome::Conflict);
        }
        let (version, time) = (put.expected.map_or(0, |version| version + 1), Some(self.now));
        objects.insert(key.to_owned(), Object::new(put.body.to_owned(), version, time));
        Ok(PutOutcome::Written { version, time })
    }

    async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<u64>> {
        let objects = self.objects.lock().unwrap().clone();
        Ok(KeyPage::new(
            objects.into_iter().map(|(key, object)| (key, Snapshot { object: Some(object), now: self.now })).collect(),
            None,
        ))
    }
}

#[tokio::test]
async fn released_holds_are_respected() -> Result<()> {
    let locks = Map::recorded(Duration::ZERO).client();
    assert!(locks.mutex("election").try_acquire().await?.is_none());
    assert!(locks.rw_lock("write").try_read().await?.is_none());
    assert!(locks.rw_lock("read").try_write().await?.is_none());
    assert!(locks.rw_lock("read").try_read().await?.is_some());
    let _second = locks.semaphore("permit", 2).try_acquire().await?.expect("a free permit");
    assert!(locks.semaphore("permit", 2).try_acquire().await?.is_none());
    Ok(())
}

#[tokio::test]
async fn released_leader_and_run_are_read() -> Result<()> {
    let locks = Map::recorded(Duration::ZERO).client();
    let leader = locks.election("election").leader().await?.expect("a leader");
    assert_eq!((leader.value(), leader.token()), ("web-1", 1_798_427_337_437_101));
    let skipped = locks.mutex("job").job().at_least(HOUR).run(async |_| ()).await?;
    assert!(matches!(skipped, JobOutcome::SkippedRecent(last) if last.succeeded == Some(true)));
    Ok(())
}

#[tokio::test]
async fn clients_take_turns_after_a_released_hold_has_expired() -> Result<()> {
    let (store, mut last_token) = (Map::recorded(HOUR), 1_798_427_337_437_101);
    for _ in 0..2 {
        let guard = store.client().mutex("election").fenced()?.try_acquire().await?.expect("a free lock");
        assert!(guard.token() > std::mem::replace(&mut last_token, guard.token()));
        assert!(store.client().mutex("election").try_acquire().await?.is_none());
        guard.finish().await?;
    }
    Ok(())
}
