//! Tests of the plan of a restore.

use super::*;
use backup::Owner;
use serde_json::json;

impl Facts {
    /// A mesh of n1, n2 and n3 is restored on nodes with these names.
    fn on(names: &[&str]) -> Self {
        let mut facts = Self::default();
        for name in ["n1", "n2", "n3"] {
            let id = NodeId::new(format!("old-{name}"));
            facts.saved_nodes.push(SavedNode { id, name: name.to_owned(), ..SavedNode::default() });
        }
        for name in names {
            let mut node = Node { id: NodeId::new(format!("new-{name}")), ..Node::default() };
            node.facts.name = (*name).to_owned();
            facts.found.insert(node.id.clone(), BTreeMap::new());
            facts.nodes.push(node);
        }
        facts
    }

    /// Adds a service whose replicas were on `homes`, each with one snapshot. None makes it global.
    fn service(mut self, name: &str, mounts: &[&str], homes: &[&str], constraints: &[&str]) -> Self {
        let mut spec = service::ServiceSpec::new(name, "a");
        let replicas = u32::try_from(homes.len()).unwrap();
        spec.mode = if homes.is_empty() { service::Mode::Global } else { service::Mode::Replicated { replicas } };
        spec.placement.constraints = constraints.iter().map(|text| (*text).to_owned()).collect();
        let mount = |(at, source)| container::parse_volume(&format!("{source}:/m{at}"), "/".as_ref()).unwrap();
        spec.template.container.mounts = mounts.iter().enumerate().map(mount).collect();
        for (slot, host) in (0..).zip(homes) {
            for volume in mounts {
                let Claim::Write(row) = home::claim(None, volume, slot, &NodeId::new(format!("old-{host}")), 0) else {
                    panic!()
                };
                self.saved_homes.insert(((*volume).to_owned(), slot), *row);
            }
            self = self.snapshot(name, Some(slot), host, mounts);
        }
        let row = json!({"v": 1, "id": name, "generation": 1, "created_ms": 0, "updated_ms": 0, "spec": spec});
        self.services.push((serde_json::from_value(row).unwrap(), spec.accept().unwrap()));
        self
    }

    fn snapshot(mut self, service: &str, slot: Option<u32>, host: &str, volumes: &[&str]) -> Self {
        self.snapshots.push(SnapshotInfo {
            id: format!("s{}", self.snapshots.len()),
            host: host.to_owned(),
            owner: Some(Owner { service: service.to_owned(), slot, is_manual: false, project_id: None }),
            volumes: volumes.iter().map(|volume| ((*volume).to_owned(), Default::default())).collect(),
            ..SnapshotInfo::default()
        });
        self
    }

    fn holding(mut self, node: &str, volume: &str, found: Found) -> Self {
        self.found.get_mut(format!("new-{node}").as_str()).unwrap().insert(volume.to_owned(), found);
        self
    }

    fn steps(&self) -> Vec<String> {
        let show = |it: &Step| {
            format!("{}:{} s{}{}", it.node_name, it.name, it.source.0, if it.is_done { " done" } else { "" })
        };
        let mut steps: Vec<String> = plan(self).steps.iter().map(show).collect();
        steps.sort();
        steps
    }
}

#[test]
fn a_replica_goes_to_its_namesake_with_its_newest_snapshot() {
    let facts = Facts::on(&["a", "n2"]).service("db", &["data", "log"], &["n1", "n2"], &[]);
    let facts = facts.snapshot("db", Some(0), "n3", &["data", "log"]);
    assert_eq!(facts.steps(), ["a:data s2", "a:log s2", "n2:data s1", "n2:log s1"]);
    assert_eq!(plan(&facts).waits.len(), 4);
}

#[test]
fn groups_spread_and_sharers_stay_together() {
    let facts = Facts::on(&["a", "b"]).service("one", &["x"], &["n1"], &[]).service("two", &["y"], &["n1"], &[]);
    let facts = facts.service("three", &["y", "z"], &["n1"], &["node.hostname == a"]);
    assert_eq!(facts.steps(), ["a:y s2", "a:z s2", "b:x s0"]);
    let shared = Facts::on(&["a", "b"]).service("web", &["files"], &["n1", "n1"], &[]);
    assert_eq!((shared.steps(), plan(&shared).steps[0].homes.len()), (vec!["a:files s1".to_owned()], 2));
}

#[test]
fn replicas_spread_over_the_sites_that_their_service_prefers() {
    let mut facts = Facts::on(&["a", "b", "c"]).service("db", &["data"], &["n1", "n2"], &[]);
    for (node, site) in facts.nodes.iter_mut().zip(["east", "east", "west"]) {
        node.facts.site = site.to_owned();
    }
    assert_eq!(facts.steps(), ["a:data s0", "b:data s1"]);
    let (row, service) = &mut facts.services[0];
    row.spec.placement.preferences = vec!["node.site".to_owned()];
    *service = row.spec.clone().accept().unwrap();
    assert_eq!(facts.steps(), ["a:data s0", "c:data s1"]);
}

#[test]
fn a_volume_goes_to_a_node_with_enough_space() {
    let mut facts = Facts::on(&["n1", "n2"]).service("db", &["data", "log"], &["n1"], &[]);
    facts.snapshots[0].bytes = 100;
    facts.free_bytes = [("new-n1".into(), 99), ("new-n2".into(), 100)].into();
    assert_eq!(facts.steps(), ["n2:data s0", "n2:log s0"]);
    assert!(plan(&facts).warnings.is_empty(), "a snapshot counts once");
    facts.free_bytes.insert("new-n2".into(), 99);
    assert_eq!(facts.steps(), ["n1:data s0", "n1:log s0"]);
    assert!(plan(&facts).warnings[0].starts_with("n1 has "));
}

#[test]
fn each_volume_that_is_not_restored_has_a_cause_and_a_row_that_waits() {
    let fails = |facts: Facts, cause: &str| {
        let plan = plan(&facts);
        assert!(plan.failures.len() == 1 && plan.failures[0].text.contains(cause), "{:?}", plan.failures);
        assert_eq!(plan.waits.len(), facts.saved_homes.len());
    };
    let database = || Facts::on(&["n1"]).service("db", &["data"], &["n1"], &[]);
    fails(Facts::on(&["a"]).service("db", &["data"], &["n1"], &["node.hostname == n1"]), "lack node.name == n1");
    fails(Facts::on(&["a"]).service("db", &["data"], &["n1", "n2"], &[]), "is free to take it");
    fails(Facts::on(&["a"]).service("db", &["/srv"], &["n1"], &[]), "no host folders");
    fails(Facts { snapshots: Vec::new(), ..database() }, "has no backup");
    fails(database().holding("n1", "data", Found::Data), "has other data");
    assert_eq!(Facts { replace: true, ..database().holding("n1", "data", Found::Data) }.steps(), ["n1:data s0"]);
    let newer = Facts { saved_homes: Homes::new(), ..database() };
    assert_eq!((newer.steps().len(), plan(&newer).waits.len()), (1, 1), "the state is older than the replica");
}

#[test]
fn empty_hosts_have_the_former_names_but_not_the_former_ids() {
    let facts = Facts::on(&[]).service("db", &["data"], &["n2"], &["node.hostname == n2"]);
    let mut facts = facts.service("pinned", &["files"], &["n1"], &["node.id == old-n1"]);
    facts.use_empty_hosts();
    assert_eq!(facts.steps(), ["n2:data s0"]);
    let failures: Vec<_> = plan(&facts).failures.into_iter().map(|it| format!("{} {}", it.owner, it.volume)).collect();
    assert_eq!(failures, ["pinned.1 files"]);
}

#[test]
fn an_interrupted_restore_continues_on_the_same_node() {
    let facts = Facts::on(&["a", "b"]).service("db", &["data", "log"], &["n1"], &[]);
    let mut facts = facts.holding("b", "data", Found::Restored("s0".to_owned()));
    assert_eq!(facts.steps(), ["b:data s0 done", "b:log s0"]);
    let key = ("data".to_owned(), 0);
    facts.homes.insert(key.clone(), home::adopt(&facts.saved_homes[&key], &"new-b".into(), 1));
    assert_eq!((facts.steps(), plan(&facts).kept), (vec!["b:log s0".to_owned()], vec!["b:data".to_owned()]));
}

#[test]
fn a_global_service_gets_the_volumes_of_the_former_nodes_or_is_withheld() {
    let facts = Facts::on(&["a", "n2"]).service("agent", &["state"], &[], &[]);
    assert!(plan(&facts).withheld.contains("agent"));
    let facts = facts.snapshot("agent", None, "n2", &["state"]).snapshot("agent", None, "n3", &["state"]);
    assert_eq!(facts.steps(), ["a:state s1", "n2:state s0"]);
    assert!(plan(&facts).withheld.is_empty());
}

#[test]
fn a_global_service_that_no_node_fits_is_withheld_until_a_node_has_its_volume() {
    let facts = Facts::on(&["a"]).service("agent", &["state"], &[], &["node.hostname == n2"]);
    let facts = facts.snapshot("agent", None, "n2", &["state"]);
    let first = plan(&facts);
    assert!(first.withheld.contains("agent") && first.warnings.is_empty(), "{first:?}");
    assert!(first.failures[0].text.contains("`shoal volume create state` on a"));
    let facts = facts.holding("a", "state", Found::Empty);
    assert_eq!(facts.steps(), ["a:state s0"]);
    let second = plan(&facts);
    assert!(second.withheld.is_empty() && second.failures.is_empty());
    assert!(second.warnings[0].ends_with("--constraint-rm 'node.name == n2' agent"), "{second:?}");
}

#[test]
fn a_repeated_restore_accounts_for_each_saved_volume_of_a_global_service() {
    let facts = Facts::on(&["n1", "b"]).service("agent", &["state"], &[], &[]);
    let facts = facts.snapshot("agent", None, "n1", &["state"]).snapshot("agent", None, "n2", &["state"]);
    let facts = facts.holding("b", "state", Found::Restored("s0".to_owned()));
    assert_eq!(facts.steps(), ["n1:state s1"]);
    let mut facts = facts.holding("n1", "state", Found::Data);
    assert!(
        plan(&facts).failures[0].text.starts_with("n2:state of global service agent is not restored: n1:state has")
    );
    // The data of the very node that was backed up is newer than its snapshot.
    facts.saved_nodes[1].id = "new-n1".into();
    assert!(plan(&facts).failures.is_empty() && plan(&facts).kept.len() == 2);
    facts.nodes[0].policy.availability = Availability::Drain;
    assert!(plan(&facts).failures.is_empty() && plan(&facts).kept.len() == 2);
    let mut facts = facts.holding("b", "state", Found::Restored("pruned".to_owned()));
    assert!(plan(&facts).failures.is_empty() && plan(&facts).warnings[0].ends_with("counts as the volume of n1"));
    facts.found.remove("new-n1");
    assert!(plan(&facts).failures[0].text.contains("n1 does not answer"));
}

#[test]
fn a_global_service_waits_for_the_drained_node_that_fits() {
    let facts = Facts::on(&["a", "n2"]).service("agent", &["state"], &[], &["node.hostname == n2"]);
    let mut facts = facts.snapshot("agent", None, "n2", &["state"]).holding("a", "state", Found::Empty);
    facts.nodes[1].policy.availability = Availability::Drain;
    assert!(facts.steps().is_empty() && plan(&facts).withheld.contains("agent"));
}

#[test]
fn all_volumes_of_a_global_replica_come_from_one_node() {
    let facts = Facts::on(&["a", "b"]).service("agent", &["x", "y"], &[], &[]);
    let facts = facts.snapshot("agent", None, "n1", &["x", "y"]).snapshot("agent", None, "n2", &["x", "y"]);
    assert_eq!(facts.holding("b", "x", Found::Restored("s0".to_owned())).steps(), ["a:x s1", "a:y s1", "b:y s0"]);
}

#[test]
fn a_name_with_variables_follows_its_node() {
    let mut facts = Facts::on(&["a"]).service("db", &["data"], &["n1"], &[]).service("agent", &["state"], &[], &[]);
    facts.services[0].0.spec.template.container.mounts[0].source = "v-{{.Node.ID}}".to_owned();
    facts.services[1].0.spec.template.container.mounts[0].source = "g-{{.Task.Slot}}".to_owned();
    let facts = facts.snapshot("db", Some(0), "n1", &["v-old-n1"]).snapshot("agent", None, "n2", &["g-old-n2"]);
    assert_eq!(facts.steps(), ["a:g-new-a s2", "a:v-new-a s1"]);
}

#[test]
fn data_that_may_be_newer_than_the_backup_is_named() {
    let mut facts = Facts::on(&["n1", "n2"]).service("db", &["data"], &["n1"], &[]).holding("n2", "data", Found::Data);
    assert_eq!(facts.steps(), ["n1:data s0"]);
    assert_eq!(plan(&facts).warnings, ["n2:data is not used, and may have newer data than the backup"]);
    facts.standbys.insert(("data".to_owned(), 0), ("n2".to_owned(), Some(1)));
    assert!(facts.steps().is_empty() && plan(&facts).failures[0].text.contains("shoal volume failover data"));
    facts.replace = true;
    assert_eq!(facts.steps(), ["n1:data s0"]);
}
