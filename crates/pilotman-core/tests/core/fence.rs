//! Tests the format and order of fences, and `FenceGate`, which rejects stale fences. A fence is a fencing token with
//! its lock and its source (the backend and the kind of lock, such as `redis/mutex`).

use std::sync::atomic::{AtomicU64, Ordering};

use pilotman_core::{ErrorKind, Fence, FenceGate, Locks, Primitive};

fn fence(token: u64) -> Fence {
    Fence::new("invoice:42", "redis/mutex", token).unwrap()
}

#[test]
fn fence_of_a_guard_has_its_lock_and_source_and_token() {
    pollster::block_on(async {
        let locks = Locks::memory();
        let guard = locks.mutex("invoice:42").fenced().unwrap().acquire().await.unwrap();
        let fence = guard.fence();
        assert_eq!(fence, Fence::new("invoice:42", "memory/mutex", guard.token()).unwrap());
        assert_eq!(guard.held().fence(), Some(fence.clone()));
        assert_eq!(guard.into_guard().held().fence(), Some(fence));

        let lock = locks.rw_lock("invoice:42");
        assert_eq!(lock.write().await.unwrap().held().fence().unwrap().source(), "memory/rw_lock");
        assert_eq!(lock.read().await.unwrap().held().fence().unwrap().source(), "memory/rw_lock");
        let permit = locks.lock("invoice:42", Primitive::Permit(2.try_into().unwrap()));
        assert_eq!(permit.acquire().await.unwrap().held().fence().unwrap().source(), "memory/semaphore");

        let locks = pilotman_core::blocking::Locks::from(locks);
        let guard = locks.mutex("invoice:42").fenced().unwrap().acquire().unwrap();
        assert_eq!(guard.fence().token(), guard.token());
    });
}

#[test]
fn text_form_is_safe_in_headers_and_round_trips() {
    for lock in ["invoice:42", "a b", "a+b&c=d%;,\"\\", "Größe/東京\n\u{1b}", "%41"] {
        let fence = Fence::new(lock, "my locks/x", u64::MAX).unwrap().with_epoch(u32::MAX);
        let text = fence.to_string();
        assert!(text.bytes().all(|byte| byte.is_ascii_graphic() && !b"\"\\,;+".contains(&byte)), "{text}");
        assert_eq!(text.parse::<Fence>().unwrap(), fence, "{text}");
    }
    // Other encoders and later versions might reorder the fields, escape them differently, or add new ones.
    let other = " token=7&lock=a+b%3a&source=redis%2Fmutex&later=x ";
    assert_eq!(other.parse::<Fence>().unwrap(), Fence::new("a b:", "redis/mutex", 7).unwrap());
}

#[test]
fn malformed_fences_are_rejected() {
    for text in [
        "",
        "7",
        "lock=a&source=b",
        "lock=a&token=7",
        "source=b&token=7",
        "lock=a&source=b&token=-7",
        "lock=a&source=b&token=+7",
        "lock=a&source=b&token=",
        "lock=a&source=b&token=18446744073709551616",
        "lock=a&source=b&token=7&epoch=4294967296",
        "lock=a&source=b&token=7&token=8",
        "lock=%ff&source=b&token=7",
        "lock=%4&source=b&token=7",
        "lock=a&source=&token=7",
        "lock=a&source=b%0A&token=7",
    ] {
        let error = text.parse::<Fence>().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{text}: {error}");
        assert!(error.advice().is_some(), "{text}: {error}");
    }
    assert_eq!("lock=&source=b&token=7".parse::<Fence>().unwrap_err().kind(), ErrorKind::InvalidName);
    assert_eq!(Fence::new("a", "x".repeat(65), 1).unwrap_err().kind(), ErrorKind::Misconfigured);
}

#[test]
fn gate_refuses_older_fences_of_the_same_lock_and_source() {
    let gate = FenceGate::new();
    for token in [7, 7, 9] {
        gate.admit(&fence(token)).unwrap();
    }
    let error = gate.admit(&fence(8)).unwrap_err();
    assert_eq!((error.kind(), error.lock()), (ErrorKind::Stale, Some("invoice:42")));
    assert!(!error.is_retryable() && error.has_no_effect());
    for words in ["token 8", "token 9", "stop this work", "raise the epoch"] {
        assert!(error.to_string().contains(words), "{error}");
    }
    gate.admit(&Fence::new("invoice:43", "redis/mutex", 1).unwrap()).unwrap();
    gate.admit(&Fence::new("invoice:42", "zookeeper/mutex", 1).unwrap()).unwrap();

    gate.admit(&fence(1).with_epoch(1)).unwrap();
    let error = gate.admit(&fence(10)).unwrap_err();
    assert!(error.to_string().contains("token 10 of epoch 0 is older than token 1 of epoch 1"), "{error}");
}

#[test]
fn gate_remembers_each_source_of_a_lock() {
    let gate = FenceGate::new();
    let fences = |token| ["redis/mutex", "zookeeper/mutex"].map(|source| Fence::new("a", source, token).unwrap());
    for token in [7, 9] {
        for fence in fences(token) {
            gate.admit(&fence).unwrap();
        }
        for fence in fences(token - 1) {
            assert_eq!(gate.admit(&fence).unwrap_err().kind(), ErrorKind::Stale);
        }
    }
}

#[test]
fn gate_can_be_saved_and_restored() {
    let gate: FenceGate =
        [fence(7), fence(9), fence(8), Fence::new("other", "redis/mutex", 1).unwrap()].into_iter().collect();
    let mut stored = gate.fences();
    stored.sort_by_key(Fence::token);
    assert_eq!(stored, [Fence::new("other", "redis/mutex", 1).unwrap(), fence(9)]);
    let gate = FenceGate::from_iter(stored);
    assert_eq!(gate.admit(&fence(8)).unwrap_err().kind(), ErrorKind::Stale);
    gate.forget("invoice:42");
    gate.admit(&fence(8)).unwrap();
}

#[test]
fn gate_rejects_stale_fences_across_threads() {
    let (gate, last) = (FenceGate::new(), std::sync::Mutex::new(0));
    let next = AtomicU64::new(1);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..500 {
                    let fence = fence(next.fetch_add(1, Ordering::Relaxed));
                    let mut last = last.lock().unwrap();
                    assert_eq!(gate.admit(&fence).is_ok(), fence.token() >= *last);
                    *last = fence.token().max(*last);
                }
            });
        }
    });
}

#[test]
fn calling_fenced_undoes_an_earlier_without_token_call() {
    let locks = pilotman_core::blocking::Locks::from(Locks::memory());
    let mutex = locks.mutex("m").without_token();
    assert_eq!(mutex.acquire().unwrap().token(), None);
    assert_eq!(locks.rw_lock("rw").without_token().write().unwrap().token(), None);
    assert_eq!(locks.semaphore("s", 2).without_token().acquire().unwrap().token(), None);
    assert!(mutex.fenced().unwrap().acquire().unwrap().token() > 0);
}
