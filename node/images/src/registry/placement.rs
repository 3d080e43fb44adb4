//! Chooses the members that hold a blob. It does no I/O.
//!
//! Free disk space counts first, then a second site, then a hash of the digest and the node's id.

use crate::blobs::order;
use oci::Digest;
use p2p::NodeId;

/// A live member.
#[derive(Debug, Clone)]
pub(super) struct Candidate {
    pub(super) id: NodeId,
    pub(super) site: String,
    /// The bytes that it can take before its disk runs low.
    pub(super) spare_bytes: u64,
}

/// The choices for one blob.
#[derive(Debug, Clone, Copy)]
pub(super) struct Placement<'a> {
    pub(super) members: &'a [Candidate],
    pub(super) digest: Digest,
    pub(super) size: u64,
}

impl<'a> Placement<'a> {
    /// Returns the best member for a copy besides those of `holders`, among the eligible ones.
    pub(super) fn next(self, holders: &[NodeId], is_eligible: impl Fn(NodeId) -> bool) -> Option<&'a Candidate> {
        let others = self.members.iter().filter(|member| !holders.contains(&member.id) && is_eligible(member.id));
        let subject = self.digest.to_string();
        others.min_by_key(|member| {
            (member.spare_bytes <= self.size, self.has_site(holders, &member.site), order(&subject, member.id))
        })
    }

    /// Returns a member with space at a site of `holders`, if `chosen` is at another site.
    pub(super) fn nearer(self, holders: &[NodeId], chosen: &Candidate) -> Option<NodeId> {
        let is_near = |member: &Candidate| self.has_site(holders, &member.site);
        let best = self.next(holders, |id| self.members.iter().any(|member| member.id == id && is_near(member)))?;
        (!is_near(chosen) && best.spare_bytes > self.size).then_some(best.id)
    }

    /// Returns true if two other `holders` are a better pair than any with `member`.
    pub(super) fn is_surplus(self, holders: &[NodeId], member: NodeId) -> bool {
        let other = |kept: &[NodeId]| self.next(kept, |id| holders.contains(&id)).filter(|own| own.id != member);
        holders.contains(&member) && other(&[]).is_some_and(|first| other(&[first.id]).is_some())
    }

    /// Returns a member with space at another site, if all `holders` are at one.
    pub(super) fn second_site(self, holders: &[NodeId]) -> Option<NodeId> {
        let mut sites = self.members.iter().filter(|member| holders.contains(&member.id)).map(|member| &member.site);
        let first = sites.next()?;
        let best = self.next(holders, |_| true)?;
        (sites.all(|site| site == first) && best.site != *first && best.spare_bytes > self.size).then_some(best.id)
    }

    fn has_site(self, holders: &[NodeId], site: &str) -> bool {
        self.members.iter().any(|member| member.site == site && holders.contains(&member.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_copies_stay_at_two_sites_on_disks_with_space() {
        let members = [(0, "a", 9), (1, "a", 9), (2, "a", 9), (3, "b", 1), (4, "b", 9)]
            .map(|(id, site, spare_bytes)| Candidate { id: NodeId(id), site: site.to_owned(), spare_bytes });
        for (content, count) in (0..50_u8).zip((1..6).cycle()) {
            let placement = Placement { members: &members, digest: Digest::sha256(&[content]), size: 5 };
            assert_eq!(placement.next(&[NodeId(0)], |_| true).unwrap().id, NodeId(4));
            let nearer = |holder: usize, chosen: usize| placement.nearer(&[members[holder].id], &members[chosen]);
            assert_eq!([nearer(3, 0), nearer(4, 0), nearer(0, 1)], [Some(NodeId(4)), None, None]);
            let holders: Vec<NodeId> = (0..count).map(NodeId).collect();
            assert_eq!(placement.second_site(&holders), (count < 4).then_some(NodeId(4)));
            // All holders decide at once.
            let kept = Vec::from_iter(holders.iter().filter(|id| !placement.is_surplus(&holders, **id)).map(|id| id.0));
            assert_eq!((kept.len(), kept.contains(&3), kept.contains(&4)), (holders.len().min(2), false, count == 5));
        }
    }
}
