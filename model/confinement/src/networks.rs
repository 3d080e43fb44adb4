//! The rules for the networks of a project.

use crate::{Reference, Verdict, require, resolve};
use container::overlay::Overlay;
use service::STACK_LABEL;

/// Returns the network of the project's services that name none.
pub fn default_network(project: &str) -> String {
    format!("{project}_project")
}

/// Checks a network that a member creates.
pub fn check_network(project: &str, network: &Overlay) -> Verdict {
    let Overlay {
        name,
        labels,
        subnets,
        // These only restrict the network's own containers. The one option demands encryption.
        attachable: _,
        internal: _,
        ipv6: _,
        options: _,
        // The node assigns these.
        v: _,
        id: _,
        created_ms: _,
    } = network;
    resolve(project, Reference::Itself, name)?;
    labels.get(STACK_LABEL).into_iter().try_for_each(|stack| resolve(project, Reference::Stack, stack))?;
    let reason = format_args!(
        "every host would route these addresses to the project; remove the subnet, or ask an operator to run `shoal \
         network create -d overlay --subnet SUBNET {name}`"
    );
    require(subnets.is_empty(), "subnets", reason)
}
