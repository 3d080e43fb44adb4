//! The answers to the queries of templates, in the shapes that consul-template gives them.

use crate::read::Read;
use catalog::{Catalog, Check, Entry, Filter, Instance, Node};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum size of all answers as JSON. It holds 20,000 instances.
const BYTES_MAX: usize = 16 << 20;
/// The least size of a listed key as JSON, besides its path and its value.
const PAIR_BYTES: usize = 100;
/// Stands for a value that is not UTF-8, so that only the templates that read it fail.
pub(crate) const NOT_TEXT: Value = Value::Bool(false);

/// The fields of each struct of consul-template, in the order in which `toJSON` prints them.
const STRUCTS: [&str; 8] = [
    "Node NodeID NodeAddress NodeTaggedAddresses NodeMeta ServiceMeta Address ServiceTaggedAddresses ID Name Tags \
     Checks Status Port Weights",
    "Node CheckID Name Status Notes Output ServiceID ServiceName ServiceTags Type",
    "Passing Warning",
    "Name Tags",
    "ID Node Address Datacenter TaggedAddresses Meta",
    "Node Services",
    "ID Service Tags Meta Port Address EnableTagOverride",
    "Path Key Value CreateIndex ModifyIndex LockIndex Flags Session",
];

/// The answers to a set of queries, from one state of the catalog and one state of the keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "TemplateSnapshot", extend("x-public" = "all"))]
#[serde(from = "Vec<(Read, Value)>", into = "Vec<(Read, Value)>")]
pub struct Snapshot {
    /// The answer is null for a missing key and for an unknown data centre.
    answers: BTreeMap<Read, Value>,
    bytes: usize,
    /// Combines the digests of the answers, in any order.
    digest: u64,
}

/// The answers of a [`Snapshot`] exceed their limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the template reads more than {} MiB of data", BYTES_MAX >> 20)]
pub struct TooLarge;

impl From<Vec<(Read, Value)>> for Snapshot {
    fn from(answers: Vec<(Read, Value)>) -> Self {
        let mut snapshot = Self::default();
        // An answer beyond the limit stays unknown, so no template renders without it.
        let _ = answers.into_iter().try_for_each(|(read, value)| snapshot.add(read, value));
        snapshot
    }
}

impl From<Snapshot> for Vec<(Read, Value)> {
    fn from(snapshot: Snapshot) -> Self {
        snapshot.answers.into_iter().collect()
    }
}

impl Snapshot {
    /// Returns a number that is equal for equal answers, on every node.
    #[must_use]
    pub fn digest(&self) -> u64 {
        self.digest
    }

    /// Answers the queries that concern the catalog.
    pub fn add_catalog(&mut self, reads: &BTreeSet<Read>, catalog: &Catalog) -> Result<(), TooLarge> {
        reads
            .iter()
            .try_for_each(|read| of_catalog(read, catalog).map_or(Ok(()), |value| self.add(read.clone(), value)))
    }

    /// Answers the queries that concern the consistent keys.
    pub fn add_keys(&mut self, reads: &BTreeSet<Read>, state: &locks::State) -> Result<(), TooLarge> {
        for read in reads {
            let value = match read {
                Read::Key { path } => state.get(path).map(|entry| text_of(&entry.value)).into(),
                Read::Keys { prefix } => {
                    let sizes = state.list(prefix).map(|(path, entry)| PAIR_BYTES + path.len() + entry.value.len());
                    if self.bytes + sizes.sum::<usize>() > BYTES_MAX {
                        return Err(TooLarge);
                    }
                    state.list(prefix).map(|(path, entry)| pair(prefix, path, entry)).collect()
                }
                _ => continue,
            };
            self.add(read.clone(), value)?;
        }
        Ok(())
    }

    /// Answers the query for a key of the replicated table.
    pub fn add_mesh_key(&mut self, path: &str, value: Option<&[u8]>) -> Result<(), TooLarge> {
        self.add(Read::MeshKey { path: path.to_owned() }, value.map(text_of).into())
    }

    pub(crate) fn get(&self, read: &Read) -> Option<&Value> {
        self.answers.get(read)
    }

    fn add(&mut self, read: Read, value: Value) -> Result<(), TooLarge> {
        let json = serde_json::to_vec(&(&read, &value)).expect("the value serializes to JSON");
        self.bytes += json.len();
        if self.bytes > BYTES_MAX {
            return Err(TooLarge);
        }
        self.digest ^= u64::from_le_bytes(*Sha256::digest(&json).first_chunk().expect("a hash has 32 bytes"));
        self.answers.insert(read, value);
        Ok(())
    }
}

/// Returns a number that changes with the consistent keys in `reads`. It costs less than answers.
#[must_use]
pub fn keys_version(reads: &BTreeSet<Read>, state: &locks::State) -> u64 {
    let indexes = reads.iter().filter_map(|read| match read {
        Read::Key { path } => Some(state.get(path).map_or(0, |entry| entry.modify_index)),
        Read::Keys { prefix } => Some(state.prefix_index(prefix)),
        _ => None,
    });
    indexes.fold(0, |version, index| text::hash::mix(version ^ index))
}

/// Returns the fields of `map` in their declared order, if it is one of consul-template's structs.
pub(crate) fn struct_fields(map: &Map<String, Value>) -> Option<impl Iterator<Item = &'static str> + use<>> {
    let fits =
        |fields: &&str| fields.split(' ').all(|name| map.contains_key(name)) && fields.split(' ').count() == map.len();
    STRUCTS.into_iter().find(fits).map(|fields| fields.split(' '))
}

fn of_catalog(read: &Read, catalog: &Catalog) -> Option<Value> {
    if read.datacenter().is_some_and(|name| !catalog.has_datacenter(name)) {
        return Some(Value::Null);
    }
    let filter = Filter { datacenter: read.datacenter().map(str::to_owned), ..Filter::default() };
    Some(match read {
        Read::Service { name, tag, datacenter: _, near, statuses } => {
            let filter = Filter { tags: tag.iter().cloned().collect(), near: near.clone(), ..filter };
            let is_wanted = |entry: &Entry<'_>| statuses.contains("any") || statuses.contains(status(entry));
            catalog.service(name, &filter).into_iter().filter(is_wanted).map(service).collect()
        }
        Read::Services { datacenter: _ } => {
            catalog.services(&filter).into_iter().map(|(name, tags)| json!({"Name": name, "Tags": tags})).collect()
        }
        Read::Nodes { datacenter: _, near } => {
            catalog.nodes(&Filter { near: near.clone(), ..filter }).into_iter().map(node).collect()
        }
        Read::Node { name } => {
            let found = if name.is_empty() { catalog.local() } else { catalog.node(name) };
            let mut instances = found.map(|found| catalog.instances_on(&found.name)).unwrap_or_default();
            instances.sort_by_key(|instance| (&instance.name, &instance.id));
            json!({"Node": found.map(node), "Services": instances.into_iter().map(local_service).collect::<Value>()})
        }
        Read::Datacenters => json!(BTreeSet::from_iter(catalog.datacenters())),
        Read::Key { .. } | Read::Keys { .. } | Read::MeshKey { .. } => return None,
    })
}

fn status(entry: &Entry<'_>) -> &'static str {
    use catalog::registration::{NODE_MAINTENANCE, SERVICE_MAINTENANCE};
    let is_maintenance = |check: &Check| check.id == NODE_MAINTENANCE || check.id.starts_with(SERVICE_MAINTENANCE);
    if entry.checks().any(is_maintenance) { "maintenance" } else { entry.status().word() }
}

fn tags(instance: &Instance) -> Vec<&str> {
    let mut tags: Vec<&str> = instance.tags.iter().map(String::as_str).collect();
    tags.sort_unstable();
    tags
}

fn service(entry: Entry<'_>) -> Value {
    let Entry { node, instance } = entry;
    let of_node = node.checks.iter().map(|found| check(found, node, &Instance::default()));
    let checks: Value = of_node.chain(instance.checks.iter().map(|found| check(found, node, instance))).collect();
    json!({
        "Node": node.name, "NodeID": node.uuid(), "NodeAddress": node.address,
        "NodeTaggedAddresses": node.tagged_addresses, "NodeMeta": node.meta, "ServiceMeta": instance.meta,
        "Address": entry.address(), "ServiceTaggedAddresses": instance.tagged_addresses,
        "ID": instance.id, "Name": instance.name,
        "Tags": tags(instance), "Checks": checks, "Status": status(&entry), "Port": instance.port,
        "Weights": {"Passing": instance.weights.passing, "Warning": instance.weights.warning},
    })
}

fn check(check: &Check, node: &Node, instance: &Instance) -> Value {
    json!({
        "Node": node.name, "CheckID": check.id, "Name": check.name, "Status": check.status.word(),
        "Notes": check.notes, "Output": check.output, "ServiceID": instance.id, "ServiceName": instance.name,
        "ServiceTags": instance.tags, "Type": check.kind,
    })
}

fn node(node: &Node) -> Value {
    json!({
        "ID": node.uuid(), "Node": node.name, "Address": node.address, "Datacenter": node.datacenter,
        "TaggedAddresses": node.tagged_addresses, "Meta": node.meta,
    })
}

fn local_service(instance: &Instance) -> Value {
    json!({
        "ID": instance.id, "Service": instance.name, "Tags": tags(instance), "Meta": instance.meta,
        "Port": instance.port, "Address": instance.address, "EnableTagOverride": instance.enable_tag_override,
    })
}

fn text_of(bytes: &[u8]) -> Value {
    std::str::from_utf8(bytes).map_or(NOT_TEXT, Value::from)
}

fn pair(prefix: &str, path: &str, entry: &locks::Entry) -> Value {
    json!({
        "Path": path, "Key": path.strip_prefix(prefix).unwrap_or(path).trim_start_matches('/'),
        "Value": text_of(&entry.value), "CreateIndex": entry.create_index,
        "ModifyIndex": entry.modify_index, "LockIndex": entry.lock_index, "Flags": entry.flags,
        "Session": entry.session.map(|id| id.to_string()).unwrap_or_default(),
    })
}
