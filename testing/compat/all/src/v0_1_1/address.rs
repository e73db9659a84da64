//! What 0.1.1 added to `pilotman_core::address`.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use compat_support::{implements, typed};
use pilotman_core::address::secret::Secret;
use pilotman_core::address::tls::{Identity, Pem};
use pilotman_core::address::{Address, EndpointList, Query, Reloadable, UrlFormat, UrlOption};
use pilotman_core::backend::Backend;
use pilotman_core::{LockOptions, NameRule, Result};
use url::Url;

pub fn address() {
    implements!(Address: Clone + Debug);
    let _: fn(&Address) -> &Url = |value| &value.url;
    let _: fn(&Address) -> &Query = |value| &value.query;
    let _: fn(&Address) -> Result<Vec<String>> = Address::hosts;
    let _: fn(&str) -> Result<Address> = Address::parse;
    let _: fn(&str) -> Result<Address> = Address::parse_with_hosts;
    let _: fn(&Address) -> Result<Option<String>> = Address::password;
    let _: fn(&Address) -> Result<String> = Address::path;
    let _: fn(&Address) -> Result<Vec<String>> = Address::segments;
    let _: fn(&Address) -> Result<Option<String>> = Address::username;
}

pub fn endpoint_list() {
    implements!(EndpointList<'static>: Debug);
}

pub fn endpoint_list_parts<'a>() {
    let _ = |endpoints: Vec<(&'a str, Option<u16>)>, options: Vec<&'a str>| EndpointList { endpoints, options };
}

pub fn endpoint_list_parse<'a>(text: &'a str) {
    typed::<Option<EndpointList<'a>>>(<EndpointList<'a>>::parse(text));
}

const _: &[UrlOption] = pilotman_core::address::LOCK_OPTIONS;

pub fn query() {
    implements!(Query: Clone + Debug);
    let _: fn(Query) -> Result<()> = Query::finish;
    let _: fn(&Query) -> Option<String> = Query::first_remaining;
    let _: fn(&Query) -> Vec<&'static str> = Query::known_names;
    let _: fn(Vec<(String, String)>) -> Query = Query::new;
    let _: fn(&Query, &[&str], &str, &'static str) -> Result<()> = Query::refuse;
    let _: fn(&Query, &'static str) -> Result<()> = Query::refuse_lock_options;
    let _: fn(&mut Query, UrlOption) -> Option<String> = Query::take;
    let _: fn(&mut Query, UrlOption) -> Vec<(&'static str, String)> = Query::take_all;
    let _: fn(&mut Query, UrlOption) -> Result<Option<bool>> = Query::take_bool;
    let _: fn(&mut Query, UrlOption) -> Result<bool> = Query::take_dotnet;
    let _: fn(&mut Query, UrlOption) -> Result<Option<Duration>> = Query::take_duration;
    let _: fn(&mut Query, &str, &str) -> bool = Query::take_exact;
    let _: fn(&mut Query) -> Result<LockOptions> = Query::take_lock_options;
    let _: fn(&mut Query, UrlOption) -> Result<Option<NameRule>> = Query::take_names;
    let _: fn(&mut Query, UrlOption) -> Result<Option<u32>> = Query::take_number;
    let _: fn(&mut Query, UrlOption, Option<String>, &str) -> Result<Option<String>> = Query::take_or;
    let _: fn(&mut Query, UrlOption) -> Result<Option<u32>> = Query::take_share;
    let _: fn(&mut Query, UrlOption) -> Option<String> = Query::take_word;
}

pub fn reloadable() {
    implements!(Reloadable: Clone + Debug);
    let _: fn(&'static str, String, u64) -> Reloadable = Reloadable::file;
    let _: fn(&Reloadable) -> Result<Vec<u8>> = Reloadable::read;
}

pub fn url_format() {
    implements!(UrlFormat: Clone + Copy + Debug);
    let _ = |kind: &'static str,
             schemes: &'static [&'static str],
             forms: &'static [(&'static str, &'static str)],
             options: &'static [&'static [UrlOption]],
             parse: fn(&str) -> Result<Address>,
             create: fn(&mut Address) -> Result<Arc<dyn Backend>>| UrlFormat {
        kind,
        schemes,
        forms,
        options,
        parse,
        create,
    };
    let _: fn(&UrlFormat, &str) -> Result<Address> = UrlFormat::address;
    let _: fn(&UrlFormat, &str) -> Result<(Arc<dyn Backend>, LockOptions)> = UrlFormat::open;
}

pub fn url_format_read<T>(this: &UrlFormat, url: &str, read: fn(&mut Address) -> Result<T>) {
    typed::<Result<T>>(UrlFormat::read::<T>(this, url, read));
}

pub fn url_option() {
    implements!(UrlOption: Clone + Copy + Debug + Eq + PartialEq);
    let _ = |names: &'static [&'static str], default: &'static str, description: &'static str| UrlOption {
        names,
        default,
        description,
    };
}

pub fn normalize_pem() {
    let _: fn(&[u8]) -> String = pilotman_core::address::normalize_pem;
}

pub fn parse_duration() {
    let _: fn(&str) -> Result<Duration> = pilotman_core::address::parse_duration;
}

const _: &[UrlOption] = pilotman_core::address::secret::LOGIN_OPTIONS;

const _: UrlOption = pilotman_core::address::secret::PASSWORD;

pub fn secret() {
    implements!(Secret: Clone + Debug);
    let _ = |value: Secret| match value {
        Secret::Given(value) => typed::<String>(value),
        Secret::Variable(value) => typed::<Reloadable>(value),
        Secret::File(value) => typed::<Reloadable>(value),
    };
    let _: fn(&Secret) -> Result<String> = Secret::read;
}

pub fn secret_find() {
    let _: fn(&mut Query, UrlOption, Option<String>) -> Result<Option<Secret>> = pilotman_core::address::secret::find;
}

pub fn secret_take() {
    let _: fn(&mut Query, UrlOption, Option<String>) -> Result<Option<String>> = pilotman_core::address::secret::take;
}

pub fn secret_take_username() {
    let _: fn(&mut Query, Option<String>) -> Result<Option<String>> = pilotman_core::address::secret::take_username;
}

pub fn show_duration() {
    let _: fn(Duration) -> String = pilotman_core::address::show_duration;
}

pub fn split_scheme() {
    let _: fn(&str) -> Option<(&str, &str)> = pilotman_core::address::split_scheme;
}

pub fn tls_identity_type() {
    implements!(Identity: Clone + Debug);
    let _: fn(&Identity) -> Result<(Vec<u8>, Vec<u8>)> = Identity::read;
}

const _: u64 = pilotman_core::address::tls::MAX_PEM_SIZE;

pub fn tls_pem() {
    implements!(Pem: Clone + Debug);
    let _: fn(&Pem) -> Result<Vec<u8>> = Pem::read;
}

pub fn tls_authorities() {
    let _: fn(&mut Query, UrlOption) -> Result<Option<Pem>> = pilotman_core::address::tls::authorities;
}

pub fn tls_identity() {
    let _: fn(&mut Query, UrlOption, UrlOption) -> Result<Option<Identity>> = pilotman_core::address::tls::identity;
}

pub fn unquote() {
    let _: fn(&str) -> &str = pilotman_core::address::unquote;
}

const _: UrlFormat = pilotman_core::memory::URL_FORMAT;
