//! Fencing tokens in a form that can be sent to the protected resource.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

use crate::{Error, ErrorKind, Name, Primitive, Result};

mod gate;
pub use gate::FenceGate;

/// The maximum length of [`Fence::source`] in bytes. It must fit a column in the SQL fence tables.
const MAX_SOURCE_BYTES: usize = 64;

/// A fencing token, together with the name of its lock and its *source*: the backend and the kind of lock.
///
/// A paused holder can resume after losing its lock and write stale data. To prevent that, send a fence with each
/// write. The resource remembers the newest fence of each lock, and rejects older ones with [`ErrorKind::Stale`].
/// Fences are ordered by [epoch](Self::epoch), then by [token](Self::token). The epoch is a number that you raise if
/// the backend loses its token counters. A fence equal to the newest one comes from the same holder, and is accepted.
///
/// Work under a [fenced](crate::Lock::fenced) lock gets its fence from [`FencedHeld::fence`](crate::FencedHeld::fence).
/// It is independent of the guard, and can be sent to another service as a line of text that fits an HTTP header:
///
/// ```
/// # use pilotman_core as pilotman;
/// use pilotman::Fence;
///
/// # fn main() -> pilotman::Result<()> {
/// let fence = Fence::new("invoice:42", "redis/mutex", 1721)?;
/// let header = fence.to_string();
/// assert_eq!(header, "lock=invoice:42&source=redis/mutex&epoch=0&token=1721");
/// assert_eq!(header.parse::<Fence>()?, fence);
/// # Ok(())
/// # }
/// ```
///
/// Use fences only with exclusive locks, such as a mutex or a write lock. With concurrent readers or permits, the
/// newest holder's fence would make the resource reject all the other holders.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(try_from = "Parts", into = "Parts"))]
pub struct Fence {
    lock: Name,
    source: Arc<str>,
    epoch: u32,
    token: u64,
}

impl Fence {
    /// Creates a fence from its parts. Use this if they arrive in separate request fields, or if the token comes from
    /// another lock library. `source` names the backend and the kind of lock; see [`Self::source`].
    ///
    /// # Errors
    ///
    /// `InvalidName` if the lock name is invalid. `Misconfigured` if the source is empty, is longer than 64 bytes, or
    /// contains control characters.
    pub fn new(lock: impl Into<Arc<str>>, source: impl Into<Arc<str>>, token: u64) -> Result<Self> {
        let lock = Name::new(lock)?;
        let source = source.into();
        let refuse = |why: &str| {
            Err(Error::misconfigured(format!("the source of a fencing token {why}"))
                .with_advice("name the lock service and the kind of lock, as in redis/mutex")
                .with_lock(lock.as_str()))
        };
        match &*source {
            "" => refuse("is empty"),
            long if long.len() > MAX_SOURCE_BYTES => refuse("is longer than 64 bytes"),
            text if text.contains(char::is_control) => refuse("has control characters"),
            _ => Ok(Self { lock, source, epoch: 0, token }),
        }
    }

    /// The fence of a hold.
    pub(crate) fn for_hold(lock: &Name, backend: &str, primitive: Primitive, token: u64) -> Self {
        let family = match primitive {
            Primitive::Mutex => "mutex",
            Primitive::Read | Primitive::UpgradeableRead | Primitive::Write => "rw_lock",
            Primitive::Permit(_) => "semaphore",
        };
        Self { lock: lock.clone(), source: format!("{backend}/{family}").into(), epoch: 0, token }
    }

    /// Sets the epoch, which is 0 by default. All writers of a lock must use the same epoch.
    ///
    /// If the lock service loses its counters and issues smaller tokens, increment the epoch in every writer's
    /// configuration. The resource then accepts the new tokens.
    #[must_use]
    pub fn with_epoch(self, epoch: u32) -> Self {
        Self { epoch, ..self }
    }

    /// The name of the lock.
    pub fn lock(&self) -> &str {
        self.lock.as_str()
    }

    /// Returns the backend and the kind of lock, such as `redis/mutex`. Tokens from different sources can't be
    /// compared, so a resource tracks each source separately. All clients of a lock have the same source.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// The epoch of the token: see [`Self::with_epoch`].
    pub fn epoch(&self) -> u32 {
        self.epoch
    }

    /// The fencing token.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Fails if this fence is older than the newest one that the resource has seen, given as `seen_epoch` and
    /// `seen_token`. Use this if your own code stores the newest fence.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Stale`].
    pub fn ensure_current(&self, seen_epoch: u32, seen_token: u64) -> Result<()> {
        if (self.epoch, self.token) >= (seen_epoch, seen_token) {
            return Ok(());
        }
        let show_epochs = (self.epoch, seen_epoch) != (0, 0);
        let shown = |epoch: u32, token: u64| {
            if show_epochs { format!("token {token} of epoch {epoch}") } else { format!("token {token}") }
        };
        let message = format!(
            "the write was rejected: its fencing {} is older than {}, which the resource has already seen ({})",
            shown(self.epoch, self.token),
            shown(seen_epoch, seen_token),
            self.source
        );
        Err(Error::new(ErrorKind::Stale, message)
            .with_advice(
                "stop this work, since another holder has the lock; if the lock service has lost its tokens, raise the epoch",
            )
            .with_lock(self.lock()))
    }
}

/// Formats the fence as a URL query in printable ASCII: `lock=NAME&source=SOURCE&epoch=EPOCH&token=TOKEN`.
impl fmt::Display for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lock = utf8_percent_encode(self.lock(), ESCAPED);
        let source = utf8_percent_encode(&self.source, ESCAPED);
        write!(f, "lock={lock}&source={source}&epoch={}&token={}", self.epoch, self.token)
    }
}

/// Parses the `Display` format. Fields may come in any order, unknown ones are ignored, and the epoch defaults to 0.
impl FromStr for Fence {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let refuse = |why: String| {
            Error::misconfigured(format!("invalid fence: {why}"))
                .with_advice("write it as lock=NAME&source=SOURCE&epoch=EPOCH&token=TOKEN, percent-encoded")
        };
        let mut lock = None;
        let mut source = None;
        let mut epoch = None;
        let mut token = None;
        for part in text.trim().split('&') {
            let (name, value) = part.split_once('=').ok_or_else(|| refuse("a field has no '='".into()))?;
            let field = match name {
                "lock" => &mut lock,
                "source" => &mut source,
                "epoch" => &mut epoch,
                "token" => &mut token,
                _ => continue,
            };
            let value =
                percent_decode(value).ok_or_else(|| refuse(format!("its {name} is not percent-encoded UTF-8")))?;
            if field.replace(value).is_some() {
                return Err(refuse(format!("it has more than one {name}")));
            }
        }
        let required = |value: Option<String>, name: &str| value.ok_or_else(|| refuse(format!("it has no {name}")));
        let lock = required(lock, "lock")?;
        let source = required(source, "source")?;
        let token = required(token, "token")?;
        let token = parse_digits(&token).ok_or_else(|| refuse("its token is not an unsigned 64-bit integer".into()))?;
        let epoch = match epoch {
            Some(epoch) => parse_digits(&epoch).and_then(|epoch| u32::try_from(epoch).ok()),
            None => Some(0),
        };
        let epoch = epoch.ok_or_else(|| refuse("its epoch is not an unsigned 32-bit integer".into()))?;
        Ok(Self::new(lock, source, token)?.with_epoch(epoch))
    }
}

/// Parses a number that consists only of digits. `str::parse` alone would accept a sign.
fn parse_digits(digits: &str) -> Option<u64> {
    digits.parse().ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Everything except the characters that are safe in queries, HTTP headers and quoted shell words.
const ESCAPED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'/').remove(b':').remove(b'@').remove(b'_').remove(b'~');

/// Percent-decodes a field. Accepts `+` for a space, because other encoders produce it.
fn percent_decode(text: &str) -> Option<String> {
    // The decoder would keep an escape such as `%zz` as text, and so name another lock.
    let is_escape = |rest: &str| rest.get(..2).is_some_and(|digits| hex::decode(digits).is_ok());
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    percent_decode_str(&text.replace('+', " ")).decode_utf8().ok().map(Cow::into_owned)
}

/// The serde representation of a fence.
#[cfg(feature = "serde")]
#[derive(serde::Serialize, serde::Deserialize)]
struct Parts {
    lock: String,
    source: String,
    #[serde(default)]
    epoch: u32,
    token: u64,
}

#[cfg(feature = "serde")]
impl From<Fence> for Parts {
    fn from(fence: Fence) -> Self {
        let Fence { lock, source, epoch, token } = fence;
        Self { lock: lock.as_str().to_owned(), source: source.as_ref().to_owned(), epoch, token }
    }
}

#[cfg(feature = "serde")]
impl TryFrom<Parts> for Fence {
    type Error = Error;

    fn try_from(parts: Parts) -> Result<Self> {
        Ok(Self::new(parts.lock, parts.source, parts.token)?.with_epoch(parts.epoch))
    }
}
