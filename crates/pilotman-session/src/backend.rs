//! `Backend` methods shared by all session-based database backends.

/// Implements the methods of [`Backend`](pilotman_core::backend::Backend) that acquire, keep and release holds on
/// sessions.
///
/// Invoke it in the `impl Backend` of a type that stores its [`Sessions`](crate::Sessions) in a `sessions` field.
/// `$request` is the type that the backend's `prepare` returns. `Sessions` also implements the extensions
/// `shared_reads` and `upgrade`, which the backend sets itself.
#[macro_export]
macro_rules! delegate_to_sessions {
    (@holds) => {
        fn ready(&self, _: $crate::unstable::core::backend::Purpose) -> Option<$crate::unstable::core::backend::BoxFuture<'_, $crate::unstable::core::Result<()>>> {
            self.sessions.ready()
        }

        fn abandon<'a>(
            &'a self,
            attempts: &'a [$crate::unstable::core::backend::Attempt],
        ) -> $crate::unstable::core::backend::BoxFuture<'a, Vec<$crate::unstable::core::Result<()>>> {
            Box::pin(self.sessions.abandon(attempts))
        }

        fn release<'a>(
            &'a self,
            holds: &'a [std::sync::Arc<$crate::unstable::core::backend::Holding>],
        ) -> $crate::unstable::core::backend::BoxFuture<'a, Vec<$crate::unstable::core::Result<$crate::unstable::core::backend::Released>>> {
            Box::pin(self.sessions.release(holds))
        }

        fn mint<'a>(
            &'a self,
            hold: &'a $crate::unstable::core::backend::Holding,
        ) -> $crate::unstable::core::backend::BoxFuture<'a, $crate::unstable::core::Result<u64>> {
            Box::pin(self.sessions.mint(hold))
        }

        fn verify(&self, hold: &$crate::unstable::core::backend::Holding) -> Option<$crate::unstable::core::LossReason> {
            self.sessions.verify(hold)
        }

        fn observe(&self, hold: &std::sync::Arc<$crate::unstable::core::backend::Holding>) {
            self.sessions.observe(hold);
        }

        fn close(&self) -> $crate::unstable::core::backend::BoxFuture<'_, ()> {
            Box::pin(self.sessions.close())
        }
    };
    ($request:ty) => {
        fn direct(&self) -> Option<&dyn $crate::unstable::core::backend::DirectBackend> {
            self.sessions.direct()
        }

        fn try_acquire<'a>(
            &'a self,
            attempt: &'a $crate::unstable::core::backend::Attempt,
        ) -> $crate::unstable::core::backend::BoxFuture<'a, $crate::unstable::core::Result<$crate::unstable::core::backend::Outcome>> {
            Box::pin(self.sessions.try_acquire(attempt, attempt.spec.prepared::<$request>()))
        }

        fn enqueue<'a>(
            &'a self,
            attempt: &'a $crate::unstable::core::backend::Attempt,
        ) -> $crate::unstable::core::backend::BoxFuture<'a, $crate::unstable::core::Result<$crate::unstable::core::backend::Grant>> {
            Box::pin(self.sessions.enqueue(attempt, attempt.spec.prepared::<$request>()))
        }

        $crate::delegate_to_sessions!(@holds);
    };
    // For a driver whose database may also have a lock table.
    ($request:ty, beside_table) => {
        fn direct(&self) -> Option<&dyn $crate::unstable::core::backend::DirectBackend> {
            self.sessions.direct_beside_table()
        }

        fn try_acquire<'a>(
            &'a self,
            attempt: &'a $crate::unstable::core::backend::Attempt,
        ) -> $crate::unstable::core::backend::BoxFuture<'a, $crate::unstable::core::Result<$crate::unstable::core::backend::Outcome>> {
            Box::pin(self.sessions.try_acquire_beside_table(attempt, attempt.spec.prepared::<$request>()))
        }

        fn enqueue<'a>(
            &'a self,
            attempt: &'a $crate::unstable::core::backend::Attempt,
        ) -> $crate::unstable::core::backend::BoxFuture<'a, $crate::unstable::core::Result<$crate::unstable::core::backend::Grant>> {
            Box::pin(self.sessions.enqueue_beside_table(attempt, attempt.spec.prepared::<$request>()))
        }

        $crate::delegate_to_sessions!(@holds);
    };
}
