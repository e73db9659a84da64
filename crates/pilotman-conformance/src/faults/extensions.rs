//! Forwards the calls of a [`Faulty`]'s extensions to those of its inner backend, through the faults.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    AttemptId, BoxFuture, Detach, ForceRelease, Holder, Holding, Inspect, Inspection, List, ListFilter, Page, Released,
    Support, Upgrade,
};
use pilotman_core::{Result, Target};

use super::backend::RELEASED;
use super::{Faulty, Operation};

fn offered<T>(extension: Option<T>) -> T {
    extension.expect("a `Faulty` offers only the extensions of its inner backend")
}

impl Inspect for Faulty {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let inspect = offered(self.inner.extensions().inspect).inspect(target);
        Box::pin(self.faults.call(Operation::Inspect, Vec::new(), inspect))
    }

    fn shows_all_kinds(&self) -> bool {
        offered(self.inner.extensions().inspect).shows_all_kinds()
    }
}

impl List for Faulty {
    fn list(&self, filter: ListFilter, cursor: Option<String>) -> BoxFuture<'_, Result<Page<Inspection>>> {
        let list = offered(self.inner.extensions().list).list(filter, cursor);
        Box::pin(self.faults.call(Operation::List, Vec::new(), list))
    }

    fn support(&self) -> Support {
        offered(self.inner.extensions().list).support()
    }
}

impl ForceRelease for Faulty {
    fn force_release<'a>(
        &'a self,
        target: &'a Target,
        only: Option<&'a [Holder]>,
    ) -> BoxFuture<'a, Result<Vec<Holder>>> {
        let release = offered(self.inner.extensions().force_release).force_release(target, only);
        Box::pin(self.faults.call(Operation::ForceRelease, Vec::new(), release))
    }

    fn support(&self) -> Support {
        offered(self.inner.extensions().force_release).support()
    }

    fn breaks_readers_together(&self) -> bool {
        offered(self.inner.extensions().force_release).breaks_readers_together()
    }
}

impl Detach for Faulty {
    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let detach = offered(self.inner.extensions().detach).detach(hold, id, duration);
        Box::pin(self.faults.call(Operation::Renew, vec![hold.attempt.id], detach))
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        let renew = offered(self.inner.extensions().detach).renew_detached(hold, duration);
        Box::pin(self.faults.call(Operation::Renew, vec![hold.attempt.id], renew))
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move {
            let release = offered(self.inner.extensions().detach).release_detached(hold);
            let result = self.faults.call(Operation::Release, vec![hold.attempt.id], release).await;
            RELEASED.notify_waiters();
            result
        })
    }
}

impl Upgrade for Faulty {
    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        let upgrade = offered(self.inner.extensions().upgrade).upgrade(hold);
        Box::pin(self.faults.call(Operation::Upgrade, vec![hold.attempt.id], upgrade))
    }

    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        let upgrade = offered(self.inner.extensions().upgrade).try_upgrade(hold);
        Box::pin(self.faults.call(Operation::TryUpgrade, vec![hold.attempt.id], upgrade))
    }
}
