//! `pilotman release`: ends the hold of `acquire`, or force-releases ("breaks") a lock.

mod one_holder;

use pilotman::Primitive;
use pilotman::backend::Holder;
use pilotman::blocking::Locks;
use pilotman::unstable::LocksExt;

use crate::args::{Kind, Release};
use crate::backend::kinds::{ANY_PERMIT, kind_name};
use crate::backend::{Backend, describe, queries};
use crate::exit::{Code, Ending, Failure};
use crate::output::events::{describe_first_holders, describe_holders};
use crate::output::holder::{actual_holders, owner};
use crate::output::{confirm, print, say};
use crate::text::printable;

const ENDS_SESSION: &str = "breaking it ends the holder's database session, and all other locks of that session";

pub(crate) fn release(args: &Release, backend: Option<String>) -> Result<Ending, Failure> {
    if let Some(id) = &args.lease_id {
        let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
        if locks.mutex(&args.name).release_lease(id)? == pilotman::Release::Released {
            return Ok(Ending::Success);
        }
        return Err(lease_has_ended(&args.name));
    }
    if !args.force {
        return Err(Failure::usage(
            "only the holder can release a lock; pass the --lease-id of `acquire`, or use --force to break it, but \
             the holder may still be running when the next one starts",
        ));
    }
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    if !locks.capabilities().force_release {
        return Err(Failure::new(
            Code::Misconfigured,
            format!("the {} backend can't break a lock; terminate the process that holds it", locks.backend_kind()),
        ));
    }
    match &args.owner {
        Some(id) => one_holder::break_hold(&locks, args, id),
        None => break_lock(&locks, args),
    }
}

fn break_lock(locks: &Locks, args: &Release) -> Result<Ending, Failure> {
    let primitive = args.kind.primitive();
    let name = printable(&args.name);
    // Some backends report the holders of every primitive that shares the name.
    let mut reported = locks.inspect(&args.name, primitive)?.holders;
    loop {
        let shown = actual_holders(primitive, &reported);
        if shown.is_empty() {
            print(&not_held_message(locks, &args.name, args.kind))?;
            say_neighbours(locks, args);
            if let Some(hint) = &queries::physical_name_hint(locks, &args.name, args.kind) {
                say(hint);
            }
            return Ok(Ending::Success);
        }
        if !args.yes && !confirm_break(locks, args, &shown)? {
            say("nothing was done");
            return Ok(Code::NotAcquired.into());
        }

        // Look up the holders' names first: a holder may exit as soon as its lock is broken.
        let holder_names: Vec<_> = shown.iter().map(|holder| owner(holder).into_owned()).collect();
        let broken = locks.force_release_of(&args.name, primitive, &reported)?;
        let broken_holders = shown.iter().zip(&holder_names).filter(|(holder, _)| holder.is_among(&broken));
        let summary = summary(&name, broken_holders.map(|(_, owner)| &**owner));

        // A broken hold counts as ended even if it is still listed: a server may need a moment to end its session.
        let spared: Vec<_> = shown.iter().filter(|holder| !holder.is_among(&broken)).cloned().collect();
        reported = if spared.is_empty() { Vec::new() } else { locks.inspect(&args.name, primitive)?.holders };
        match Outcome::judge(&broken, &spared, actual_holders(primitive, &reported)) {
            Outcome::Broken => {
                print(&summary)?;
                return Ok(Ending::Success);
            }
            Outcome::Survived(holders) => {
                if !broken.is_empty() {
                    print(&summary)?;
                }
                let message = format!("can't break every hold: '{name}' is still {}", describe_holders(&holders));
                return Err(Failure::new(Code::NotAcquired, message));
            }
            Outcome::NewHolder if args.yes => {
                say(&format!("'{name}' now has a different holder; nothing was done"));
                return Ok(Code::NotAcquired.into());
            }
            // Ask again.
            Outcome::NewHolder => {}
        }
    }
}

/// Shows the holders, and asks whether to break their holds.
fn confirm_break(locks: &Locks, args: &Release, holders: &[Holder]) -> Result<bool, Failure> {
    let name = printable(&args.name);
    let held = describe_first_holders(holders, holders.len());
    say(&format!("'{name}' is {held}; a holder may keep running after its lock is broken"));
    if locks.capabilities().force_release_ends_session {
        say(ENDS_SESSION);
    }
    if holders.len() > 1 {
        say("to break only one hold, add --owner with the id that `pilotman status` shows");
    }
    say_neighbours(locks, args);
    confirm("Break the lock?", "break the lock")
}

/// Names the holders that this URL can't or won't break.
fn say_neighbours(locks: &Locks, args: &Release) {
    for neighbour in pollster::block_on(locks.as_async().neighbours(&args.name, args.kind.primitive())) {
        say(&describe(&neighbour));
    }
}

/// What has become of the holds that the user has agreed to break.
enum Outcome {
    /// They have all ended.
    Broken,
    /// These are still there.
    Survived(Vec<Holder>),
    /// None was broken, and the lock has a holder whom the user hasn't seen.
    NewHolder,
}

impl Outcome {
    /// `spared` are the holds that the backend was to break and hasn't, and `current` those that the lock has now.
    fn judge(broken: &[Holder], spared: &[Holder], current: Vec<Holder>) -> Self {
        let (survivors, newcomers): (Vec<_>, Vec<_>) = current.into_iter().partition(|holder| holder.is_among(spared));
        if broken.is_empty() && !newcomers.is_empty() {
            Self::NewHolder
        } else if survivors.is_empty() {
            Self::Broken
        } else {
            Self::Survived(survivors)
        }
    }
}

/// Returns the failure for a `--lease-id` that names no hold of this lock.
pub(crate) fn lease_has_ended(name: &str) -> Failure {
    let name = printable(name);
    let message = format!(
        "this lease of '{name}' had already ended, so others may have held the lock; if --for was long enough, check \
         the name and the backend"
    );
    Failure::new(Code::Lost, message)
}

/// Says that nobody holds the lock, and names the held locks of other types that share its name.
fn not_held_message(locks: &Locks, name: &str, kind: Kind) -> String {
    let shown = printable(name);
    let requested = kind_name(kind.primitive());
    let hint = |other| {
        let lock_type = Some(kind_name(other)).filter(|lock_type| *lock_type != requested)?;
        let advice = how_to_select(other);
        // An error only costs the hint: the backend may lack this type of lock.
        let holders = actual_holders(other, &locks.inspect(name, other).ok()?.holders);
        (!holders.is_empty())
            .then(|| format!("the {lock_type} '{shown}' is {}; to break it, {advice}\n", describe_holders(&holders)))
    };
    let all = [Primitive::Mutex, Primitive::Write, ANY_PERMIT];
    // As another type, a physical name can cover unrelated locks: PostgreSQL's semaphore 0 includes the key 1.
    let hints: String = if kind.physical { String::new() } else { all.into_iter().filter_map(hint).collect() };
    if hints.is_empty() {
        format!("nobody holds '{shown}'\n")
    } else {
        format!("nobody holds '{shown}' as a {requested}\n{hints}")
    }
}

fn how_to_select(primitive: Primitive) -> &'static str {
    match primitive {
        Primitive::Mutex => "omit -s, -x and --permits",
        Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => "use -x",
        Primitive::Permit(_) => "use --permits N",
    }
}

fn summary<'a>(name: &str, owners: impl Iterator<Item = &'a str>) -> String {
    let lines: String = owners.map(|owner| format!("took '{name}' from {}\n", printable(owner))).collect();
    if lines.is_empty() { format!("'{name}' was already free\n") } else { lines }
}
