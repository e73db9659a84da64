//! The host name, as shown in descriptions of holders.

const MAX_LENGTH: usize = 64;

/// Returns the host name in a form that is safe in keys, paths and headers. Keeps up to 64 ASCII letters, digits and
/// `-._`, and returns the literal `"host"` if nothing is left.
pub fn host_name() -> String {
    sanitized(&system_name())
}

fn sanitized(name: &str) -> String {
    let sanitized = name.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_'));
    let sanitized: String = sanitized.take(MAX_LENGTH).collect();
    if sanitized.is_empty() { "host".to_owned() } else { sanitized }
}

#[cfg(unix)]
fn system_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(not(unix))]
fn system_name() -> String {
    std::env::var("COMPUTERNAME").unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_name_has_no_special_characters() {
        assert_eq!(sanitized("web-1.example_a"), "web-1.example_a");
        assert_eq!(sanitized("a b:c|d/\u{e9}\n"), "abcd");
        assert_eq!(sanitized("::"), "host");
        assert_eq!(sanitized(&"x".repeat(100)).len(), MAX_LENGTH);
        assert!(!host_name().is_empty());
    }
}
