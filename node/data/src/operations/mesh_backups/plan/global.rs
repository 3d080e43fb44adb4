//! Places the volumes of global services.
//!
//! Such a volume has no home that makes its replica wait, so the service starts with an empty one
//! on each node that lacks it. The plan therefore names every saved volume that no node has.

use super::{Facts, Planner};
use crate::backups::delegate::Found;
use crate::backups::state::SavedNode;
use backup::SnapshotInfo;
use scheduler::home::name_on;
use scheduler::place::allowed;
use service::{Node, Service};
use std::collections::{BTreeMap, BTreeSet};

/// The newest snapshot of a volume from each saved node, as in [`super::Step::source`].
type Sources<'a> = BTreeMap<&'a str, (usize, String)>;

impl Facts {
    /// Returns the name that `node` has in the backup, if it was a member then.
    fn saved_name(&self, node: &Node) -> Option<&str> {
        self.saved_nodes.iter().find(|saved| saved.id == node.id).map(|saved| saved.name.as_str())
    }

    /// Returns the name of the saved node whose volume `node` keeps: as that very node, or from an
    /// earlier restore.
    fn origin_of(&self, node: &Node, volume: &str) -> Option<&str> {
        let found = self.found(node, volume).filter(|_| !self.replace)?;
        let is_source = |snapshot: &&SnapshotInfo| matches!(found, Found::Restored(id) if *id == snapshot.id);
        self.saved_name(node).or_else(|| self.snapshots.iter().find(is_source).map(|it| it.host.as_str()))
    }
}

impl<'a> Planner<'a> {
    /// Places `volume`, which is one of `all` volumes of `service`. Each node gets that of the
    /// saved node whose data it has already, else that of its namesake, else any other.
    pub(super) fn add_global(&mut self, service: &Service, volume: &str, all: &BTreeSet<String>) {
        let facts = self.facts;
        let name = &service.spec.name;
        let of_host = |host: &'a SavedNode| {
            let is_source =
                |it: &SnapshotInfo| it.host == host.name && it.owner.as_ref().is_none_or(|it| it.service == *name);
            Some((host.name.as_str(), facts.newest(volume, is_source)?))
        };
        let mut sources: Sources<'a> = facts.saved_nodes.iter().filter_map(of_host).collect();
        let has_volume = |node: &Node| facts.found(node, volume).is_some();
        let (host, empty) = facts.nodes.first().map(|node| (node.name(), name_on(volume, node))).unwrap_or_default();
        let create = format!("run `shoal volume create {empty}` on {host} and repeat the command");
        if sources.is_empty() && !facts.nodes.iter().any(has_volume) {
            let cause = format!("its volume {volume} has no backup; to start it without the data, {create}");
            return self.withhold(name, volume, &cause);
        }
        let no_fit = facts.no_fit(service);
        let (nodes, others): (Vec<&Node>, Vec<&Node>) =
            facts.nodes.iter().partition(|node| facts.accepts(service, node) || (no_fit.is_some() && has_volume(node)));
        others.into_iter().for_each(|node| self.leave_on(node, service, volume, &mut sources));
        if nodes.is_empty() && !sources.is_empty() {
            let cause = match no_fit {
                Some(no_fit) => format!(
                    "{no_fit}; add such a node and repeat the command; or, to restore its volume elsewhere, {create}"
                ),
                None => "no node that fits is up and active; start or activate one, and repeat the command".to_owned(),
            };
            return self.withhold(name, volume, &cause);
        }
        let origin = |node: &Node| all.iter().find_map(|volume| facts.origin_of(node, volume));
        let mut pairs =
            Vec::from_iter(nodes.into_iter().map(|it| (it, origin(it).and_then(|host| sources.remove_entry(host)))));
        for (node, source) in pairs.iter_mut().filter(|(_, source)| source.is_none()) {
            *source = sources.remove_entry(node.name());
        }
        for (node, source) in pairs {
            self.give(node, name, volume, source.or_else(|| sources.pop_first()));
        }
        for host in sources.keys() {
            let text = format!(
                "{host}:{volume} of global service {name} is not restored: no node is left to take it; a further node \
                 would start the service empty, so run `shoal service rm {name}`, add or activate a node, and repeat \
                 the command"
            );
            self.fail(name, volume, text);
        }
    }

    /// Takes the volume of a node that does not run `service` now out of `sources`.
    fn leave_on(&mut self, node: &Node, service: &Service, volume: &str, sources: &mut Sources<'a>) {
        let facts = self.facts;
        let saved_name = facts.saved_name(node);
        let host = node.name();
        let place = format!("{host}:{}", name_on(volume, node));
        let origin = facts.origin_of(node, volume).filter(|_| saved_name.is_some() || allowed(service, node).is_ok());
        if origin.and_then(|origin| sources.remove(origin)).is_some() {
            self.taken.insert((node.id.clone(), name_on(volume, node)));
            self.plan.kept.push(place);
        } else if !facts.found.contains_key(&node.id) && saved_name.and_then(|it| sources.remove(it)).is_some() {
            let name = &service.spec.name;
            let text = format!(
                "{place} of global service {name} is not restored: {host} does not answer; start it, or run `shoal \
                 node rm {host}`"
            );
            self.fail(name, volume, text);
        }
    }

    /// Gives `node` the volume of the service `name` from a saved node, unless it has data there.
    fn give(&mut self, node: &Node, name: &str, volume: &str, source: Option<(&str, (usize, String))>) {
        let facts = self.facts;
        let own = name_on(volume, node);
        let place = format!("{}:{own}", node.name());
        let origin = facts.origin_of(node, volume);
        match (source, facts.found(node, volume)) {
            _ if self.taken.contains(&(node.id.clone(), own.clone())) => {}
            (Some((_, source)), _) if facts.replace || !facts.has_data(node, volume) => {
                self.push(node, volume, source, false, Vec::new(), vec![name.to_owned()]);
            }
            (Some((host, _)), Some(Found::Restored(_))) if origin.is_none() => self.plan.warnings.push(format!(
                "{place} was restored from a snapshot that these repositories lack, and counts as the volume of {host}"
            )),
            (Some((host, _)), _) if origin != Some(host) => {
                let text = format!(
                    "{host}:{volume} of global service {name} is not restored: {place} has other data, which the \
                     service uses; to delete this data for good, run `shoal service rm {name}`, then `shoal volume rm \
                     {own}` on {}, and repeat the command",
                    node.name()
                );
                self.fail(name, volume, text);
            }
            (_, Some(Found::Data | Found::Restored(_))) => self.plan.kept.push(place),
            (_, None | Some(Found::Empty)) => {
                let warning = format!("{place} of global service {name} has no backup, and starts empty");
                return self.plan.warnings.push(warning);
            }
        }
        self.taken.insert((node.id.clone(), own));
    }

    fn withhold(&mut self, name: &str, volume: &str, cause: &str) {
        self.plan.withheld.insert(name.to_owned());
        self.fail(name, volume, format!("global service {name} is not restored: {cause}"));
    }
}
