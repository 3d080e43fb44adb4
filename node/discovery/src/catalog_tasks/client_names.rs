//! Follows the names of the services that clients have registered, which no image may choose.

use base::tables::Follower;
use catalog::registration::{ExternalNode, Registration};
use cluster::catalog::rows::{EXTERNAL_NODES, REGISTRATIONS};
use p2p::Mesh;
use p2p::mesh::Error;
use p2p::table::Key;
use std::collections::{BTreeMap, BTreeSet};

/// The names of the registered services, in lower case.
#[derive(Debug)]
pub(super) struct ClientNames {
    registrations: Follower<Registration>,
    external: Follower<ExternalNode>,
    by_key: BTreeMap<Key, Vec<String>>,
}

impl ClientNames {
    pub(super) async fn follow(mesh: &Mesh) -> Result<Self, Error> {
        let registrations = REGISTRATIONS.follow(mesh).await?;
        Ok(Self { registrations, external: EXTERNAL_NODES.follow(mesh).await?, by_key: BTreeMap::new() })
    }

    pub(super) fn current(&self) -> BTreeSet<String> {
        self.by_key.values().flatten().cloned().collect()
    }

    /// Takes the changed rows, and returns true if the names may differ.
    pub(super) async fn update(&mut self) -> Result<bool, Error> {
        let mut differs = false;
        for (id, row) in self.registrations.take().await? {
            differs |= self.set(REGISTRATIONS.key(&id), names_in(row));
        }
        for (id, node) in self.external.take().await? {
            differs |= self.set(EXTERNAL_NODES.key(&id), names_in(node.unwrap_or_default().registrations));
        }
        Ok(differs)
    }

    fn set(&mut self, key: Key, names: Vec<String>) -> bool {
        if names.is_empty() {
            return self.by_key.remove(&key).is_some();
        }
        self.by_key.insert(key, names.clone()) != Some(names)
    }
}

fn names_in(rows: impl IntoIterator<Item = Registration>) -> Vec<String> {
    let services = rows.into_iter().filter(|row| !row.is_derived).filter_map(|row| row.service);
    services.map(|service| service.name.to_ascii_lowercase()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use catalog::registration::Service;

    #[test]
    fn only_a_client_reserves_a_name() {
        let names = |is_derived| {
            let service = Some(Service { id: "one".to_owned(), name: "PG".to_owned(), ..Service::default() });
            let row = Registration { v: 1, service, checks: Vec::new(), is_derived };
            names_in([row])
        };
        assert_eq!(names(false), ["pg"]);
        assert!(names(true).is_empty());
    }
}
