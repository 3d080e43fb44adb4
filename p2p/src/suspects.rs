//! Finds the nodes that the thief of a node could have brought into the mesh.

use std::collections::{BTreeMap, BTreeSet};

use crate::admission::Certificate;
use crate::id::NodeId;

/// Returns the nodes that `stolen` admitted, that joined with a token that it created, or that used
/// the same token as it did. The rule is applied to these nodes in turn, except to `trusted` ones.
///
/// `token_issuers` maps the id of each join token to the node that created it. Times are ignored,
/// because the issuer of a certificate chooses its date.
#[must_use]
pub fn of(
    stolen: NodeId,
    certificates: &[Certificate],
    token_issuers: &BTreeMap<u64, NodeId>,
    trusted: &BTreeSet<NodeId>,
) -> BTreeSet<NodeId> {
    let mut rest: BTreeMap<NodeId, (NodeId, u64)> =
        certificates.iter().map(|it| (it.node(), (NodeId::of_key(&it.issuer), it.token))).collect();
    let mut queue = vec![(stolen, rest.remove(&stolen).map_or(0, |(_, token)| token))];
    rest.retain(|node, _| !trusted.contains(node));
    let mut suspects = BTreeSet::new();
    while let Some((suspect, known_token)) = queue.pop() {
        rest.retain(|node, &mut (issuer, token)| {
            let knows_token = token != 0 && (token == known_token || token_issuers.get(&token) == Some(&suspect));
            if issuer == suspect || knows_token {
                suspects.insert(*node);
                queue.push((*node, token));
            }
            !suspects.contains(node)
        });
    }
    suspects
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::ClusterId;
    use crate::membership::Role;

    #[test]
    fn suspicion_follows_certificates_and_tokens_up_to_trusted_nodes() {
        let id = |n: u8| NodeId::of_key(&[n; 32]);
        let ids = |numbers: &[u8]| numbers.iter().copied().map(id).collect::<BTreeSet<_>>();
        let certificate = |(subject, issuer, token)| Certificate {
            cluster: ClusterId(1),
            subject: [subject; 32],
            issuer: [issuer; 32],
            role: Role::Member,
            token,
            issued_ms: 0,
            signature: [0; 64],
        };
        let certificates =
            [(1, 0, 0), (2, 1, 20), (3, 2, 0), (4, 3, 40), (5, 1, 20), (6, 1, 60), (7, 1, 70)].map(certificate);
        let tokens = BTreeMap::from([(60, id(2))]);
        assert_eq!(of(id(2), &certificates, &tokens, &ids(&[])), ids(&[3, 4, 5, 6]));
        assert_eq!(of(id(2), &certificates, &tokens, &ids(&[3])), ids(&[5, 6]));
        assert_eq!(of(id(1), &certificates, &tokens, &ids(&[2, 5])), ids(&[6, 7]));
    }
}
