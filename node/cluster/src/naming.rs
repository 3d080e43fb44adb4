//! Renames this node if another live node has the same name. Both nodes apply the same rule, so
//! exactly one of them is renamed.

use super::facts::announce_again;
use base::journal::{self, Subject};
use p2p::Mesh;
use p2p::membership::{Liveness, Member, Role};
use p2p::table::Table;

/// Number of characters of a node's name that are kept when a 5-character suffix is appended. The
/// result must fit the limit of 63 characters.
const KEPT: usize = 58;

/// Returns the live member, if any, that has the same name as this node and is entitled to keep it.
/// A member that already had the name wins over one that has just adopted it. Otherwise the member
/// that joined first wins.
pub fn name_owner(members: &[Member]) -> Option<&Member> {
    let me = members.iter().find(|member| member.is_self)?;
    members.iter().find(|other| {
        // No node gives way to a worker, which can say what it likes about its name.
        other.role != Role::Worker
            && other.name == me.name
            && other.liveness == Liveness::Alive
            && other.joined_ms > 0
            && claim(other) < claim(me)
    })
}

/// Returns the id of the live member that keeps `name`, while its namesakes are about to rename
/// themselves. A namesake that has been down does not, so the name stays ambiguous.
pub fn keeper(members: &[Member], name: &str) -> Option<String> {
    let named = || members.iter().filter(|member| member.name == name && member.liveness != Liveness::Left);
    let first = named().min_by_key(|member| claim(member)).filter(|member| member.liveness == Liveness::Alive)?;
    if first.role == Role::Worker && named().count() > 1 {
        return None;
    }
    named().all(|member| member.liveness == Liveness::Alive || member.name_is_new).then(|| first.id.to_string())
}

/// Orders the members that have one name. The first keeps it.
fn claim(member: &Member) -> (bool, bool, u64, p2p::NodeId) {
    (member.role == Role::Worker, member.name_is_new, member.joined_ms, member.id)
}

/// Returns this node's name with the first four digits of its id appended.
fn other_name(me: &Member) -> String {
    let name: String = me.name.chars().take(KEPT).collect();
    format!("{name}-{}", me.id.to_string().get(..4).unwrap_or_default())
}

/// Renames this node if another member has a stronger claim to its name.
pub(crate) async fn keep_apart(mesh: &Mesh) {
    let Ok(members) = mesh.members().await else { return };
    let (Some(name_owner), Some(me)) = (name_owner(&members), members.iter().find(|member| member.is_self)) else {
        return;
    };
    let name = other_name(me);
    let why = format!(
        "node {} is called {} already: this one is called {name} now; choose another name with --name at its next start",
        name_owner.id, me.name
    );
    journal::fault("name", Subject::Node(&me.id.to_string()), &why);
    if mesh.rename(name.clone(), why).await.is_ok() {
        announce_again(mesh, &name).await;
    }
}

/// Calls `on_rename` with each new name of this node, which is now called `name`. Runs until the
/// mesh stops.
pub async fn follow_renames(mesh: Mesh, mut name: String, on_rename: impl Fn(String)) {
    let me = mesh.id();
    let Ok(mut own_row) = mesh.signal(Table::NODE, Box::new(move |key| key.owner() == Some(me))).await else { return };
    while own_row.changed().await.is_ok() {
        if let Ok(status) = mesh.status().await
            && status.name != name
        {
            name = status.name;
            on_rename(name.clone());
        }
    }
}

/// Returns true if `wanted` is a node's name, its id, or at least four leading digits of its id.
pub fn is_called(id: &str, name: &str, wanted: &str) -> bool {
    name == wanted || (wanted.len() >= 4 && id.starts_with(wanted))
}

/// Keeps only the node that `is_meant` for certain, if there is one. A worker can take another
/// node's id as its name, and must not make that id ambiguous.
pub fn prefer<T>(found: &mut Vec<T>, is_meant: impl Fn(&T) -> bool) {
    if found.iter().any(&is_meant) {
        found.retain(is_meant);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_whole_id_outranks_a_name() {
        let mut found = vec![("1111", "2222"), ("2222", "n2")];
        prefer(&mut found, |(id, _)| *id == "3333");
        assert_eq!(found.len(), 2);
        prefer(&mut found, |(id, _)| *id == "2222");
        assert_eq!(found, [("2222", "n2")]);
    }

    fn member(id: u64, name: &str, joined_ms: u64, is_self: bool) -> Member {
        serde_json::from_value(serde_json::json!({
            "id": format!("{id:016x}"), "name": name, "site": "s", "role": "member", "liveness": "alive",
            "addresses": [], "labels": {}, "epoch": 1, "version": "", "level": 1, "joined_ms": joined_ms,
            "is_self": is_self, "connected": true, "rtt_us": null, "clock_offset_ms": null, "since_ms": 0,
        }))
        .unwrap()
    }

    #[test]
    fn established_name_wins_regardless_of_join_time() {
        let mut has = member(1, "web", 900, false);
        let mut takes = member(2, "web", 5, true);
        takes.name_is_new = true;
        assert!(name_owner(&[has.clone(), takes.clone()]).is_some());
        (has.is_self, takes.is_self) = (true, false);
        assert_eq!(name_owner(&[has, takes]), None);
    }

    #[test]
    fn only_the_later_joiner_is_renamed_on_a_tie() {
        for (first, second) in [(5, 9), (5, 5)] {
            let seen_by = |one: bool| [member(0xab, "web", first, one), member(0xcd, "web", second, !one)];
            assert_eq!(name_owner(&seen_by(true)), None, "the earlier member keeps its name");
            let members = seen_by(false);
            assert_eq!(name_owner(&members).map(|member| member.id), Some(members[0].id));
        }
        let mut gone = [member(1, "web", 5, false), member(2, "web", 9, true)];
        gone[0].liveness = Liveness::Down;
        assert_eq!(name_owner(&gone), None, "a member that is down causes no rename");
        assert_eq!(name_owner(&[member(1, "db", 5, false), member(2, "web", 9, true)]), None);
        let long = member(0x1234_0000_0000_0000, &"n".repeat(63), 1, true);
        assert!(service::check_name(&other_name(&long)).is_ok());
        assert!(other_name(&long).ends_with("n-1234"));
    }

    #[test]
    fn a_shared_name_means_the_member_that_keeps_it() {
        let mut members = [member(1, "web", 5, true), member(2, "web", 9, false)];
        members[0].name_is_new = true;
        assert_eq!(keeper(&members, "web"), Some(members[1].id.to_string()));
        members[1].liveness = Liveness::Down;
        assert_eq!(keeper(&members, "web"), None);
    }
}
