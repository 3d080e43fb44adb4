//! `shoal mesh add`: installs shoal on hosts over ssh, and makes them members of one mesh.
//!
//! All hosts are checked before any is changed. Each later step first looks at what is there, so a
//! second run continues an interrupted one.

pub(crate) mod check;
mod host;

use super::package::Package;
use crate::commands::Global;
use crate::commands::connection::{HostFlag, has_joined, roots};
use crate::commands::selected_node::Node;
use crate::error::Error;
use crate::output::warn;
use crate::remote::caller;
use crate::remote::context::{Context, DEFAULT, Store};
use crate::remote::selection::Selection;
use check::{Fault, Peer};
use client::remote::Trust;
use client::view::{ApiMember, ApiTokenAsk, TokenAsk};
use client::{Client, request};
use host::Host;
use p2p::membership::{Liveness, Role};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The name of the context of a new mesh.
const CONTEXT: &str = "production";
/// The lifetime of the token with which one host joins.
const JOIN_TTL: Duration = Duration::from_secs(600);
/// The lifetime of the token in a new context.
const CONTEXT_TTL: Duration = Duration::from_secs(365 * 86_400);
/// The time in which the mesh must list the added hosts as alive.
const ALIVE_WITHIN: Duration = Duration::from_secs(60);
const POLL_EVERY: Duration = Duration::from_millis(200);

/// Install shoal on hosts over ssh, and add them to the mesh, or create one from them
///
/// Checks all hosts before it changes any, and can be repeated. The hosts join the mesh of the
/// current context or of this host. A new mesh gets a context on this machine.
///
/// Example: shoal mesh add root@a.example root@b.example c=admin@10.0.0.3
#[derive(Debug, clap::Args)]
pub(crate) struct Add {
    /// Hosts to log in to, as root or as a user of sudo; NAME replaces the host's own name
    #[arg(required = true, value_name = "[NAME=][USER@]HOST[:PORT]")]
    hosts: Vec<String>,
    /// Create a mesh with a context of this name, whatever the current one is [default: production]
    #[arg(long, value_name = "CONTEXT")]
    new: Option<String>,
    /// Site of the new nodes, such as their datacenter
    #[arg(long)]
    site: Option<String>,
    /// Install this .deb or .tar.gz instead of the programs of this machine
    #[arg(long, value_name = "FILE")]
    package: Option<PathBuf>,
    /// Port on which the new nodes serve the API over TLS, on all their IPv4 addresses
    #[arg(long, value_name = "PORT", default_value_t = 4702, value_parser = clap::value_parser!(u16).range(1..))]
    api_port: u16,
    /// Only check the hosts
    #[arg(long)]
    dry_run: bool,
}

/// The mesh that the hosts are added to.
#[derive(Debug)]
struct Mesh {
    /// A member, unless the mesh is new or only the hosts lead to it.
    node: Option<Node>,
    /// The context to create or to extend.
    context: Option<String>,
}

pub(crate) fn run(global: &Global, add: &Add) -> Result<(), Error> {
    if caller::is_remote() {
        return Err(Error::new("`mesh add` uses your own ssh keys, and cannot run on a remote host"));
    }
    if let Some(site) = &add.site {
        service::check_name(site).map_err(|reason| Error::new(format!("--site: {reason}")).code(2))?;
    }
    let package = Package::new(add.package.as_deref())?;
    let check = |text: &String| Host::check(text, &package, add.api_port);
    let mut hosts = add.hosts.iter().map(check).collect::<Result<Vec<_>, _>>()?;
    let mesh = Mesh::find(global, add, &hosts)?;
    let faults = faults(&mut hosts, &mesh, add)?;
    if !faults.is_empty() {
        for (host, Fault { cause, remedy }) in &faults {
            eprintln!(
                "{}\n  fix: {}",
                text::words::printable(&format!("{host}: {cause}")),
                text::words::printable(remedy)
            );
        }
        let count = text::words::counted(faults.len(), "check");
        return Err(Error::new(format!("{count} failed, and no host was changed")));
    }
    if add.dry_run {
        hosts.iter().for_each(|host| println!("{} can be added as {}", host.label, host.name));
        return Ok(());
    }
    let again = |error: Error| error.hint("fix this and run the command again; it continues from here");
    let client = join(&mut hosts, &mesh, add).map_err(again)?;
    let members = await_members(&client, &hosts).map_err(again)?;
    mesh.context.iter().try_for_each(|name| save_context(name, &client, &hosts, members.clone())).map_err(again)?;
    eprintln!("Next, run `shoal deploy` beside a compose.yaml, and then `shoal status`.");
    Ok(())
}

impl Mesh {
    fn find(global: &Global, add: &Add, hosts: &[Host]) -> Result<Self, Error> {
        let socket = std::env::var("SHOAL_HOST").ok().filter(|url| url.starts_with("unix://"));
        let flag = HostFlag { host: socket };
        let open = |selection| {
            let node = Node::open(&Global { selection, ..global.clone() }, &flag);
            node.map(Some).map_err(|error| error.hint("to create another mesh instead, add --new CONTEXT"))
        };
        match global.selection.clone().filter(|selection| !selection.is_local()) {
            _ if add.new.is_some() => {}
            Some(Selection::Context(name)) => {
                return Ok(Self { node: open(Some(Selection::Context(name.clone())))?, context: Some(name) });
            }
            Some(host) => return Ok(Self { node: open(Some(host))?, context: None }),
            None if flag.host.is_some() || has_joined(&roots(global)?) => {
                return Ok(Self { node: open(None)?, context: None });
            }
            None => {}
        }
        let name = add.new.as_deref().unwrap_or(CONTEXT).to_owned();
        if !Store::of_user()?.path(&name)?.exists() {
            return Ok(Self { node: None, context: Some(name) });
        }
        if hosts.iter().all(|host| host.report.mesh.is_none()) {
            return Err(Error::new(format!("the context {name:?} exists already, and no host was changed"))
                .hint(format!("to add the hosts to its mesh: shoal --context {name} mesh add HOST"))
                .hint("to create another mesh, choose another name with --new"));
        }
        Ok(Self { node: open(Some(Selection::Context(name.clone())))?, context: Some(name) })
    }
}

/// Returns all reasons why the hosts cannot form the mesh, each with the host that it concerns.
fn faults(hosts: &mut [Host], mesh: &Mesh, add: &Add) -> Result<Vec<(String, Fault)>, Error> {
    let api_port = add.api_port;
    let mut faults = Vec::new();
    let mut id = None;
    let mut names = BTreeSet::new();
    let mut members = Vec::new();
    let running = hosts.iter().find(|host| host.report.is_running).map(|host| host.shell.client());
    if let Some(client) = mesh.node.as_ref().map(|node| &node.client).or(running.as_ref()) {
        id = Some(client.call(&request::Status)?.status.cluster.to_string());
        for view in client.call(&request::Members)?.into_iter().filter(|view| view.member.liveness != Liveness::Left) {
            let is_useful = view.member.liveness == Liveness::Alive && view.member.role.is_trusted();
            let addresses = view.member.addresses.iter().filter_map(|text| p2p::address::parse(text).ok());
            members.extend(addresses.filter_map(|address| p2p::address::socket(&address)).filter(|_| is_useful));
            names.insert(view.member.name);
        }
    }
    // Only the second run of the same command may find the "new" mesh.
    let is_among_hosts = |name: &String| hosts.iter().any(|host| host.report.mesh.is_some() && host.name == *name);
    let is_foreign = add.new.is_some() && mesh.node.is_none() && (id.is_none() || !names.iter().all(is_among_hosts));
    names.extend(hosts.iter().filter(|host| host.report.mesh.is_some()).map(|host| host.name.clone()));
    for host in &*hosts {
        let mut add = |cause: String, remedy: String| faults.push((host.label.clone(), Fault { cause, remedy }));
        let rename = format!("give it a name of its own: NAME={}", host.label);
        match &host.report.mesh {
            Some(own) if is_foreign || id.get_or_insert_with(|| own.clone()) != own => {
                let remedy = "leave it out, or run `shoal mesh leave` on it";
                add("it is a member of another mesh".to_owned(), remedy.to_owned());
            }
            Some(_) => {}
            None if service::check_name(&host.name).is_err() => {
                add(format!("{:?} is not a valid node name", host.name), rename)
            }
            None if !names.insert(host.name.clone()) => add(format!("another node has the name {}", host.name), rename),
            None => {}
        }
        faults.extend(host.report.faults.iter().map(|fault| (host.label.clone(), fault.clone())));
    }
    // A host that could not open its ports would only look unreachable.
    if !faults.is_empty() {
        return Ok(faults);
    }
    let mut peers = Vec::from_iter(hosts.iter().filter(|host| host.report.mesh.is_none()).map(Host::peer));
    let new = peers.len();
    peers.extend((!members.is_empty()).then(|| Peer { name: "the mesh".to_owned(), addresses: members, proof: None }));
    let mut closed = BTreeSet::new();
    for host in &mut *hosts {
        for (name, port) in host.dial(&peers)? {
            closed.insert((name, port, host.name.clone()));
        }
        if host.report.mesh.is_none() && mesh.context.is_some() && !host.serves_api(api_port) {
            closed.insert((host.name.clone(), format!("{api_port}/tcp"), "this machine".to_owned()));
        }
    }
    for (name, port, from) in closed {
        let host = hosts.iter().find(|host| host.name == name);
        let advice = host.and_then(|host| host.report.closed.iter().find(|fault| fault.cause.contains(&port)));
        let generic = || format!("open {port} in the firewalls of the host and of its provider");
        let remedy = advice.map_or_else(generic, |fault| fault.remedy.clone());
        let label = host.map_or(name, |host| host.label.clone());
        faults.push((label, Fault { cause: format!("{from} cannot reach its port {port}"), remedy }));
    }
    // No other host was there to try the ports of a single one.
    if let ([host], 1, true) = (&*hosts, new, faults.is_empty()) {
        warn(&Vec::from_iter(host.report.closed.iter().map(|Fault { cause, remedy }| format!("{cause}; {remedy}"))));
    }
    Ok(faults)
}

/// Installs and starts each host, and returns a client for a member.
fn join(hosts: &mut [Host], mesh: &Mesh, add: &Add) -> Result<Client, Error> {
    hosts.iter_mut().for_each(Host::release_ports);
    // A member among the hosts admits the others, and must therefore run first.
    hosts.sort_by_key(|host| host.report.mesh.is_none());
    let mut member = mesh.node.as_ref().map(|node| node.client.clone());
    for host in &*hosts {
        let body = TokenAsk { ttl_ms: Some(millis(JOIN_TTL)), uses: Some(1), role: Role::Member };
        let token =
            member.as_ref().filter(|_| host.report.mesh.is_none()).map(|it| it.call(&request::TokenCreate { body }));
        let token = token.transpose().map_err(|error| Error::from(error).context("failed to create a join token"))?;
        host.start(token.map(|made| made.token).as_deref(), add.site.as_deref(), add.api_port)?;
        member.get_or_insert_with(|| host.shell.client());
    }
    Ok(member.expect("the command line has a host"))
}

/// Waits until the mesh lists all hosts as alive, and returns the members that serve the API.
fn await_members(client: &Client, hosts: &[Host]) -> Result<Vec<ApiMember>, Error> {
    let deadline = Instant::now() + ALIVE_WITHIN;
    loop {
        let views = client.call(&request::Members)?;
        // A node that has just started refuses this for a moment.
        let serving = client.call(&request::ApiMembers);
        let serving = match serving {
            Err(_) if Instant::now() < deadline => {
                std::thread::sleep(POLL_EVERY);
                continue;
            }
            serving => serving?,
        };
        let is_ready = |host: &Host| {
            views.iter().any(|view| view.member.name == host.name && view.member.liveness == Liveness::Alive)
                && (host.report.mesh.is_some() || serving.iter().any(|member| member.name == host.name))
        };
        match hosts.iter().find(|host| !is_ready(host)) {
            None => {
                hosts.iter().for_each(|host| println!("{} is a member, as {}", host.label, host.name));
                return Ok(serving);
            }
            Some(host) if Instant::now() > deadline => {
                let text = format!("the node of {} runs, but the mesh does not list it as alive", host.label);
                return Err(Error::new(text).hint("on that host, run: shoal mesh doctor"));
            }
            Some(_) => std::thread::sleep(POLL_EVERY),
        }
    }
}

/// Creates the context `name`, or adds the addresses of the hosts to it.
fn save_context(name: &str, client: &Client, hosts: &[Host], members: Vec<ApiMember>) -> Result<(), Error> {
    let store = Store::of_user()?;
    let serving = hosts.iter().filter_map(|host| Some((host, members.iter().find(|it| it.name == host.name)?)));
    let serving =
        Vec::from_iter(serving.filter_map(|(host, member)| Some((host.api_url(member)?, member.pin.clone()))));
    let mut context = if store.path(name)?.exists() { store.load(name)? } else { Context::empty() };
    let is_new = context.host.is_empty();
    if is_new {
        let Some((url, pin)) = serving.first().cloned() else {
            return Err(Error::new("failed to create a context: none of the hosts serves the API")
                .hint("restart a node with `shoal mesh up --api 0.0.0.0:4702`"));
        };
        let body = ApiTokenAsk { role: access::Role::Operator, ttl_ms: Some(millis(CONTEXT_TTL)) };
        context.token = Some(client.call(&request::ApiTokenCreate { body })?.token);
        (context.host, context.trust) = (url, Some(Trust::Pin(pin)));
    }
    if matches!(context.trust, Some(Trust::Pin(_))) {
        for (url, _) in serving {
            if url != context.host && !context.other_hosts.contains(&url) {
                context.other_hosts.push(url);
            }
        }
        context.members = members;
    }
    context.logins.extend(hosts.iter().map(|host| (host.name.clone(), host.label.clone())));
    store.save(name, &context)?;
    if is_new && store.current()? == DEFAULT {
        store.set_current(name)?;
        eprintln!("Commands now go to the context {name:?}. For this machine, use `shoal --context default COMMAND`.");
    } else if is_new {
        eprintln!("Created the context {name:?}. Select it with `shoal context use {name}`.");
    }
    Ok(())
}

fn millis(time: Duration) -> u64 {
    time.as_secs() * 1_000
}
