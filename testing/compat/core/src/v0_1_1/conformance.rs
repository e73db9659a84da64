//! What 0.1.1 added to `pilotman-conformance`.

use std::any::Any;
use std::process::ExitCode;
use std::time::Duration;

use compat_support::{implements, typed};
use pilotman_conformance::UnderTest;
use pilotman_conformance::faults::{Faults, Faulty, Operation};
use pilotman_core::Error;
use pilotman_core::backend::DirectBackend;

pub fn fixture_alias(value: pilotman_conformance::Fixture) -> UnderTest {
    value
}

pub fn under_test() {
    let _: fn(UnderTest) -> UnderTest = UnderTest::full_tier_only;
}

pub fn under_test_each_case(this: UnderTest, prepare: impl Fn() -> (String, Box<dyn Any>) + Send + Sync + 'static) {
    typed::<UnderTest>(UnderTest::each_case(this, prepare));
}

pub fn under_test_namespace(this: UnderTest, namespace: impl Into<String>) {
    typed::<UnderTest>(UnderTest::namespace(this, namespace));
}

pub fn faults() {
    let _: fn(&Faults, Operation, Duration) = Faults::delay_replies;
    let _: fn(&Faults, Error) = Faults::interrupt;
    let _: fn(&Faults) = Faults::report_reconnected;
}

pub fn faulty() {
    implements!(Faulty: DirectBackend);
    let _: fn(Faulty) -> Faulty = Faulty::made_by_callers;
}

pub fn main_all(backends: impl IntoIterator<Item = UnderTest>) {
    typed::<ExitCode>(pilotman_conformance::main_all(backends));
}
