//! Lets a backend declare its URL format and options.

use std::sync::Arc;

use super::{Address, slips, split_scheme};
use crate::backend::Backend;
use crate::{Error, LockOptions, Result};

/// A URL query option. Declare it with [`url_options!`](crate::url_options).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UrlOption {
    /// The option's alternative names. A URL must not use more than one of them.
    pub names: &'static [&'static str],
    /// Its default, in Markdown; empty if it has none.
    pub default: &'static str,
    /// What it does, in Markdown.
    pub description: &'static str,
}

/// Declares a [`UrlOption`](crate::address::UrlOption) constant for each option, and a list of them all.
///
/// The doc comment of an option is its description in the generated tables.
///
/// ```
/// pilotman_core::url_options! {
///     const OPTIONS;
///     /// The time limit for connecting.
///     CONNECT_TIMEOUT = "connect-timeout" | "timeout", default "5 s";
/// }
/// assert_eq!(OPTIONS, [CONNECT_TIMEOUT]);
/// ```
#[macro_export]
macro_rules! url_options {
    (
        $(#[$attribute:meta])* $list_visibility:vis const $list:ident;
        $($(#[doc = $doc:literal])+ $visibility:vis $option:ident = $($name:literal)|+ $(, default $default:literal)?;)+
    ) => {
        $(#[$attribute])*
        $list_visibility const $list: &[$crate::address::UrlOption] = &[$($option),+];
        $(
            $(#[doc = $doc])+
            $visibility const $option: $crate::address::UrlOption = $crate::address::UrlOption {
                names: &[$($name),+],
                default: concat!($($default)?),
                description: concat!($($doc),+).trim_ascii(),
            };
        )+
    };
}

/// A backend's URL format: its documentation and its parsing functions.
#[derive(Debug, Clone, Copy)]
pub struct UrlFormat {
    /// The backend's stable lower-case name.
    pub kind: &'static str,
    /// The schemes, in lower case and without `://`.
    pub schemes: &'static [&'static str],
    /// Each form that the address can take, and a Markdown description of that form.
    pub forms: &'static [(&'static str, &'static str)],
    /// The backend's option lists, excluding [`LOCK_OPTIONS`](super::LOCK_OPTIONS).
    pub options: &'static [&'static [UrlOption]],
    /// Parses an address. Most backends use [`Address::parse`] or [`Address::parse_with_hosts`].
    pub parse: fn(&str) -> Result<Address>,
    /// Removes the backend's options from the address, and uses them to create the backend without connecting.
    pub create: fn(&mut Address) -> Result<Arc<dyn Backend>>,
}

impl UrlFormat {
    /// Creates a backend from a URL. Also returns the lock options that the URL sets.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, another backend's scheme, or an unknown option.
    pub fn open(&self, url: &str) -> Result<(Arc<dyn Backend>, LockOptions)> {
        let mut address = self.address(url)?;
        let options = address.query.take_lock_options()?;
        let backend = (self.create)(&mut address).map_err(|error| error.with_backend(self.kind))?;
        address.query.finish()?;
        Ok((backend, options))
    }

    /// Parses a URL into typed options using `read`. Backends use this to implement `from_url`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, another backend's scheme, an unknown option, or a lock option such as
    /// `lease`.
    pub fn read<T>(&self, url: &str, read: fn(&mut Address) -> Result<T>) -> Result<T> {
        let mut address = self.address(url)?;
        address.query.refuse_lock_options("set it on the builder, or pass the URL to Locks::connect")?;
        let options = read(&mut address).map_err(|error| error.with_backend(self.kind))?;
        address.query.finish()?;
        Ok(options)
    }

    /// Parses an address of this backend.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, another backend's scheme, or a slip such as a second `?`.
    pub fn address(&self, url: &str) -> Result<Address> {
        // A connection string has no scheme, and other rules.
        let Some((scheme, rest)) = split_scheme(url) else { return (self.parse)(url) };
        if !self.schemes.iter().any(|known| known.eq_ignore_ascii_case(scheme)) {
            return Err(Error::misconfigured(format!("this URL is not for the {} backend", self.kind))
                .with_advice(format!("start it with {}://", self.schemes.join(":// or "))));
        }
        let address = (self.parse)(url)?;
        slips::check(rest, self.options).map_err(|error| error.with_backend(self.kind))?;
        Ok(address)
    }
}
