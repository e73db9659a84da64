//! `pilotman backends`: lists all backends, and shows the capabilities of the ones that this build includes.

use pilotman::pilotman_core::address::{LOCK_OPTIONS, UrlFormat, UrlOption};
use pilotman::{BackendInfo, Capabilities, Fencing, Waiting};
use serde_json::{Value, json};

use crate::args::Backends;
use crate::exit::{Ending, Failure};
use crate::output::columns::render;
use crate::output::layout::wrap;
use crate::output::{print, print_json};
use crate::text::{format_duration, millis};

pub(crate) fn backends(args: &Backends) -> Result<Ending, Failure> {
    let all = pilotman::backends();
    if args.json {
        print_json(&all.iter().map(as_json).collect())?;
    } else {
        print(&as_text(&all))?;
    }
    Ok(Ending::Success)
}

/// Two tables, so that the page fits 80 columns.
fn as_text(all: &[BackendInfo]) -> String {
    let (mut urls, mut locks) = (Vec::new(), Vec::new());
    let mut notes = String::new();
    for info in all {
        let freed = info.capabilities.as_ref().map_or("-".into(), dead_holder_recovery);
        urls.push([info.kind, info.example_url, &freed].map(str::to_owned));
        let note = match &info.capabilities {
            Some(caps) => {
                let lease = caps.lease.and_then(|bounds| bounds.default).map_or("-".into(), format_duration);
                let kinds = primitives(caps).join(" ");
                locks.push([info.kind, &kinds, fencing(caps), &lease, waiting(caps)].map(str::to_owned));
                caps.unverified.map(|unverified| format!("not verified: {unverified}"))
            }
            None => Some(format!("not in this build; cargo feature '{}'", info.feature)),
        };
        notes.extend(note.map(|note| wrap(&format!("{}: ", info.kind), &note, 2, 80)));
    }
    let urls = render(["BACKEND", "URL", "DEAD HOLDER FREED"], &urls);
    let locks = render(["BACKEND", "LOCKS", "TOKENS", "LEASE", "WAITING"], &locks);
    [urls, locks, notes].join("\n")
}

fn primitives(caps: &Capabilities) -> Vec<&'static str> {
    [("mutex", caps.mutex), ("rw", caps.rw_lock), ("upgradeable", caps.upgradeable), ("semaphore", caps.semaphore)]
        .into_iter()
        .filter_map(|(name, is_supported)| is_supported.then_some(name))
        .collect()
}

fn fencing(caps: &Capabilities) -> &'static str {
    match caps.fencing {
        Fencing::None => "never",
        Fencing::OnRequest => "on request",
        Fencing::Always => "always",
        _ => "see the documentation",
    }
}

fn waiting(caps: &Capabilities) -> &'static str {
    match caps.waiting {
        Waiting::Queue => "queue",
        Waiting::Watch => "woken",
        Waiting::Poll => "polling",
        _ => "see the documentation",
    }
}

fn dead_holder_recovery(caps: &Capabilities) -> String {
    match (caps.lease.and_then(|bounds| bounds.default), caps.frees_dead_holder_within) {
        (Some(_), _) => "on lease expiry".into(),
        (None, within) if within.is_zero() => "at once".into(),
        (None, within) => format!("within {}", format_duration(within)),
    }
}

fn as_json(info: &BackendInfo) -> Value {
    json!({
        "kind": info.kind,
        "schemes": info.schemes,
        "example_url": info.example_url,
        "feature": info.feature,
        "built": info.built,
        "capabilities": info.capabilities.as_ref().map(capabilities),
        "urls": info.url_format.map(urls),
    })
}

fn urls(format: &UrlFormat) -> Value {
    let form = |(form, description): &(&str, &str)| json!({"form": form, "description": description});
    let option = |option: &UrlOption| json!({"names": option.names, "default": option.default, "description": option.description});
    json!({
        "forms": Value::from_iter(format.forms.iter().map(form)),
        "options": Value::from_iter(format.options.concat().iter().map(option)),
        "lock_options": Value::from_iter(LOCK_OPTIONS.iter().map(option)),
    })
}

fn capabilities(caps: &Capabilities) -> Value {
    let claims = caps.claims().into_iter().map(|(name, is_supported)| (name.to_owned(), json!(is_supported)));
    let mut all = Value::Object(claims.collect());
    all["detach"] = json!(caps.detach);
    all["fencing"] = json!(fencing(caps));
    all["fencing_scope"] = json!(caps.fencing_scope);
    all["waiting"] = json!(waiting(caps));
    all["lease_ms"] = json!(caps.lease.map(|bounds| json!({
        "min": millis(bounds.min),
        "max": millis(bounds.max),
        "default": bounds.default.map(millis),
    })));
    all["frees_dead_holder_within_ms"] = json!(millis(caps.frees_dead_holder_within));
    all["unverified"] = json!(caps.unverified);
    all
}
