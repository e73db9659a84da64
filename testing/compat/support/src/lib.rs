//! What the signatures are held with.

use std::borrow::Cow;
use std::path::PathBuf;
use std::sync::Arc;

/// A text of the user's own type: an argument that takes it takes everything that converts as it does.
#[derive(Clone)]
pub struct Text(pub String);

impl AsRef<str> for Text {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl From<Text> for String {
    fn from(text: Text) -> Self {
        text.0
    }
}

impl From<Text> for Vec<u8> {
    fn from(text: Text) -> Self {
        text.0.into_bytes()
    }
}

impl From<Text> for Cow<'static, str> {
    fn from(text: Text) -> Self {
        text.0.into()
    }
}

impl From<Text> for Arc<str> {
    fn from(text: Text) -> Self {
        text.0.into()
    }
}

impl From<Text> for PathBuf {
    fn from(text: Text) -> Self {
        text.0.into()
    }
}

/// Holds what an `async` function returns, and that the future can be spawned.
pub fn future<T>(future: impl Future<Output = T> + Send) {
    drop(future);
}

/// Holds the type of a value.
pub fn typed<T>(value: T) {
    drop(value);
}

/// Holds which traits a type has, beside `Send`, `Sync` and `Unpin`.
#[macro_export]
macro_rules! implements {
    ($type:ty: $($bounds:tt)+) => {
        const _: fn() = || {
            fn check<T: Send + Sync + Unpin + $($bounds)+>() {}
            check::<$type>();
        };
    };
}

/// Like [`future`], for a function whose arguments need not be `Send`.
pub fn local_future<T>(future: impl Future<Output = T>) {
    drop(future);
}
