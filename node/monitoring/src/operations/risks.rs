//! Operations that list the risks of the mesh, and record those that people accept.

mod assessment;

use crate::Context;
use assessment::{Facts, Scenario};
use base::tables::shared::SERVICES;
use base::tables::{Format, Ids, Owner, Record, Table, require};
use client::view::{Done, Risk, RiskReport};
use client::{Problem, request};
use operation::context::durability_name;
use operation::{Call, Operation};
use scheduler::condition::SubjectType;
use scheduler::core::Core;
use scheduler::failure::{Failure, Impact, ImpactKind};
use serde::{Deserialize, Serialize};
use service::{FloatingAddress, NodeId, NodeLiveness};
use std::sync::Arc;
use std::time::Duration;
use traffic::network::addresses::candidates;

/// Maximum size of a reason, which `shoal status --all` prints on one line.
const REASON_BYTES_MAX: usize = 200;
/// The time for which an acceptance outlasts its service. A restore writes it first.
const GRACE: Duration = Duration::from_secs(24 * 3_600);

/// The accepted risks of services, by `KIND/SERVICE`.
pub static SERVICE_RISKS: Record<AcceptedRisk> = Record {
    table: Table::ACCEPTED_RISK,
    ids: Ids::Below("service/"),
    format: Format::JSON_V1,
    check: |_, row| require(is_reason(&row.reason), "its reason is invalid"),
    owner: Owner::Row {
        is_gone: |id, row| {
            let service_id = row.service_id.clone();
            let name = id.split_once('/').map_or(id, |(_, name)| name);
            SERVICES.when(name, move |found| found.is_none_or(|found| found.id != service_id))
        },
        grace: GRACE,
    },
};

/// The other accepted risks, by `KIND/NAME`.
static MESH_RISKS: Record<AcceptedRisk> = Record {
    table: Table::ACCEPTED_RISK,
    ids: Ids::Below("mesh/"),
    format: Format::JSON_V1,
    check: |_, row| require(is_reason(&row.reason), "its reason is invalid"),
    owner: Owner::User,
};

/// The row of an accepted risk.
#[derive(Debug, Serialize, Deserialize)]
pub struct AcceptedRisk {
    reason: String,
    /// The id of the service, so that a new one with its name inherits nothing. Otherwise empty.
    service_id: String,
}

fn is_reason(text: &str) -> bool {
    !text.trim().is_empty() && text.len() <= REASON_BYTES_MAX && text::words::printable(text) == text
}

fn is_of_service(risk: &Risk) -> bool {
    risk.subject.of_type == SubjectType::Service
}

fn record(risk: &Risk) -> &'static Record<AcceptedRisk> {
    if is_of_service(risk) { &SERVICE_RISKS } else { &MESH_RISKS }
}

fn id_of(risk: &Risk) -> String {
    format!("{}/{}", risk.kind, risk.subject.name)
}

impl Operation<Context> for request::RiskList {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RiskReport, Problem> {
        let facts = gather(context, call).await?;
        let mut report = facts.report();
        let of_services = SERVICE_RISKS.list(&context.mesh).await?;
        let of_mesh = MESH_RISKS.list(&context.mesh).await?;
        for risk in &mut report.risks {
            let id = id_of(risk);
            let rows = if is_of_service(risk) { &of_services } else { &of_mesh };
            let row = rows.iter().find(|(key, row)| *key == id && row.service_id == facts.service_id(risk));
            risk.accepted = row.map(|(_, row)| row.reason.clone());
        }
        Ok(report)
    }
}

impl Operation<Context> for request::RiskAccept {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let id = format!("{}/{}", self.kind, self.name);
        let reason = self.body.reason;
        if !is_reason(&reason) {
            return Err(Problem::refused(format!("the reason must be one line of 1 to {REASON_BYTES_MAX} bytes")));
        }
        let facts = gather(context, call).await?;
        let is_meant = |risk: &Risk| id_of(risk) == id && (is_of_service(risk) || call.rights.is_operator());
        let Some(risk) = facts.report().risks.into_iter().find(is_meant) else {
            return Err(Problem::not_found(format!("no risk {id}; `shoal status --all` lists them")));
        };
        let row = AcceptedRisk { reason, service_id: facts.service_id(&risk).to_owned() };
        let written = context.write(call, record(&risk).put(&id, &row)).await?;
        Ok(Done { subject: id, durability: Some(durability_name(written.durability)), count: None })
    }
}

impl Operation<Context> for request::RiskReopen {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let id = format!("{}/{}", self.kind, self.name);
        // With a slash in the kind, the row would be that of another name than the permitted one.
        let records = [Some(&SERVICE_RISKS), call.rights.is_operator().then_some(&MESH_RISKS)];
        for record in records.into_iter().flatten().filter(|_| !self.kind.contains('/')) {
            if record.exists(&context.mesh, &id).await? {
                let written = context.write(call, record.delete(&id)).await?;
                return Ok(Done { subject: id, durability: Some(durability_name(written.durability)), count: None });
            }
        }
        Err(Problem::not_found(format!("the risk {id} is not accepted; `shoal status --all` lists them")))
    }
}

async fn gather(context: &Arc<Context>, call: &Call) -> Result<Facts, Problem> {
    let mut facts = context.query(Facts::of).await?;
    facts.backups = context.backups.shown_statuses().await;
    facts.has_receiver = !context.notifications().receivers().await?.is_empty();
    facts.certificates = request::CertificateList.run(&context.traffic, call).await?;
    let addresses = Arc::new(traffic::network::rows::addresses(&context.mesh).await?);
    let lock_voters = Vec::from_iter(context.locks.voters().into_iter().map(|it| NodeId::new(p2p::NodeId(it.0))));
    // Each prediction is a query of its own, so that the scheduler works between them.
    for Scenario { lost, impacts, .. } in &mut facts.scenarios {
        let names_no_registry = images::names_no_registry;
        let failure = Failure { lost: lost.clone(), lock_voters: lock_voters.clone(), names_no_registry };
        let addresses = Arc::clone(&addresses);
        let predict = move |core: &Core, now| {
            let of_addresses = addresses.iter().filter_map(|address| address_impact(core, address, &failure));
            Vec::from_iter(of_addresses.chain(core.failure_impacts(&failure, now)))
        };
        *impacts = context.query(predict).await?;
    }
    Ok(facts)
}

/// Returns the impact on a floating address, if the failure takes all its live candidates.
fn address_impact(core: &Core, address: &FloatingAddress, failure: &Failure) -> Option<Impact> {
    let mut nodes = candidates(core, address);
    nodes.retain(|node| node.liveness == NodeLiveness::Alive);
    (!nodes.is_empty() && nodes.iter().all(|node| failure.lost.contains(&node.id))).then(|| Impact {
        kind: ImpactKind::Down,
        subject: SubjectType::Address.named(&address.ip.to_string()),
        replicas: 0,
        cause: "no other node can take it".to_owned(),
        remedy: Some("add a node on its network that meets its constraints; see: shoal address ls".to_owned()),
    })
}
