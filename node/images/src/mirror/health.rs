//! Finds the mirrors that fail. The scheduler does not read their rows.

use host::error::brief;
use p2p::Mesh;
use p2p::membership::Liveness;
use p2p::mesh::Error;
use scheduler::condition::report::Symptom;
use service::NodeId;
use service::mirror::{Policy, State};
use std::collections::BTreeSet;

/// Returns the symptoms of all mirrors.
pub(super) async fn symptoms(
    mesh: &Mesh,
    policies: &[Policy],
    states: &[(NodeId, State)],
) -> Result<Vec<Symptom>, Error> {
    let members = mesh.members().await?;
    let sites = members.iter().filter(|member| member.liveness == Liveness::Alive);
    let sites = sites.map(|member| member.site.as_str()).collect();
    Ok(policies.iter().filter_map(|policy| failing_mirror(policy, states, &sites)).collect())
}

/// `sites` holds the sites that have a live node.
fn failing_mirror(policy: &Policy, states: &[(NodeId, State)], sites: &BTreeSet<&str>) -> Option<Symptom> {
    let error = match policy.site.as_deref() {
        Some(site) if !sites.contains(site) => format!("no node of {site} is alive to run it"),
        _ => {
            let runs = states.iter().map(|(_, state)| state).filter(|state| state.policy_id == policy.id);
            let last = runs.max_by_key(|state| (state.ended_ms, state.began_ms))?;
            brief(std::iter::once(&last.error).chain(&last.report.reasons).find(|error| !error.is_empty())?)
        }
    };
    Some(Symptom::Mirror { name: policy.name.clone(), error })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_mirror_that_fails_or_has_no_node_is_a_symptom() {
        let check = |site: &str, error: &str| {
            let policy =
                json!({"v": 1, "id": "p", "name": "m", "from": "a/b", "to": "c/d", "every_ms": 1000, "site": site});
            let state = json!({"v": 1, "policy_id": "p", "name": "m", "running": false, "began_ms": 0, "error": error});
            let states = [("n".into(), from_value(state).unwrap())];
            failing_mirror(&from_value(policy).unwrap(), &states, &BTreeSet::from(["a"]))
        };
        let failing = |error: &str| Some(Symptom::Mirror { name: "m".to_owned(), error: error.to_owned() });
        assert_eq!(check("a", ""), None);
        assert_eq!(check("a", "refused"), failing("refused"));
        assert_eq!(check("far", ""), failing("no node of far is alive to run it"));
    }
}
