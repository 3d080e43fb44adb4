//! Keeps the images that `shoal deploy` builds in the mesh's registry.
//!
//! They arrive through the node's API, so the registry needs no route, no name in DNS and no
//! certificate. Rights, quotas, copies and backups are those of any other image in it.

use super::{cluster, repositories};
use crate::Context;
use ::cluster::hosted::{self, OWN_HOST, SETTINGS, SETTINGS_ID, Settings};
use ::registry::{Account, Accounts as _};
use client::view::{Done, StackImages};
use client::{Problem, request};
use images::operations::BUILDS;
use operation::{Call, Connection, Operation, Principal};
use scheduler::core::Core;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The number of images of a service that stay although nothing uses them. A concurrent deploy may
/// be about to release one, and the next delta needs a base.
const KEPT: u32 = 3;

/// Returns the start of the names of a stack's repositories. They have the stack's owner.
fn prefix(context: &Context, stack: &str) -> Result<String, Problem> {
    let owner = context.fleet.identity().project_of(stack).filter(|project| project.name != stack);
    let path = format!("{}{stack}/{BUILDS}", owner.map(|project| project.name + "/").unwrap_or_default());
    if service::check_name(stack).is_err() || ::registry::route::name(&path).is_err() {
        return Err(Problem::refused(format!(
            "the name of stack {stack} cannot be part of an image's name; use lower-case letters and digits, with \
             single `-` or `_` between them"
        )));
    }
    Ok(path + "/")
}

impl Operation<Context> for request::StackImagesGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<StackImages, Problem> {
        let prefix = format!("{OWN_HOST}/{}", prefix(context, &self.name)?);
        let of_nodes = |core: &Core, _| {
            let nodes = core.nodes().filter(|node| node.liveness != service::NodeLiveness::Left);
            BTreeSet::from_iter(nodes.map(|node| node.facts.arch.clone()).filter(|arch| !arch.is_empty()))
        };
        Ok(StackImages { prefix, architectures: Vec::from_iter(context.query(of_nodes).await?) })
    }
}

impl Operation<Context> for request::StackImagesPrune {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let prefix = prefix(context, &self.name)?;
        let mut count = 0;
        if Settings::read(&context.mesh).await?.is_some() {
            let registry = cluster::served(context).await?;
            let prune = registry.keep_last(&call.actor.who, &prefix, KEPT);
            let expired =
                ::registry::on_behalf_of(&call.rights, Box::pin(prune)).await.map_err(repositories::problem)?;
            count = expired.iter().filter(|image| image.tag.is_some()).count();
        }
        Ok(Done { subject: self.name, durability: None, count: Some(count) })
    }
}

impl Context {
    /// Connects the caller to the registry, and creates that unless the mesh has one.
    pub async fn stack_images(
        self: &Arc<Self>,
        principal: &Principal,
        request: request::StackImagesContent,
    ) -> Result<Connection, Problem> {
        let call = principal.authorize(&request)?;
        if !SETTINGS.exists(&self.mesh, SETTINGS_ID).await? {
            let host = OWN_HOST.to_owned();
            let settings =
                Settings { v: hosted::VERSION, host, former_hosts: BTreeSet::new(), is_enabled: false, cache: None };
            let write = SETTINGS.put(SETTINGS_ID, &settings).only_if(SETTINGS.absent(SETTINGS_ID));
            match self.write(&call, write).await {
                Err(problem) if problem.kind != client::ProblemKind::Conflict => return Err(problem),
                _ => drop(self.images.registry.load_settings().await?),
            }
        }
        let registry = cluster::served(self).await?;
        let account = Account { name: call.actor.who.clone(), rights: call.rights.clone() };
        let own = self.images.registry.clone();
        let serve = |far| images::registry::server::serve_account(registry, account, far);
        let connection = Connection::new(|far| async move { own.run_apart(serve(far)).await });
        Ok(connection.while_valid(self, call))
    }
}
