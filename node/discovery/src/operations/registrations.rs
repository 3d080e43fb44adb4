//! Operations for outside services, their checks, and external nodes. Consul's API calls them.

mod members;

use crate::Context;
use crate::registrations::probe::resolve;
use access::{Message, Rights};
use catalog::Status;
use catalog::definition::{CheckDefinition, Definition};
use catalog::external::Edit;
use catalog::registration::{Registration, Service};
use catalog::registry::Owner;
use client::{Problem, Request as _, request};
use cluster::catalog::rows::EXTERNAL_NODES;
use cluster::catalog::{IGNORED_META, SERVICE_META};
use operation::{Call, Principal};
use p2p::table::Table;
use scheduler::core::Core;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

/// The most external nodes of a mesh. Each is a row that all nodes keep.
const EXTERNAL_NODES_MAX: usize = 4_096;
/// The longest wait for a container's resolver, which needs a millisecond for its own names.
const RESOLVED_WITHIN: Duration = Duration::from_secs(1);

/// A change to the registrations of this node. A `service` of `None` means the node itself.
#[derive(Debug)]
pub enum AgentChange {
    Register {
        definition: Definition,
        replaces_checks: bool,
    },
    Deregister {
        service: String,
    },
    AddCheck {
        service: Option<String>,
        check: CheckDefinition,
    },
    RemoveCheck {
        check: String,
    },
    /// Begins maintenance for a reason, or with `None` ends it.
    Maintenance {
        service: Option<String>,
        reason: Option<String>,
    },
    /// A report to a TTL check.
    Report {
        check: String,
        status: Status,
        output: String,
    },
}

impl AgentChange {
    /// Returns the name or the id that ties the change to a project.
    fn object(&self) -> Option<&str> {
        let name = match self {
            Self::Register { definition, .. } => &definition.service.name,
            Self::Deregister { service } => service,
            Self::AddCheck { check, .. } => &check.id,
            Self::RemoveCheck { check } | Self::Report { check, .. } => check,
            Self::Maintenance { service, .. } => service.as_ref()?,
        };
        Some(name.trim_start_matches("service:"))
    }

    /// Returns the text for the audit log, unless the change is routine.
    fn action(&self) -> Option<String> {
        Some(match self {
            Self::Register { definition, .. } => format!("register the service {}", definition.service.name),
            Self::Deregister { service } => format!("deregister the service {service}"),
            Self::AddCheck { check, .. } => format!("register the check {}", check.id),
            Self::RemoveCheck { check } => format!("deregister the check {check}"),
            Self::Maintenance { service, reason } => {
                let verb = if reason.is_some() { "begin" } else { "end" };
                let subject = service.as_deref().map_or_else(|| "the node".to_owned(), |id| format!("service {id}"));
                format!("{verb} the maintenance of {subject} in the catalog")
            }
            Self::Report { .. } => return None,
        })
    }
}

impl Context {
    /// Returns the services and checks of this node that `rights` see.
    pub fn registered(&self, rights: &Rights) -> Vec<Registration> {
        let mut rows = self.registrations.rows();
        rows.retain(|row| members::sees(rights, row));
        rows.retain(|row| row.service.as_ref().is_none_or(|service| !service.meta.contains_key(IGNORED_META)));
        rows
    }

    /// Returns the registered service with this id, if `rights` see it.
    pub fn registered_service(&self, rights: &Rights, id: &str) -> Option<Service> {
        let is_shown = |service: &Service| rights.sees(&service.name) && !service.meta.contains_key(IGNORED_META);
        self.registrations.service(id).filter(is_shown)
    }

    /// Changes the registrations of this node. `by` is an operator, or the granted container
    /// through whose socket `principal` has asked.
    pub async fn change_agent(
        &self,
        principal: &Principal,
        by: &Owner,
        mut change: AgentChange,
    ) -> Result<(), Problem> {
        let call = self.authorize_registration(principal).await?;
        if !call.rights.is_operator() {
            members::check(&call.rights, by, &change, &self.registrations.rows())?;
        }
        if let AgentChange::Register { definition, .. } = &change {
            let service = &definition.service;
            let id = if service.id.is_empty() { &service.name } else { &service.id };
            if self.registrations.service(id).is_none() {
                operation::deleted_rows::check_deleted(&self.mesh, &call.rights, Table::REGISTRATION, id).await?;
            }
        }
        if let (AgentChange::Register { definition, .. }, Owner::Container { id, netns }) = (&mut change, by) {
            self.check_service_name(id, &definition.service.name).await.map_err(|it| it.reveal(&call.rights))?;
            self.fill_address(id, netns, &mut definition.service).await?;
            // The container may replace one that has stopped a moment ago.
            self.registrations.sweep().await;
        }
        self.registrations.set_projects(&self.fleet.identity().directory());
        let action = change.action();
        let call = call.about(change.object());
        let is_changed = self.registrations.change(|registry, now| match change {
            AgentChange::Register { definition, replaces_checks } => {
                registry.register(by, definition, replaces_checks, now)
            }
            AgentChange::Deregister { service } => registry.deregister(by, &service),
            AgentChange::AddCheck { service, check } => registry.add_check(by, service.as_deref(), check, now),
            AgentChange::RemoveCheck { check } => registry.remove_check(by, &check, now),
            AgentChange::Maintenance { service, reason } => {
                registry.set_maintenance(by, service.as_deref(), reason.as_deref(), now)
            }
            AgentChange::Report { check, status, output } => registry.report(by, &check, status, &output, now),
        });
        if is_changed.await? {
            match action {
                Some(action) if *by == Owner::Operator => self.audit(&call, &action).await?,
                Some(action) => self.audit_routine(&call, "change the catalog:", &action),
                None => {}
            }
            // The caller's next query sees the change.
            drop(self.catalog.fresh().await);
        }
        Ok(())
    }

    /// Changes the external node `name` of `site`, or else of this node's site.
    pub async fn change_external(
        &self,
        principal: &Principal,
        by: &Owner,
        (name, site): (&str, Option<&str>),
        edit: Edit,
    ) -> Result<(), Problem> {
        let call = self.authorize_registration(principal).await?;
        if !call.rights.is_operator() {
            return Err(Problem::forbidden("external nodes need an operator; use agent/service/register"));
        }
        if *by != Owner::Operator {
            return Err(Problem::forbidden("a container cannot change external nodes; use agent/service/register"));
        }
        let catalog = self.catalog.current().await?;
        let wanted = site.unwrap_or_else(|| catalog.datacenter());
        let site = catalog.datacenters().into_iter().find(|site| site.eq_ignore_ascii_case(wanted));
        let site = site.ok_or_else(|| Problem::failed("No path to datacenter"))?;
        let _only = self.registrations.lock_external().await;
        let id = name.to_ascii_lowercase();
        let stored = EXTERNAL_NODES.entry(&self.mesh, &id).await?.value;
        let is_new = matches!(stored, Ok(None));
        let is_member = self.mesh.members().await?.iter().any(|member| member.name.eq_ignore_ascii_case(name));
        if is_member && (is_new || edit != Edit::RemoveNode) {
            return Err(Problem::refused(format!("{name} is a node of the mesh; use agent/service/register on it")));
        }
        if stored.is_err() && edit != Edit::RemoveNode {
            return Err(Problem::conflict(format!("this release cannot read the row of {name}; upgrade this node")));
        }
        let before = stored.unwrap_or(None);
        match edit.apply(name, site, before.clone()).map_err(Problem::refused)? {
            None if !is_new => drop(self.write(&call, EXTERNAL_NODES.delete(&id)).await?),
            Some(node) if before.as_ref() != Some(&node) => {
                if is_new && self.mesh.rows(Table::EXTERNAL_NODE).await?.len() >= EXTERNAL_NODES_MAX {
                    return Err(Problem::refused(format!("a mesh may have {EXTERNAL_NODES_MAX} external nodes")));
                }
                self.write(&call, EXTERNAL_NODES.put(&id, &node)).await?;
            }
            None | Some(_) => return Ok(()),
        }
        drop(self.catalog.fresh().await);
        Ok(())
    }

    async fn authorize_registration(&self, principal: &Principal) -> Result<Call, Problem> {
        // Every developer of a project passes this, and the caller checks the names.
        let call = principal.admit(request::ConsistentDelete::ENDPOINT)?;
        if principal.is_page {
            return Err(Problem::forbidden("the web page cannot register services"));
        }
        if self.mesh.role(self.id()).await? < p2p::membership::Role::Member {
            return Err(Problem::forbidden("this node is a worker; ask a member"));
        }
        Ok(call)
    }

    /// Fails if the replicas of another service than the container's own are listed as `name`. The
    /// container would get a share of their clients.
    async fn check_service_name(&self, container: &str, name: &str) -> Result<(), Problem> {
        let container = Some(container.to_owned());
        let wanted = name.to_owned();
        let find = move |core: &Core, _| {
            let own = core.instances().find(|row| row.container == container).map(|row| row.service.clone());
            // A service keeps its name while none of its replicas runs.
            let named = core.services().map(|(row, _)| &row.spec.name).find(|name| name.eq_ignore_ascii_case(&wanted));
            (own, named.cloned())
        };
        let (own, named) = self.query(find).await?;
        let catalog = self.catalog.current().await?;
        let instances = catalog.entries().map(|entry| entry.instance).filter(|it| it.name.eq_ignore_ascii_case(name));
        let other = instances
            .filter_map(|it| it.meta.get(SERVICE_META))
            .chain(&named)
            .find(|service| Some(*service) != own.as_ref());
        let Some(other) = other else { return Ok(()) };
        let owner = Message::about([other], format!("the service {other}"), "another service");
        Err(Problem::naming(Problem::forbidden, Message::from(format!("the name {name} belongs to ")).and(owner)))
    }

    /// Gives a service its container's address, if it has none or a name of that container. Such a
    /// name means nothing to the clients outside the container's networks.
    async fn fill_address(&self, container: &str, netns: &Path, service: &mut Service) -> Result<(), Problem> {
        if service.address.parse::<IpAddr>().is_ok() {
            return Ok(());
        }
        let engine = self.engine();
        let only = [container.to_owned()].into();
        let members = host::blocking(move || engine.members(Some(&only))).await.map_err(Problem::failed)?;
        let Some(attachment) = members.first().map(|member| &member.attachment) else { return Ok(()) };
        let in_subnets = attachment.overlays.values().flat_map(|membership| membership.addresses());
        let mut own: Vec<IpAddr> = attachment.addresses.iter().map(ipnet::IpNet::addr).chain(in_subnets).collect();
        if !service.address.is_empty() && !service.address.eq_ignore_ascii_case(&attachment.hostname) {
            let found = tokio::time::timeout(RESOLVED_WITHIN, resolve(&service.address, Some(netns))).await;
            let found = found.ok().and_then(Result::ok).unwrap_or_default();
            own.retain(|address| found.contains(address));
        }
        if let Some(address) = own.first() {
            service.address = address.to_string();
        }
        Ok(())
    }
}
