//! The index of blocking queries, for nodes that share no counter.
//!
//! An index has 53 bits, so that JavaScript and JSON keep it exact. The low 36 bits are a digest of
//! the contents, and only they decide whether a client is up to date. Every node therefore judges
//! an index of another node correctly. The high 17 bits are a generation. It makes the number grow,
//! because clients start again after a lower one.

use serde::Serialize;

const DIGEST_BITS: u32 = 36;
const DIGEST_MASK: u64 = (1 << DIGEST_BITS) - 1;
/// The last generation. The next one is 1 again, which costs each client one more request.
const GENERATION_MAX: u64 = (1 << (53 - DIGEST_BITS)) - 1;

/// The part of the catalog that a query reads. Each topic has an index of its own.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Topic {
    /// Everything, including all checks.
    All,
    /// The nodes with their own checks, and the data centres.
    Nodes,
    /// The names and tags of the services.
    Services,
    /// The instances of one service, with their nodes and checks. See [`Topic::service`].
    Service(String),
}

impl Topic {
    /// Returns the topic of the service `name`, which may be in any case.
    pub fn service(name: &str) -> Self {
        Self::Service(name.to_ascii_lowercase())
    }
}

/// The version of one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Index {
    generation: u64,
    digest: u64,
}

impl Index {
    /// `changes` counts the changes of the catalog on this node.
    pub(crate) fn new(changes: u64, digest: u64) -> Self {
        Self { generation: changes % GENERATION_MAX + 1, digest: digest & DIGEST_MASK }
    }

    /// Returns the number for a client that has sent none. It is at least 1.
    pub fn number(self) -> u64 {
        self.generation << DIGEST_BITS | self.digest
    }

    /// Returns true if a client that has received `known`, from any node, has these contents. Its
    /// query must wait. Never compare the numbers themselves.
    pub fn matches(self, known: u64) -> bool {
        (1..=GENERATION_MAX).contains(&(known >> DIGEST_BITS)) && known & DIGEST_MASK == self.digest
    }

    /// Returns the number for a client that has sent `known`, or 0. It equals `known` if the
    /// contents are unchanged. Otherwise it is higher, whichever node `known` came from.
    pub fn answer(self, known: u64) -> u64 {
        match known >> DIGEST_BITS {
            _ if self.matches(known) => known,
            GENERATION_MAX.. => self.number(),
            theirs => Self { generation: self.generation.max(theirs + 1), digest: self.digest }.number(),
        }
    }
}

/// Binds the number of an index to a site, or undoes that. A query without a data centre reads
/// the site of the node that answers, so its number must not match at a node of another site.
pub fn toggle_site(number: u64, site: &str) -> u64 {
    number ^ (digest(&site) & DIGEST_MASK)
}

/// Returns a digest of `value` that is equal on all nodes.
pub(crate) fn digest(value: &impl Serialize) -> u64 {
    let json = serde_json::to_vec(value).expect("the catalog's maps have text keys");
    u64::from_le_bytes(*blake3::hash(&json).as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_number_that_is_bound_to_a_site_matches_only_there() {
        let index = Index::new(3, 77);
        let sent = toggle_site(index.number(), "dc1");
        assert!(index.matches(toggle_site(sent, "dc1")));
        let elsewhere = toggle_site(sent, "dc2");
        assert!(!index.matches(elsewhere));
        assert!(toggle_site(index.answer(elsewhere), "dc2") > sent);
        assert!(!index.matches(toggle_site(0, "dc1")));
    }
}
