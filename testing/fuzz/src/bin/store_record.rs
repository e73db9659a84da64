//! The record of a lock in a store: its holders exclude, its token rises, and what isn't a lock stays as it is.

#![no_main]

use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use libfuzzer_sys::fuzz_target;
use pilotman_core::blocking::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_core::{LockOptions, Name, Primitive, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter};

/// A store with one object, whose text is its version too. Its clock stands still.
#[derive(Debug, Clone)]
struct OneObject(Arc<Mutex<String>>);

impl OneObject {
    fn body(&self) -> String {
        self.0.lock().unwrap().clone()
    }

    fn locks(&self) -> Locks {
        // The clock stands still, so an attempt must not give waiters or a busy round any time.
        let mut options = LockOptions::default();
        options.wait_limit = Some(Duration::ZERO);
        let builder = pilotman_core::Locks::builder(StoreBackend::new(self.clone())).options(options);
        builder.clock(ManualClock::new()).build().into()
    }
}

impl Store for OneObject {
    type Version = String;

    fn settings(&self) -> Settings {
        Settings::new("fuzz")
    }

    fn key(&self, _: &Name, _: Family) -> Result<String> {
        Ok("a".to_owned())
    }

    async fn get(&self, _: &str) -> Result<Snapshot<String>> {
        let object = Some(Object::new(self.body(), self.body(), None));
        Ok(Snapshot { object, now: UNIX_EPOCH + Duration::from_secs(1000) })
    }

    async fn put(&self, _: &str, put: Put<'_, String>) -> Result<PutOutcome<String>> {
        let mut body = self.0.lock().unwrap();
        if put.expected != Some(&*body) {
            return Ok(PutOutcome::Conflict);
        }
        put.body.clone_into(&mut body);
        Ok(PutOutcome::Written { version: body.clone(), time: None })
    }

    async fn list(&self, _: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<String>> {
        Ok(KeyPage::new(vec![("a".to_owned(), self.get("a").await?)], None))
    }
}

fuzz_target!(|text: &str| {
    let store = OneObject(Arc::new(Mutex::new(text.to_owned())));
    let (locks, other) = (store.locks(), store.locks());
    let _ = (other.list(), other.election("a").leader(), other.mutex("a").job().last_run());
    let Ok(before) = other.inspect("a", Primitive::Mutex) else {
        assert!(locks.mutex("a").try_acquire().is_err());
        return assert_eq!(store.body(), text);
    };
    let is_held = before.holders.iter().any(|holder| holder.remaining.is_none_or(|left| !left.is_zero()));
    let Some(guard) = locks.mutex("a").fenced().unwrap().try_acquire().unwrap() else { return };
    assert!(!is_held, "{before:?}");
    assert!(Some(guard.token()) > before.token, "{before:?}");
    assert!(other.mutex("a").try_acquire().unwrap().is_none());
    guard.release().unwrap();
    assert_eq!(other.inspect("a", Primitive::Mutex).unwrap().holders, []);
});
