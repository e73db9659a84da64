//! What 0.1.1 added to `pilotman-os`.

use pilotman::os::OsOptions;
use pilotman_core::Result;
use pilotman_core::address::UrlFormat;

pub fn os_options() {
    let _: fn(&str) -> Result<OsOptions> = OsOptions::from_url;
}

const _: UrlFormat = pilotman::os::URL_FORMAT;
