//! Tests which fences a resource accepts.

use pilotman::{ErrorKind, Fence};
use pilotman_testkit::unique;

use crate::resource::{Resource, block_on};

pub(crate) fn assert_older_fences_rejected<R: Resource>() {
    block_on(async {
        let mut resource = R::create().await;
        let name = format!("Größe {{{}}}", unique());
        let fence = |token| Fence::new(&*name, "redis/mutex", token).unwrap();
        // A repeated token is accepted, because it comes from the same holder.
        for token in [7, 7, 9] {
            resource.write(Some(&fence(token)), &token.to_string()).await.unwrap();
        }
        let error = resource.write(Some(&fence(8)), "8").await.unwrap_err();
        assert_eq!((error.kind(), error.lock()), (ErrorKind::Stale, Some(&*name)), "{error}");
        assert!(error.to_string().contains("token 8") && error.to_string().contains("token 9"), "{error}");
        assert_eq!(resource.read().await, "9");

        // Fences of other locks or token sources are independent: writing with one doesn't make a stale fence valid
        // again.
        for other in [Fence::new(format!("{name}2"), "redis/mutex", 1), Fence::new(&*name, "zookeeper/mutex", 1)] {
            resource.write(Some(&other.unwrap()), "other").await.unwrap();
            assert_eq!(resource.write(Some(&fence(8)), "8").await.unwrap_err().kind(), ErrorKind::Stale);
        }
        assert_eq!(resource.read().await, "other");

        // Tokens are compared as numbers. As text, 9 would come after 10.
        resource.write(Some(&fence(10)), "10").await.unwrap();
        assert_eq!(resource.write(Some(&fence(9)), "9").await.unwrap_err().kind(), ErrorKind::Stale);

        // The lock service has lost its data, and its tokens restart at 1. They are stale until the epoch is raised.
        assert_eq!(resource.write(Some(&fence(1)), "1").await.unwrap_err().kind(), ErrorKind::Stale);
        resource.write(Some(&fence(1).with_epoch(1)), "epoch 1").await.unwrap();
        let error = resource.write(Some(&fence(10)), "10").await.unwrap_err();
        assert!(error.kind() == ErrorKind::Stale && error.to_string().contains("token 1 of epoch 1"), "{error}");
        assert_eq!(resource.read().await, "epoch 1");
    });
}

/// Races several writers on a new resource. It has no stored fence yet, so there is nothing to compare with or to lock.
/// The highest token must win.
pub(crate) fn assert_highest_token_wins_initial_race<R: Resource>() {
    const WRITERS: u64 = 6;
    for _ in 0..5 {
        let fixture = block_on(R::create());
        let location = fixture.location();
        let name = unique();
        std::thread::scope(|scope| {
            for token in 1..=WRITERS {
                let (location, fence) = (&location, Fence::new(&*name, "redis/mutex", token).unwrap());
                scope.spawn(move || {
                    block_on(async {
                        match R::open(location).await.write(Some(&fence), &token.to_string()).await {
                            Err(error) if token < WRITERS => assert_eq!(error.kind(), ErrorKind::Stale, "{error}"),
                            written => written.unwrap(),
                        }
                    });
                });
            }
        });
        assert_eq!(block_on(async { R::open(&location).await.read().await }), WRITERS.to_string());
    }
}
