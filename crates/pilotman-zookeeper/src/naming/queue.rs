//! Derives holders and waiters from the children of a lock's node. No I/O.

use crate::naming::layout::{Kind, Layout};
use crate::naming::sequence;

/// The node of a holder or waiter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Sibling {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) number: i32,
}

/// Returns the nodes of one queue, oldest first. If their sequence numbers don't determine the order, returns `Err`
/// with the nodes, for the caller to sort.
pub(crate) fn sorted(layout: Layout, kind: Kind, children: &[String]) -> Result<Vec<Sibling>, Vec<Sibling>> {
    let sibling = |name: &String| {
        let (other, number) = layout.parse(name)?;
        kind.shares_queue_with(other).then(|| Sibling { name: name.clone(), kind: other, number })
    };
    let mut siblings: Vec<Sibling> = children.iter().filter_map(sibling).collect();
    if sequence::sort(&mut siblings, |sibling| sibling.number) { Ok(siblings) } else { Err(siblings) }
}

/// The position of a node in its queue.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum QueuePosition {
    /// The node holds the lock.
    Holder,
    /// The node is not in the queue.
    Missing,
    /// Waiting for the node `name` to be deleted.
    Behind { name: String },
    /// Waiting for the waiter `name` to get a permit or leave.
    BehindWaiter { name: String },
    /// First in the queue for a permit, and waiting for any holder to leave. `oldest` is the oldest holder's node.
    First { oldest: Option<String> },
}

impl QueuePosition {
    /// Returns a node that blocks this one.
    pub(crate) fn blocker(&self) -> Option<&str> {
        match self {
            Self::Behind { name } | Self::BehindWaiter { name } => Some(name),
            Self::First { oldest } => oldest.as_deref(),
            Self::Holder | Self::Missing => None,
        }
    }
}

/// Returns the position of the node named `own`. `permits` is a semaphore's limit; other primitives ignore it.
pub(crate) fn position(queue: &[Sibling], own: &str, permits: usize) -> QueuePosition {
    let Some(index) = queue.iter().position(|sibling| sibling.name == own) else { return QueuePosition::Missing };
    let before = &queue[..index];
    match queue[index].kind {
        Kind::Mutex | Kind::Write => match before {
            [] => QueuePosition::Holder,
            [.., last] => QueuePosition::Behind { name: last.name.clone() },
        },
        Kind::Read => match before.iter().rfind(|sibling| sibling.kind == Kind::Write) {
            None => QueuePosition::Holder,
            Some(writer) => QueuePosition::Behind { name: writer.name.clone() },
        },
        Kind::Permit => match before {
            _ if index < permits => QueuePosition::Holder,
            [.., last] if index > permits => QueuePosition::BehindWaiter { name: last.name.clone() },
            _ => QueuePosition::First { oldest: before.first().map(|first| first.name.clone()) },
        },
    }
}

/// Returns how many nodes at the front of the queue hold the lock.
pub(crate) fn holders(queue: &[Sibling], permits: usize) -> usize {
    match queue.first().map(|sibling| sibling.kind) {
        None => 0,
        Some(Kind::Mutex | Kind::Write) => 1,
        Some(Kind::Read) => queue.iter().take_while(|sibling| sibling.kind == Kind::Read).count(),
        Some(Kind::Permit) => queue.len().min(permits),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sorted_queue(names: &[&str], kind: Kind) -> Vec<Sibling> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        sorted(Layout::DotNet, kind, &names).unwrap()
    }

    fn behind(name: &str) -> QueuePosition {
        QueuePosition::Behind { name: name.to_owned() }
    }

    #[test]
    fn oldest_node_holds_the_mutex() {
        let queue = sorted_queue(
            &["lock-0000000003", "read-0000000001", "lock-0000000002", "lock-0000000004", "x"],
            Kind::Mutex,
        );
        assert_eq!(queue.len(), 3);
        assert_eq!(position(&queue, "lock-0000000002", 1), QueuePosition::Holder);
        assert_eq!(position(&queue, "lock-0000000003", 1), behind("lock-0000000002"));
        assert_eq!(position(&queue, "lock-0000000004", 1), behind("lock-0000000003"));
        assert_eq!(position(&queue, "lock-0000000009", 1), QueuePosition::Missing);
        assert_eq!(holders(&queue, 1), 1);
    }

    #[test]
    fn readers_wait_for_the_last_writer_before_them() {
        let names = [
            "read-0000000001",
            "read-0000000002",
            "write-0000000003",
            "read-0000000004",
            "write-0000000005",
            "read-0000000006",
        ];
        let queue = sorted_queue(&names, Kind::Read);
        assert_eq!(position(&queue, names[1], 1), QueuePosition::Holder);
        assert_eq!(position(&queue, names[2], 1), behind(names[1]));
        assert_eq!(position(&queue, names[3], 1), behind(names[2]));
        assert_eq!(position(&queue, names[5], 1), behind(names[4]));
        assert_eq!(holders(&queue, 1), 2);
    }

    #[test]
    fn permits_go_to_the_oldest() {
        let names = ["semaphore-0000000001", "semaphore-0000000002", "semaphore-0000000003", "semaphore-0000000004"];
        let queue = sorted_queue(&names, Kind::Permit);
        assert_eq!(position(&queue, names[1], 2), QueuePosition::Holder);
        assert_eq!(position(&queue, names[2], 2), QueuePosition::First { oldest: Some(names[0].to_owned()) });
        assert_eq!(position(&queue, names[3], 2), QueuePosition::BehindWaiter { name: names[2].to_owned() });
        assert_eq!(holders(&queue, 2), 2);
        assert_eq!(holders(&queue, 9), 4);
    }

    #[test]
    fn writer_waits_for_later_reader_with_lower_number() {
        // To downgrade a write lock, Curator inserts a reader ahead of the waiting writers.
        let names = ["__WRIT__0000000004", "__READ__0000000003"].map(|name| format!("_c_x-{name}"));
        let queue = sorted(Layout::Curator, Kind::Write, &names).unwrap();
        assert_eq!(position(&queue, &names[0], 1), behind(&names[1]));
    }
}
