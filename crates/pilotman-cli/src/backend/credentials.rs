//! Lets a machine that lacks a backend's certificates and credentials check the rest of its URL.

use super::Backend;
use crate::exit::Failure;

/// The library has one kind of error for every wrong configuration, so only its words show that something is absent.
const SIGNS_OF_ABSENCE: [&str; 9] = [
    "names a file that can't be read",
    "names an environment variable that is not set",
    "no usable certificate authority is known",
    "no storage account is configured",
    "AZURE_CLIENT_SECRET is set, but",
    "variables contain no valid credential",
    "can't get an Entra ID token",
    "there are no AWS credentials",
    "can't get the credentials",
];

/// Each of these options is refused without the other.
const CLIENT_CERTIFICATE: [&str; 2] = ["cert-file", "key-file"];

/// Returns whether the cause of `failure` is that this machine, or this user, lacks a certificate or a credential.
pub(crate) fn are_missing(failure: &Failure) -> bool {
    SIGNS_OF_ABSENCE.iter().any(|sign| failure.message.contains(sign))
}

/// Returns `backend` with a stand-in for the option that `failure` names, if there is one. Never connect to the result.
pub(crate) fn with_stand_in(backend: &Backend, failure: &Failure) -> Option<Backend> {
    let (_, rest) = failure.message.split_once("the option '")?;
    let (missing, _) = rest.split_once('\'')?;
    let format = pilotman::unstable::url_format(&backend.url).ok()?;
    let names_of = |name: &str| {
        let mut options = format.options.iter().copied().flatten();
        options.find(|option| option.names.contains(&name)).map(|option| option.names)
    };
    let missing = names_of(missing)?;
    let is_affected = |names: &[&str]| {
        names == missing || CLIENT_CERTIFICATE.contains(&names[0]) && CLIENT_CERTIFICATE.contains(&missing[0])
    };

    let replace = |pair: &str| match pair.split_once('=').and_then(|(name, _)| names_of(name)) {
        Some(names) if is_affected(names) => stand_in(names),
        _ => Some(pair.to_owned()),
    };
    let (address, query) = backend.url.split_once('?')?;
    let pairs: Vec<_> = query.split('&').filter_map(replace).collect();
    let url = format!("{address}?{}", pairs.join("&"));
    (url != backend.url).then(|| Backend { url, ..backend.clone() })
}

/// Returns `name=value` for the secret that has these names, the first of which takes the secret itself. A certificate
/// is left out instead.
fn stand_in(names: &[&str]) -> Option<String> {
    let is_secret = names.iter().any(|name| name.ends_with("-env"));
    let value = match names[0] {
        "connection-string" => "AccountName%3Dstandin%3BAccountKey%3DStandIn0",
        "sas" => "sv%3D2020-01-01%26sig%3DStandIn0",
        // It is also Base64, as a key must be.
        _ => "StandIn0",
    };
    is_secret.then(|| format!("{}={value}", names[0]))
}
