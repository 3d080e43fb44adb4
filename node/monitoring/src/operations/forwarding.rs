//! Operations for the targets of forwarding. None of them returns a credential.

use crate::Context;
use crate::forward::target::{self, TARGETS_MAX, Target};
use client::view::{Done, ForwardProgress, ForwardView, Forwards};
use client::{Problem, request};
use fleet::forwarding::Report;
use operation::context::durability_name;
use operation::{Call, Operation};
use secrets::Edit;
use service::FileKind;
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation<Context> for request::ForwardList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Forwards, Problem> {
        let secrets = context.secrets();
        let records = target::records(secrets).await?;
        let mut nodes = if records.is_empty() { Vec::new() } else { context.fleet.nodes(None).await? };
        nodes.retain(|node| node.peer.as_ref().is_none_or(|member| member.role.is_trusted()));
        let all = context.fleet.ask_all(nodes, &Report {}).await?;
        let mut list = Forwards { targets: Vec::new(), warnings: all.warnings() };
        for (name, record) in records {
            let nodes = all.answers.iter().filter_map(|(node, progress)| {
                Some(ForwardProgress { node: node.name.clone(), ..progress.get(&name)?.clone() })
            });
            let nodes = nodes.collect();
            match Target::load(secrets, &record).await {
                Ok(Target { protocol, filter, access, .. }) => {
                    let origin = access.target().map(|server| server.server()).unwrap_or_default();
                    list.targets.push(ForwardView { name, protocol, origin, filter, nodes });
                }
                Err(error) => list.warnings.push(format!("failed to read target {name}: {error}")),
            }
        }
        Ok(list)
    }
}

impl Operation<Context> for request::ForwardAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let ask = self.body;
        let name = ask.name.clone();
        let may_replace = ask.replace;
        service::check_name(&name).map_err(Problem::refused)?;
        let target = host::spawn_blocking(move || Target::new(ask)).await.map_err(|_| Problem::ending())?;
        let target = target.map_err(|reason| Problem::refused(format!("target {name}: {reason}")))?;
        let value = serde_json::to_vec(&target).expect("the value serializes to JSON");
        let secrets = context.secrets();
        let records = target::records(secrets).await?;
        let before = records.get(&name);
        if before.is_some() && !may_replace {
            return Err(Problem::conflict(format!("target {name} exists; --replace changes it")));
        }
        if before.is_none() && records.len() >= TARGETS_MAX {
            return Err(Problem::refused(format!("a mesh may have {TARGETS_MAX} targets; remove one first")));
        }
        let edit = Edit {
            kind: FileKind::Secret,
            name: &target::secret_name(&name),
            before,
            labels: BTreeMap::new(),
            value: Some(&value),
            templated: false,
            now_ms: context.clock.unix_ms(),
        };
        let durability = secrets.write_internal(&edit, &call.actor).await?;
        Ok(Done { subject: name, durability: Some(durability_name(durability)), count: None })
    }
}

impl Operation<Context> for request::ForwardRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = self.name;
        let secrets = context.secrets();
        let Some(record) = secrets.get_internal(&target::secret_name(&name)).await? else {
            return Err(Problem::not_found(format!("no target {name}; `shoal forward ls` lists them")));
        };
        let durability = secrets.remove(FileKind::Secret, &record.name, &call.actor).await?;
        Ok(Done { subject: name, durability: Some(durability_name(durability)), count: None })
    }
}
