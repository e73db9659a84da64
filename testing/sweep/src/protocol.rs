//! Just enough of each wire protocol to recognize a request in the next run.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Redis,
    Postgres,
    MySql,
    Tds,
    ZooKeeper,
    Http,
    MongoDb,
    /// etcd's calls. A request is the name of its method, a space and its message, as [`crate::grpc`] reports it.
    Grpc,
}

impl Protocol {
    /// Returns a word for the request that depends on no name or id.
    pub(crate) fn kind(self, request: &[u8]) -> String {
        let text = printable(request).to_ascii_lowercase();
        let kind = match (self, request) {
            (Self::Postgres, [0 | b'p', ..]) | (Self::MySql, [_, _, _, 1..=255, ..]) | (Self::Tds, [16 | 18, ..]) => {
                "login"
            }
            (Self::Postgres, [b'X', ..]) | (Self::MySql, [1, 0, 0, 0, 1]) => "close",
            (Self::Postgres | Self::MySql | Self::Tds, _) => {
                let words = ["pg_locks", "unlock", "release", "insert", "update", "delete", "rollback", "lock"];
                words.into_iter().find(|word| text.contains(word)).unwrap_or("query")
            }
            (Self::ZooKeeper, [_, _, _, _, 0, 0, 0, 0, ..]) => "login",
            (Self::ZooKeeper, [_, _, _, _, _, _, _, _, _, _, _, operation, ..]) => match operation {
                1 | 15 | 19 | 21 => "create",
                2 => "delete",
                3 | 4 => "get",
                5 => "set",
                8 | 12 => "children",
                11 => "ping",
                14 | 22 => "multi",
                245 => "close",
                _ => "request",
            },
            (Self::Http, _) if text.contains("watch=true") => "watch",
            (Self::Http, _) => first_word(text.split("x-ms-lease-action:").nth(1).unwrap_or(&text)),
            // The command is the name of the first field, which follows the header, the body's length and a type.
            (Self::MongoDb, _) => {
                let name = request.iter().skip(26).take_while(|byte| **byte != 0);
                return name.map(|byte| char::from(byte.to_ascii_lowercase())).collect();
            }
            (Self::Redis, [b'*', ..]) | (Self::Grpc, _) => first_word(&text),
            (Self::Redis | Self::ZooKeeper, _) => "request",
        };
        kind.to_owned()
    }

    /// Returns whether the request is about the lock. The first such request ends the client's first login.
    pub(crate) fn mentions(self, request: &[u8], lock: &str) -> bool {
        let text = printable(request);
        match self {
            // The login has the lock's name as a label, and an advisory lock's key is a hash.
            Self::Postgres => request.first() != Some(&0) && (text.contains(lock) || text.contains("pg_try_advisory")),
            // The login also takes locks, to mark its database.
            Self::MySql => text.contains("ELSE GET_LOCK("),
            // A lease has no name, and each attempt begins with one.
            Self::Grpc => text.contains(lock) || text.starts_with("LeaseGrant"),
            _ => text.contains(lock),
        }
    }

    /// Returns whether a part of the request is missing. The other clients send a request in one write.
    pub(crate) fn is_partial(self, request: &[u8]) -> bool {
        if self == Self::MongoDb {
            return request.first_chunk().is_none_or(|length| request.len() < u32::from_le_bytes(*length) as usize);
        }
        if self != Self::Http {
            return false;
        }
        let Some(end) = request.windows(4).position(|bytes| bytes == b"\r\n\r\n") else { return true };
        let head = String::from_utf8_lossy(&request[..end]).to_ascii_lowercase();
        let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
        request.len() < end + 4 + length.unwrap_or(0)
    }
}

fn first_word(text: &str) -> &str {
    text.split(|c: char| !c.is_ascii_alphabetic()).find(|word| !word.is_empty()).unwrap_or("request")
}

/// Returns the text at the start of a message, on one line. Omitting zeros makes UTF-16 readable too.
pub(crate) fn printable(message: &[u8]) -> String {
    let mut text = String::new();
    for &byte in &message[..message.len().min(4096)] {
        match byte {
            b'!'..=b'~' => text.push(char::from(byte)),
            1.. if !text.ends_with(' ') => text.push(' '),
            _ => {}
        }
    }
    text
}
