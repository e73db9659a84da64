//! The votes of a quorum.

use std::fmt;

use crate::Error;

/// How each node of a quorum voted. Single-server backends have no votes.
///
/// [`Guard::votes`](crate::Guard::votes) returns them, and so does [`Error::votes`] after an acquire that failed.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Votes {
    /// The number of nodes that must grant the lock.
    pub needed: usize,
    /// The nodes, in the order of the configuration.
    pub nodes: Vec<NodeVote>,
}

/// The vote of one node.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeVote {
    /// The node, as named in the configuration.
    pub node: String,
    /// Its answer.
    pub vote: Vote,
}

/// The answer of a node.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Vote {
    /// The node granted the lock.
    Granted,
    /// Others hold the lock on this node.
    Conflicted,
    /// The node answered, but is quarantined because it may have lost earlier locks. Its vote doesn't count.
    SetAside,
    /// The node could not be reached, or refused the request.
    Failed(Error),
    /// The node had not answered by the time the outcome was decided.
    Open,
}

/// The overall result of the nodes' votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Verdict {
    /// Enough nodes granted the lock.
    Acquired,
    /// Others hold the lock on too many nodes. Some nodes may not have answered yet, because an acquire doesn't wait
    /// for votes that can't change the result.
    Conflicted,
    /// Too few nodes answered, not counting quarantined ones.
    NoQuorum,
}

impl Votes {
    /// Collects the nodes' votes. `needed` is the number of nodes that must grant the lock.
    pub fn new(needed: usize, nodes: impl IntoIterator<Item = (String, Vote)>) -> Self {
        Self { needed, nodes: nodes.into_iter().map(|(node, vote)| NodeVote { node, vote }).collect() }
    }

    fn count(&self, predicate: impl Fn(&Vote) -> bool) -> usize {
        self.nodes.iter().filter(|node| predicate(&node.vote)).count()
    }

    /// Returns the number of nodes that granted the lock.
    pub fn granted(&self) -> usize {
        self.count(|vote| matches!(vote, Vote::Granted))
    }

    /// Returns the number of nodes on which others hold the lock.
    pub fn conflicted(&self) -> usize {
        self.count(|vote| matches!(vote, Vote::Conflicted))
    }

    /// Returns the number of nodes that were unreachable, refused the request, or are in quarantine.
    pub fn failed(&self) -> usize {
        self.count(|vote| matches!(vote, Vote::Failed(_) | Vote::SetAside))
    }

    /// Returns the overall result.
    pub fn verdict(&self) -> Verdict {
        let granted = self.granted();
        let conflicted = self.conflicted();
        let pending = self.count(|vote| matches!(vote, Vote::Open));
        // The conflicts alone rule out a quorum, however the pending nodes vote.
        let is_quorum_impossible = conflicted + self.needed > self.nodes.len();
        match granted + conflicted {
            _ if granted >= self.needed => Verdict::Acquired,
            answered if answered >= self.needed || is_quorum_impossible && answered + pending >= self.needed => {
                Verdict::Conflicted
            }
            _ => Verdict::NoQuorum,
        }
    }
}

impl Verdict {
    /// Returns the stable lower-case name used in logs.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Acquired => "acquired",
            Self::Conflicted => "conflicted",
            Self::NoQuorum => "no_quorum",
        }
    }
}

impl fmt::Display for Vote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Granted => f.write_str("granted"),
            Self::Conflicted => f.write_str("held by others"),
            Self::SetAside => f.write_str("quarantined"),
            Self::Failed(error) => write!(f, "{error}"),
            Self::Open => f.write_str("no answer yet"),
        }
    }
}

impl fmt::Display for Votes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} nodes granted it, {} needed", self.granted(), self.nodes.len(), self.needed)?;
        for (index, NodeVote { node, vote }) in self.nodes.iter().enumerate() {
            write!(f, "{}{node}: {vote}", if index == 0 { " (" } else { "; " })?;
        }
        if self.nodes.is_empty() { Ok(()) } else { f.write_str(")") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn votes(nodes: &[Vote]) -> Votes {
        Votes::new(
            nodes.len() / 2 + 1,
            nodes.iter().enumerate().map(|(index, vote)| (format!("n{index}"), vote.clone())),
        )
    }

    #[test]
    fn verdict_follows_redlock() {
        let failed = || Vote::Failed(Error::unavailable("down"));
        let verdict_for = |nodes: &[Vote]| votes(nodes).verdict();
        assert_eq!(verdict_for(&[Vote::Granted, Vote::Granted, failed()]), Verdict::Acquired);
        assert_eq!(verdict_for(&[Vote::Granted, Vote::Conflicted, failed()]), Verdict::Conflicted);
        assert_eq!(verdict_for(&[Vote::Granted, failed(), failed()]), Verdict::NoQuorum);
        assert_eq!(verdict_for(&[Vote::Granted, Vote::SetAside, failed()]), Verdict::NoQuorum);
        assert_eq!(
            verdict_for(&[Vote::Granted, Vote::Granted, Vote::Conflicted, Vote::Conflicted]),
            Verdict::Conflicted
        );
        assert_eq!(verdict_for(&[Vote::Conflicted, failed()]), Verdict::NoQuorum);
    }

    #[test]
    fn pending_votes_matter_only_if_they_can_change_the_verdict() {
        let verdict_for = |nodes: &[Vote]| votes(nodes).verdict();
        assert_eq!(
            verdict_for(&[Vote::Conflicted, Vote::Open]),
            Verdict::Conflicted,
            "the pending vote can't change the result"
        );
        assert_eq!(verdict_for(&[Vote::Conflicted, Vote::Open, Vote::Open]), Verdict::NoQuorum);
        assert_eq!(verdict_for(&[Vote::Conflicted, Vote::Conflicted, Vote::Open, Vote::Open]), Verdict::Conflicted);
        let failed = Vote::Failed(Error::unavailable("down"));
        assert_eq!(verdict_for(&[Vote::Conflicted, Vote::Conflicted, Vote::Open, failed]), Verdict::Conflicted);
        assert_eq!(verdict_for(&[Vote::Granted, Vote::Open]), Verdict::NoQuorum);
    }

    #[test]
    fn a_summary_names_each_node() {
        let shown = votes(&[Vote::Granted, Vote::Conflicted, Vote::Open]).to_string();
        assert_eq!(shown, "1 of 3 nodes granted it, 2 needed (n0: granted; n1: held by others; n2: no answer yet)");
    }
}
