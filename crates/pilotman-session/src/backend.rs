//! `Backend` methods shared by all session-based database backends.

/// Implements the methods of [`Backend`](pilotman_core::backend::Backend) that acquire, keep and release holds on
/// sessions.
///
/// Invoke it in the `impl Backend` of a type that stores its [`Sessions`](crate::Sessions) in a `sessions` field.
/// `$request` is the type that the backend's `prepare` returns.
#[macro_export]
macro_rules! delegate_to_sessions {
    (@holds) => {
        fn ready(&self) -> Option<$crate::core::backend::BoxFuture<'_, $crate::core::Result<()>>> {
            self.sessions.ready()
        }

        fn abandon<'a>(
            &'a self,
            attempts: &'a [$crate::core::backend::Attempt],
        ) -> $crate::core::backend::BoxFuture<'a, Vec<$crate::core::Result<()>>> {
            Box::pin(self.sessions.abandon(attempts))
        }

        fn release<'a>(
            &'a self,
            holds: &'a [std::sync::Arc<$crate::core::backend::Holding>],
        ) -> $crate::core::backend::BoxFuture<'a, Vec<$crate::core::Result<$crate::core::backend::Released>>> {
            Box::pin(self.sessions.release(holds))
        }

        fn mint<'a>(
            &'a self,
            hold: &'a $crate::core::backend::Holding,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<u64>> {
            Box::pin(self.sessions.mint(hold))
        }

        fn shared_reads(&self) -> Option<&dyn $crate::core::backend::SharedReads> {
            Some(&self.sessions)
        }

        fn upgrade<'a>(
            &'a self,
            hold: &'a std::sync::Arc<$crate::core::backend::Holding>,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<()>> {
            Box::pin(self.sessions.upgrade(hold))
        }

        fn try_upgrade<'a>(
            &'a self,
            hold: &'a std::sync::Arc<$crate::core::backend::Holding>,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<bool>> {
            Box::pin(self.sessions.try_upgrade(hold))
        }

        fn verify(&self, hold: &$crate::core::backend::Holding) -> Option<$crate::core::LossReason> {
            self.sessions.verify(hold)
        }

        fn observe(&self, hold: &std::sync::Arc<$crate::core::backend::Holding>) {
            self.sessions.observe(hold);
        }

        fn close(&self) -> $crate::core::backend::BoxFuture<'_, ()> {
            Box::pin(self.sessions.close())
        }
    };
    ($request:ty) => {
        fn direct(&self) -> Option<&dyn $crate::core::backend::DirectBackend> {
            self.sessions.direct()
        }

        fn try_acquire<'a>(
            &'a self,
            attempt: &'a $crate::core::backend::Attempt,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<$crate::core::backend::Outcome>> {
            Box::pin(self.sessions.try_acquire(attempt, attempt.spec.prepared::<$request>()))
        }

        fn enqueue<'a>(
            &'a self,
            attempt: &'a $crate::core::backend::Attempt,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<$crate::core::backend::Grant>> {
            Box::pin(self.sessions.enqueue(attempt, attempt.spec.prepared::<$request>()))
        }

        $crate::delegate_to_sessions!(@holds);
    };
    // For a driver whose database may also have a lock table.
    ($request:ty, beside_table) => {
        fn direct(&self) -> Option<&dyn $crate::core::backend::DirectBackend> {
            self.sessions.direct_beside_table()
        }

        fn try_acquire<'a>(
            &'a self,
            attempt: &'a $crate::core::backend::Attempt,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<$crate::core::backend::Outcome>> {
            Box::pin(self.sessions.try_acquire_beside_table(attempt, attempt.spec.prepared::<$request>()))
        }

        fn enqueue<'a>(
            &'a self,
            attempt: &'a $crate::core::backend::Attempt,
        ) -> $crate::core::backend::BoxFuture<'a, $crate::core::Result<$crate::core::backend::Grant>> {
            Box::pin(self.sessions.enqueue_beside_table(attempt, attempt.spec.prepared::<$request>()))
        }

        $crate::delegate_to_sessions!(@holds);
    };
}
