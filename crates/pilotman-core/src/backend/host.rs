//! The identity of this host and its users.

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

/// Maps `uid` to the parent user namespace: root inside a container can be any user outside it. Returns `uid` itself if
/// the mapping is unknown.
pub fn parent_namespace_uid(uid: u32) -> u32 {
    mapped_uid(uid, &std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default())
}

fn mapped_uid(uid: u32, uid_map: &str) -> u32 {
    let outer = |line: &str| {
        let mut numbers = line.split_whitespace().map_while(|number| number.parse::<u32>().ok());
        let inner = numbers.next()?;
        let outer = numbers.next()?;
        let count = numbers.next()?;
        let offset = uid.checked_sub(inner).filter(|offset| *offset < count)?;
        outer.checked_add(offset)
    };
    uid_map.lines().find_map(outer).unwrap_or(uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uid_is_mapped_to_parent_namespace() {
        let uid_map = "         0       1000          1\n         1     100000      65536\n";
        for (inner, outer) in [(0, 1000), (1, 100_000), (65536, 165_535), (65537, 65537)] {
            assert_eq!(mapped_uid(inner, uid_map), outer);
        }
        assert_eq!(mapped_uid(7, "         0          0 4294967295\n"), 7);
        assert_eq!(mapped_uid(7, ""), 7);
    }

    #[test]
    fn host_name_has_no_special_characters() {
        assert_eq!(sanitized("web-1.example_a"), "web-1.example_a");
        assert_eq!(sanitized("a b:c|d/\u{e9}\n"), "abcd");
        assert_eq!(sanitized("::"), "host");
        assert_eq!(sanitized(&"x".repeat(100)).len(), MAX_LENGTH);
        assert!(!host_name().is_empty());
    }
}
