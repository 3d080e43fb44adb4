//! The changes that `catalog/register` and `catalog/deregister` make to an [`ExternalNode`].

use crate::Check;
use crate::definition::{Invalid, check_address, check_id, check_meta, check_name, require};
use crate::registration::{EXTERNAL_BYTES_MAX, ExternalNode, Registration, Service, VERSION};
use crate::registry::short_output;
use std::collections::BTreeMap;

/// A change to one external node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    Register(Box<Addition>),
    /// Removes the service with this id, and its checks.
    RemoveService(String),
    RemoveCheck(String),
    RemoveNode,
}

/// A node, and the entries to add to it or to replace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addition {
    pub id: String,
    pub address: String,
    pub tagged_addresses: BTreeMap<String, String>,
    pub meta: BTreeMap<String, String>,
    /// True if a known node keeps its address and metadata.
    pub skips_node: bool,
    pub service: Option<Service>,
    /// Each check with the id of its service, or `None` for a check of the node.
    pub checks: Vec<(Option<String>, Check)>,
}

impl Edit {
    /// Returns the node `name` of `site` after this change, or `None` if it no longer exists.
    pub fn apply(self, name: &str, site: &str, before: Option<ExternalNode>) -> Result<Option<ExternalNode>, Invalid> {
        check_name("node name", name)?;
        if let Some(other) = before.as_ref().map(|node| &node.site) {
            require(other.eq_ignore_ascii_case(site), "node name", format_args!("it is taken in {other}"))?;
        }
        match (self, before) {
            (Self::Register(addition), before) => addition.apply(name, site, before).map(Some),
            (Self::RemoveNode, _) | (_, None) => Ok(None),
            (Self::RemoveService(id), Some(mut node)) => {
                node.registrations.retain(|entry| entry.service.as_ref().is_none_or(|service| service.id != id));
                Ok(Some(node))
            }
            (Self::RemoveCheck(id), Some(mut node)) => {
                node.registrations.iter_mut().for_each(|entry| entry.checks.retain(|check| check.id != id));
                Ok(Some(node))
            }
        }
    }
}

impl Addition {
    fn apply(self, name: &str, site: &str, before: Option<ExternalNode>) -> Result<ExternalNode, Invalid> {
        let Self { id, address, tagged_addresses, meta, skips_node, service, checks } = self;
        let mut node = match before {
            Some(before) if skips_node => before,
            before => {
                check_address("node address", &address)?;
                tagged_addresses.values().try_for_each(|address| check_address("tagged address", address))?;
                check_meta("node metadata", &meta)?;
                let is_uuid = id.split('-').map(str::len).eq([8, 4, 4, 4, 12]);
                require(id.is_empty() || is_uuid, "node ID", "expected a UUID")?;
                let [name, site] = [name, site].map(str::to_owned);
                let registrations = before.map(|node| node.registrations).unwrap_or_default();
                ExternalNode { v: VERSION, name, id, site, address, tagged_addresses, meta, registrations }
            }
        };
        if let Some(service) = service {
            service.validate(false)?;
            let at = place(&mut node, Some(&service.id));
            node.registrations[at].service = Some(service);
        }
        for (service, check) in checks {
            check_id(&check.id)?;
            let at = place(&mut node, service.as_deref());
            let is_known = node.registrations[at].service.is_some() == service.is_some();
            require(is_known, &format!("check {}", check.id), "its service is not registered on this node")?;
            node.registrations.iter_mut().for_each(|entry| entry.checks.retain(|old| old.id != check.id));
            let checks = &mut node.registrations[at].checks;
            checks.push(Check { output: short_output(&check.output), ..check });
            checks.sort_by(|one, other| one.id.cmp(&other.id));
        }
        let bytes = serde_json::to_vec(&node).map_or(usize::MAX, |json| json.len());
        let reason = format_args!("with its services it has more than {EXTERNAL_BYTES_MAX} bytes");
        require(bytes <= EXTERNAL_BYTES_MAX, "node", reason)?;
        Ok(node)
    }
}

/// Returns the position of a service's entry, or of the node's own. Adds an empty one if needed.
fn place(node: &mut ExternalNode, service: Option<&str>) -> usize {
    let is_wanted = |entry: &Registration| entry.service.as_ref().map(|own| own.id.as_str()) == service;
    node.registrations.iter().position(is_wanted).unwrap_or_else(|| {
        node.registrations.push(Registration { v: VERSION, service: None, checks: Vec::new(), is_derived: false });
        node.registrations.len() - 1
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn register(service: Option<&str>, checked: Option<&str>) -> Edit {
        let service = service.map(|id| Service { id: id.to_owned(), name: "db".to_owned(), ..Service::default() });
        let check = Check { id: format!("on {checked:?}"), ..Check::default() };
        let checks = vec![(checked.map(str::to_owned), check)];
        Edit::Register(Box::new(Addition { address: "192.0.2.9".to_owned(), service, checks, ..Addition::default() }))
    }

    #[test]
    fn entries_accumulate_and_a_check_needs_its_service() {
        let apply = |edit: Edit, node: &Option<ExternalNode>| edit.apply("far", "dc1", node.clone());
        let first = apply(register(Some("a"), None), &None).unwrap();
        assert!(apply(register(None, Some("b")), &first).is_err());
        let both = apply(register(Some("b"), Some("b")), &first).unwrap();
        assert_eq!(both.as_ref().unwrap().registrations.len(), 3);
        assert_eq!(apply(register(Some("b"), Some("b")), &both), Ok(both.clone()));
        assert_eq!(apply(Edit::RemoveService("b".to_owned()), &both), Ok(first));
        assert_eq!(apply(Edit::RemoveNode, &both), Ok(None));
        assert!(Edit::RemoveNode.apply("far", "dc2", both).is_err());
    }
}
