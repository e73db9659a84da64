//! What 0.1.2 added for backends.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{future, implements, local_future, typed};
use pilotman_conformance::UnderTest;
use pilotman_core::Result;
use pilotman_core::backend::{
    AttemptId, Backend, BoxFuture, Budget, Environment, Events, Holder, Identity, Leftover, Record, Spec,
    before_timeout,
};
use pilotman_core::clock::Time;

implements!(Budget: Clone + Debug);
implements!(Identity: Clone + Debug + Default + Eq);
implements!(Leftover: Clone + Debug + Eq);

pub fn backend<B: Backend>() {
    let _: fn(&B, &str) -> Result<Identity> = B::identity;
    let _: fn(&B, Duration, bool) -> BoxFuture<'_, Result<Vec<Leftover>>> = B::prune;
}

pub fn times() {
    let _: fn() -> Budget = Budget::current;
    let _: fn(&Budget, Time) = Budget::answered;
    let _: fn(&Budget) = Budget::restart;
    let _: fn(&Environment) -> Duration = Environment::operation_timeout;
    let _: fn(&Spec) -> Duration = Spec::operation_timeout;
    let _: fn(Duration) -> Duration = before_timeout;
    let _: fn(Duration, Duration) -> Duration = Record::age_at;
}

pub fn requests<T: Send, F: Future<Output = Result<T>> + Send>(
    budget: Budget,
    environment: &Environment,
    work: fn() -> F,
) {
    future::<Result<T>>(environment.within(Duration::ZERO, work()));
    future::<Result<T>>(budget.request(work()));
    future::<Result<T>>(budget.scope(work()));
}

pub fn local_requests<T, F: Future<Output = Result<T>>>(budget: Budget, environment: &Environment, work: fn() -> F) {
    local_future(environment.within::<T>(Duration::ZERO, work()));
    local_future(budget.request::<T>(work()));
    local_future(budget.scope::<F>(work()));
}

pub fn events(this: &Events) -> Box<dyn Send + Sync> {
    let _: fn(&Events, AttemptId) = Events::asking;
    Box::new(this.delay_exit())
}

pub fn holder(this: Holder) {
    typed::<(Option<u32>, Option<String>, Option<String>)>((this.pid, this.host, this.owner_id));
    let _: fn(&mut Holder, &str) = Holder::set_process;
}

pub fn identity(server: impl Into<String>) {
    let Identity { servers, options, directories, .. } = Identity::of(server);
    typed::<(Vec<String>, BTreeMap<String, String>, Vec<PathBuf>)>((servers, options, directories));
}

pub fn leftover(this: Leftover) {
    typed::<(Option<String>, String, Duration)>((this.name, this.physical, this.age));
    let _: fn(Option<String>, String, Duration) -> Leftover = Leftover::new;
}

pub fn under_test(name: impl Into<String>, connect: impl Fn(&str) -> Arc<dyn Backend> + Send + Sync + 'static) {
    typed::<UnderTest>(UnderTest::new_shared(name, connect));
}
