//! Operations for mirror policies, the rules for periodically copying images between repositories.
//!
//! The policies are stored in a replicated table. The node that runs a policy reports its progress
//! in a second table.

use crate::Context;
use crate::mirror::{POLICIES, logins, read_states};
use client::view::{Done, MirrorView};
use client::{Problem, request};
use cluster::requests;
use operation::context::durability_name;
use operation::{Call, Operation};
use scheduler::core::Core;
use service::mirror::{Policy, VERSION, chain};
use service::random::{Rng, mix};
use service::{NodeId, NodeLiveness};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Operation<Context> for request::MirrorList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<MirrorView>, Problem> {
        views(context).await
    }
}

impl Operation<Context> for request::MirrorGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<MirrorView, Problem> {
        find(context, &self.name).await
    }
}

impl Operation<Context> for request::MirrorAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<MirrorView, Problem> {
        let mut policy = self.body;
        policy.v = VERSION;
        policy.check().map_err(|reason| Problem::refused(format!("mirror {}: {reason}", policy.name)))?;
        let name = policy.name.clone();
        if POLICIES.exists(&context.mesh, &name).await? {
            return Err(Problem::conflict(format!("mirror {name} exists; `shoal image mirror rm {name}` removes it")));
        }
        admit(context, &policy).await?;
        let now = context.clock.unix_ms();
        policy.id = Rng::new(now ^ mix(&context.mesh.id().to_string(), &name)).id(now);
        policy.created_ms = now;
        let written = context.write(call, POLICIES.put(&name, &policy).only_if(POLICIES.absent(&name))).await?;
        let durability = Some(durability_name(written.durability));
        Ok(MirrorView { policy, node_name: None, state: None, durability })
    }
}

impl Operation<Context> for request::MirrorRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let name = find(context, &self.name).await?.policy.name;
        let written = context.write(call, POLICIES.delete(&name)).await?;
        Ok(Done { subject: name, durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Notifies all live nodes that an image was pushed to a repository. A node that mirrors this
/// repository then starts copying immediately.
impl Operation<Context> for request::Pushed {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Done, Problem> {
        if self.repository.is_empty() {
            return Err(Problem::bad_request("missing query parameter `repository`"));
        }
        let repository = &self.repository;
        context.pushes.notify(repository);
        let query = |core: &Core, _| -> Vec<NodeId> {
            core.nodes().filter(|node| node.liveness == NodeLiveness::Alive).map(|node| node.id.clone()).collect()
        };
        let me = NodeId::new(context.mesh.id());
        for node in context.query(query).await?.into_iter().filter(|node| *node != me) {
            let mesh = context.mesh.clone();
            let repository = repository.clone();
            let notice = async move { requests::notify_pushed(&mesh, &node, &repository).await };
            context.handle.tasks.spawn("push notice", notice);
        }
        Ok(Done { subject: repository.clone(), durability: None, count: None })
    }
}

/// Checks a new policy against the secrets and the other policies.
async fn admit(context: &Context, policy: &Policy) -> Result<(), Problem> {
    let refused = |reason: String| Problem::refused(format!("mirror {}: {reason}", policy.name));
    logins::read(context.secrets(), policy).await.map_err(|error| refused(error.to_string()))?;
    let others = POLICIES.values(&context.mesh).await?;
    match chain::closes_loop(&others, policy) {
        Some(other) => Err(refused(format!(
            "the mirror {other} would copy its images back, and undo pushes and deletions; \
             remove that one and add a single mirror with --two-way"
        ))),
        None => Ok(()),
    }
}

async fn find(context: &Context, name: &str) -> Result<MirrorView, Problem> {
    let found = views(context).await?.into_iter().find(|view| view.policy.name == name);
    found.ok_or_else(|| Problem::not_found(format!("no mirror {name}; `shoal image mirror ls` lists them")))
}

/// Returns every mirror policy with the status of its run in progress or, if there is none, of its
/// most recent run.
async fn views(context: &Context) -> Result<Vec<MirrorView>, Problem> {
    let policies = POLICIES.values(&context.mesh).await?;
    let states = read_states(&context.mesh).await?;
    let query = |core: &Core, _| -> BTreeMap<NodeId, (String, bool)> {
        core.nodes()
            .map(|node| (node.id.clone(), (node.name().to_owned(), node.liveness == NodeLiveness::Alive)))
            .collect()
    };
    let nodes = context.query(query).await?;
    let view = |policy: Policy| {
        let lives = |node: &NodeId| nodes.get(node).is_some_and(|(_, lives)| *lives);
        let of_policy = states.iter().filter(|(_, state)| state.policy_id == policy.id);
        let newest =
            of_policy.max_by_key(|(node, state)| (state.running && lives(node), state.ended_ms, state.began_ms));
        let (node_name, state) = match newest {
            Some((node, state)) => {
                let mut state = state.clone();
                // Report the mirror as running only if its node is alive. A node that died during a
                // run never cleared the flag.
                state.running &= lives(node);
                state.progress = state.progress.filter(|_| state.running);
                (Some(nodes.get(node).map_or_else(|| node.to_string(), |(name, _)| name.clone())), Some(state))
            }
            None => (None, None),
        };
        MirrorView { policy, node_name, state, durability: None }
    };
    Ok(policies.into_iter().map(view).collect())
}
