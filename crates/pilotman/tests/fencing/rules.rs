//! Tests which fences a resource accepts.

use pilotman::{ErrorKind, Fence};
use pilotman_testkit::unique;

use crate::resource::{Resource, block_on};

pub(crate) fn order<R: Resource>() {
    block_on(async {
        let mut place = R::make().await;
        let name = format!("Größe {{{}}}", unique());
        let fence = |token| Fence::new(&*name, "redis/mutex", token).unwrap();
        // An equal token comes from the same holder.
        for token in [7, 7, 9] {
            place.write(Some(&fence(token)), &token.to_string()).await.unwrap();
        }
        let error = place.write(Some(&fence(8)), "8").await.unwrap_err();
        assert_eq!((error.kind(), error.lock()), (ErrorKind::Stale, Some(&*name)), "{error}");
        assert!(error.to_string().contains("token 8") && error.to_string().contains("token 9"), "{error}");
        assert_eq!(place.read().await, "9");

        // Fences of other locks or token sources are independent, and don't let older fences pass.
        for other in [Fence::new(format!("{name}2"), "redis/mutex", 1), Fence::new(&*name, "zookeeper/mutex", 1)] {
            place.write(Some(&other.unwrap()), "other").await.unwrap();
            assert_eq!(place.write(Some(&fence(8)), "8").await.unwrap_err().kind(), ErrorKind::Stale);
        }
        assert_eq!(place.read().await, "other");

        // The lock service has lost its tokens, and starts again.
        assert_eq!(place.write(Some(&fence(1)), "1").await.unwrap_err().kind(), ErrorKind::Stale);
        place.write(Some(&fence(1).with_epoch(1)), "epoch 1").await.unwrap();
        let error = place.write(Some(&fence(10)), "10").await.unwrap_err();
        assert!(error.kind() == ErrorKind::Stale && error.to_string().contains("token 1 of epoch 1"), "{error}");
        assert_eq!(place.read().await, "epoch 1");
    });
}

/// On first use, the resource has no stored fence to compare or lock.
pub(crate) fn first_use<R: Resource>() {
    const WRITERS: u64 = 6;
    for _ in 0..5 {
        let fixture = block_on(R::make());
        let place = fixture.place();
        let name = unique();
        std::thread::scope(|scope| {
            for token in 1..=WRITERS {
                let (place, fence) = (&place, Fence::new(&*name, "redis/mutex", token).unwrap());
                scope.spawn(move || {
                    block_on(async {
                        match R::open(place).await.write(Some(&fence), &token.to_string()).await {
                            Err(error) if token < WRITERS => assert_eq!(error.kind(), ErrorKind::Stale, "{error}"),
                            written => written.unwrap(),
                        }
                    });
                });
            }
        });
        assert_eq!(block_on(async { R::open(&place).await.read().await }), WRITERS.to_string());
    }
}
