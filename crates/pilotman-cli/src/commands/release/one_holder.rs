//! `pilotman release --force --owner`: breaks the hold of one holder, and spares the others.

use std::slice;

use pilotman::Primitive;
use pilotman::backend::Holder;
use pilotman::blocking::Locks;
use pilotman::pilotman_core::backend::ForceRelease;
use pilotman::unstable::LocksExt;

use super::{ENDS_SESSION, confirm_break, say_neighbours, summary};
use crate::args::Release;
use crate::backend::kinds::{ANY_PERMIT, Kinds};
use crate::exit::{Code, Ending, Failure};
use crate::output::holder::{self, actual_holders, describe_with_id, owner};
use crate::output::{print, say};
use crate::text::printable;

/// A holder, and the primitive that selects its lock.
type Hold = (Primitive, Holder);

pub(super) fn break_hold(locks: &Locks, args: &Release, id: &str) -> Result<Ending, Failure> {
    let name = printable(&args.name);
    let holds = find_holds(locks, args, id)?;
    let (primitive, holder) = select(&holds, &name, id).inspect_err(|_| say_neighbours(locks, args))?;
    let force_release = locks.as_async().backend().extensions().force_release;
    if holder.primitive == Some(Primitive::Read.as_str())
        && force_release.is_some_and(ForceRelease::breaks_readers_together)
    {
        let message = format!(
            "the {} backend can't break one reader of '{name}' without the others; terminate that reader, or use -x \
             without --owner to break all",
            locks.backend_kind()
        );
        return Err(Failure::new(Code::Misconfigured, message));
    }

    let chosen = slice::from_ref(holder);
    if !args.yes && !confirm_break(locks, args, chosen)? {
        say("nothing was done");
        return Ok(Code::NotAcquired.into());
    }
    // Whoever names one hold doesn't expect others to end.
    if args.yes && locks.capabilities().force_release_ends_session {
        say(ENDS_SESSION);
    }

    // Look up the holder's name first: it may exit as soon as its hold is broken.
    let owner = owner(holder);
    if locks.force_release_of(&args.name, *primitive, chosen)?.is_empty() {
        let message = format!(
            "the hold of '{name}' has ended or changed meanwhile, so nothing was done; check `pilotman status`"
        );
        return Err(Failure::new(Code::NotAcquired, message));
    }
    print(&summary(&name, [&*owner].into_iter()))?;
    Ok(Ending::Success)
}

/// Returns the holds that `status` shows with the same options. Fails if the one with `id` may be hidden by an error.
fn find_holds(locks: &Locks, args: &Release, id: &str) -> Result<Vec<Hold>, Failure> {
    let Kinds { selected, others, errors } = Kinds::inspect(locks, &args.name, args.kind)?;
    let asked = args.kind.primitive();
    let holders = if asked == Primitive::Mutex { selected.holders } else { actual_holders(asked, &selected.holders) };
    let with_primitive = |holder: Holder| match holder.primitive {
        _ if asked != Primitive::Mutex || args.kind.physical => (asked, holder),
        None | Some("mutex") => (Primitive::Mutex, holder),
        Some("permit") => (ANY_PERMIT, holder),
        Some(_) => (Primitive::Write, holder),
    };
    let all = holders.into_iter().chain(others.into_iter().flat_map(|(_, lock)| lock.holders));
    let holds: Vec<_> = all.filter(|holder| !holder.is_waiting).map(with_primitive).collect();

    match errors.into_iter().next() {
        Some((_, error)) if !holds.iter().any(|hold| has_id(hold, id)) => Err(error.into()),
        _ => Ok(holds),
    }
}

fn has_id((_, holder): &Hold, id: &str) -> bool {
    holder::id(holder).as_deref() == Some(id)
}

/// Returns the hold with `id`, unless breaking it could break another one.
fn select<'a>(holds: &'a [Hold], name: &str, id: &str) -> Result<&'a Hold, Failure> {
    const MAX_SHOWN: usize = 10;
    let shown_id = printable(id);
    let cant_tell = |what: String| {
        let message = format!("{what}; terminate the process that holds it, or omit --owner to break every hold");
        Failure::new(Code::Misconfigured, message)
    };

    let Some(hold @ (_, holder)) = holds.iter().find(|hold| has_id(hold, id)) else {
        if holds.iter().any(|(_, holder)| holder.is_anonymous) {
            return Err(cant_tell(format!(
                "the backend can't tell who holds '{name}', so no hold has the id {shown_id}"
            )));
        }
        let holders = Vec::from_iter(holds.iter().take(MAX_SHOWN).map(|(_, holder)| describe_with_id(holder)));
        let state = match holds.len().saturating_sub(MAX_SHOWN) {
            _ if holds.is_empty() => "nobody holds it".to_owned(),
            0 => format!("it is held by {}", holders.join("; ")),
            more => format!("it is held by {} and {more} more", holders.join("; ")),
        };
        return Err(Failure::new(Code::NotAcquired, format!("no holder of '{name}' has the id {shown_id}; {state}")));
    };

    // The backend breaks each hold that looks like the given one.
    let looks_alike = |other: &&Hold| has_id(other, id) || other.1.is_among(slice::from_ref(holder));
    match holds.iter().filter(looks_alike).count() {
        1 => Ok(hold),
        count => {
            Err(cant_tell(format!("the backend can't tell {count} holds of '{name}' with the id {shown_id} apart")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permit(owner: &str, token: Option<u64>) -> Hold {
        let mut holder = Holder::default();
        holder.owner = owner.into();
        holder.token = token;
        (ANY_PERMIT, holder)
    }

    #[test]
    fn holds_of_one_process_are_told_apart_only_by_their_tokens() {
        let holds = [permit("a", Some(1)), permit("a", Some(2)), permit("b", None), permit("b", None)];
        let selected = |index: usize| select(&holds, "x", &holder::id(&holds[index].1).unwrap());
        assert_eq!(selected(1).unwrap(), &holds[1]);
        assert_eq!(selected(2).unwrap_err().code, Code::Misconfigured);
    }

    #[test]
    fn anonymous_holder_has_no_id() {
        let mut hold = permit("somebody", None);
        let id = holder::id(&hold.1).unwrap();
        hold.1.is_anonymous = true;
        assert_eq!(describe_with_id(&hold.1), "somebody");
        assert_eq!(select(&[hold], "x", &id).unwrap_err().code, Code::Misconfigured);
    }
}
