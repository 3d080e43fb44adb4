//! `shoal deploy`: builds the images of a compose file, sends them to the mesh, and releases them.
//!
//! It always runs on the client. The mesh checks the whole release before any image is sent.

mod images;

use super::Global;
use super::build::session::require_local;
use super::selected_node::Node;
use super::service::list::warn_of_missing_sources;
use super::stack::{self, file::File};
use crate::error::Error;
use crate::output::warn;
use client::{ClientError, request};
use compose::Options;
use images::{BuildFlags, Local};
use routes::route::{Kind, TlsMode};
use service::{PortMode, ServiceSpec};
use std::path::Path;
use std::process::{Command, Stdio};
use text::words::printable;

/// Build the images of a compose file, send them to the mesh, and release its services
///
/// Needs no registry, and sends only what the mesh lacks. Shows the changed fields first, and the
/// addresses last. Without STACK or a `name` in the file, the stack has the name of its directory.
#[derive(Debug, clap::Args)]
#[group(id = "build-and-release")]
pub(crate) struct Args {
    #[command(flatten)]
    build: BuildFlags,
    #[command(flatten)]
    release: stack::Deploy,
}

pub(crate) fn run(global: &Global, Args { build, release }: &Args) -> Result<(), Error> {
    require_local()?;
    let stack::Deploy { plan, dry_run, wait, at } = release;
    let options = Options { any_name: false, ..plan.file.options(plan.stack.as_deref())? };
    let (stack, local) = File::load(&options, Local::take)?;
    let node = Node::open(global, at)?;
    if global.selection.as_ref().is_none_or(|selection| selection.is_local()) {
        stack.services.iter().for_each(|spec| warn_of_missing_sources(spec, at));
    }
    let mut request = plan.request(stack)?;
    request.body.commit = commit_of(local.folder());
    let images = local.build(global, &node.client, build, wait.quiet)?;
    images.iter().for_each(|images| images.assign(&mut request.body.services));
    let shown = stack::preview(&node.client, &request)?;
    if *dry_run {
        return Ok(());
    }
    images.iter().try_for_each(|images| images.send(&node.client, wait.quiet))?;
    stack::release(&node.client, &request, wait, Some(&shown))?;
    images.iter().for_each(|images| images.prune(&node.client));
    if let Err(error) = print_addresses(&node, &request.body.services) {
        warn(&[format!("the stack is deployed, but its addresses are unknown: {error}")]);
    }
    Ok(())
}

/// Returns the git commit of `folder`, with `-dirty` if a tracked file differs from it.
fn commit_of(folder: &Path) -> Option<String> {
    let mut git = Command::new("git");
    git.arg("-C").arg(folder).args(["describe", "--always", "--dirty", "--abbrev=12", "--exclude=*"]);
    let output = git.stdin(Stdio::null()).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

/// Prints the host names of the routes to `services`, and their published ports.
fn print_addresses(node: &Node, services: &[ServiceSpec]) -> Result<(), ClientError> {
    let routes = node.client.call(&request::HttpRouteList)?.routes;
    let routes =
        Vec::from_iter(routes.into_iter().map(|details| details.route).filter(|route| route.kind == Kind::Http));
    let host = if node.host.contains(':') { format!("[{}]", node.host) } else { node.host.clone() };
    // Only the stored services have the ports that the mesh has chosen.
    let stored = node.client.call(&request::ServiceList)?.into_iter().map(|view| view.service.spec);
    for spec in stored.filter(|spec| services.iter().any(|own| own.name == spec.name)) {
        let print = |address: String| println!("{}", printable(&format!("{} is at {address}", spec.name)));
        for route in routes.iter().filter(|route| route.targets.iter().any(|it| it.endpoint.service == spec.name)) {
            let scheme = if route.tls.mode == TlsMode::Off { "http" } else { "https" };
            route.rule.hosts().iter().for_each(|name| print(format!("{scheme}://{name}")));
        }
        for port in spec.ports.iter().filter(|port| port.published != 0) {
            let place = format!("{}/{}", port.published, port.protocol);
            print(match (port.host_ip.filter(|ip| !ip.is_unspecified()), port.mode) {
                (Some(ip), _) => format!("port {place} of {ip}"),
                (None, PortMode::Ingress) => format!("{host}:{place}, and on every other node"),
                (None, PortMode::Host) => format!("port {place} of the nodes that run it"),
            });
        }
    }
    Ok(())
}
