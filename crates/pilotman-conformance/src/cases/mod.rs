//! The cases, grouped by subject. A test's name consists of the API (async or blocking), the group and the case.
//! Case names don't repeat their group, as in `tokens::increase_over_a_loss`.

use crate::case::{Case, Exclusive, Forms, Run};
use crate::context::Ctx;

mod all;
mod cancel;
mod close;
mod detach;
mod fill;
mod input;
mod inspect;
mod lease;
mod loss;
mod mutex;
mod names;
mod process;
mod prune;
mod queue;
mod records;
mod runtime;
mod rw;
mod semaphore;
mod sharing;
mod stale;
mod timeouts;
mod tokens;
mod upgradeable;

/// Returns all cases.
pub(crate) fn all() -> Vec<Case> {
    [
        mutex::CASES,
        rw::CASES,
        sharing::CASES,
        upgradeable::CASES,
        semaphore::CASES,
        all::CASES,
        fill::CASES,
        names::CASES,
        input::CASES,
        timeouts::CASES,
        cancel::CASES,
        queue::CASES,
        tokens::CASES,
        loss::CASES,
        lease::CASES,
        stale::CASES,
        process::CASES,
        records::CASES,
        prune::CASES,
        runtime::CASES,
        inspect::CASES,
        close::CASES,
        detach::CASES,
    ]
    .concat()
}

/// Defines a case that runs with both APIs, on backends that have the capabilities in `needs`.
const fn test_case(group: &'static str, name: &'static str, needs: &'static [&'static str], run: fn(&Ctx)) -> Case {
    Case { group, name, needs, forms: Forms::Both, run: Run::Plain(run) }
}

/// Defines a case that runs with both APIs, once for each primitive that can serve as a mutex.
const fn exclusive(
    group: &'static str,
    name: &'static str,
    needs: &'static [&'static str],
    run: fn(&Ctx, Exclusive),
) -> Case {
    for_kinds(Exclusive::EACH, group, name, needs, run)
}

/// Defines a case that runs with both APIs, once for each of these kinds of lock.
const fn for_kinds(
    kinds: &'static [Exclusive],
    group: &'static str,
    name: &'static str,
    needs: &'static [&'static str],
    run: fn(&Ctx, Exclusive),
) -> Case {
    Case { group, name, needs, forms: Forms::Both, run: Run::Exclusive(kinds, run) }
}

/// Restricts a case to the async or the blocking API.
const fn only(forms: Forms, case: Case) -> Case {
    Case { forms, ..case }
}
