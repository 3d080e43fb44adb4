//! `shoal stack`: deploys services from a compose file.
//!
//! A stack is the set of services that share the same stack label.

pub(crate) mod file;
pub(crate) mod secrets;

use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::commands::mesh::show::{Entry, Output};
use crate::commands::service::list::{print_services, ps_of, warn, warn_of_missing_sources};
use crate::commands::service::wait::{Wait, wait_for};
use crate::commands::service::{each, logs};
use crate::error::Error;
use ::client::view::{Done, PinView, ServiceView};
use clap::{Args, ValueEnum};
use compose::stack::Stack;
use container::{ContainerConfig, HostPort};
use file::File;
use service::{Port, PortMode, STACK_LABEL, ServiceSpec};
use std::collections::BTreeMap;
use std::process::ExitCode;

/// Policy for resolving image tags to digests, with the same values as in docker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResolveImage {
    /// Resolve on every deploy; instances are replaced if the digest has changed
    Always,
    /// Resolve only if the image name or tag in the file has changed
    Changed,
    /// Never resolve tags
    Never,
}

/// Create or update the services of a compose file
#[derive(Debug, Args)]
pub(crate) struct Deploy {
    #[command(flatten)]
    file: File,
    /// Remove the stack's services that are no longer in the compose file
    #[arg(long)]
    prune: bool,
    /// When to resolve image tags to digests
    #[arg(long, value_enum, default_value_t = ResolveImage::Always, value_name = "WHEN")]
    resolve_image: ResolveImage,
    /// Show what would change without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    at: HostFlag,
    /// Name of the stack [default: the `name` in the compose file]
    stack: Option<String>,
}

/// Show what `stack deploy` would change; exit with code 10 if there are changes
#[derive(Debug, Args)]
pub(crate) struct Plan {
    #[command(flatten)]
    file: File,
    /// Include the removal of services that are no longer in the compose file
    #[arg(long)]
    prune: bool,
    /// When to resolve image tags to digests
    #[arg(long, value_enum, default_value_t = ResolveImage::Always, value_name = "WHEN")]
    resolve_image: ResolveImage,
    #[command(flatten)]
    at: HostFlag,
    /// Name of the stack [default: the `name` in the compose file]
    stack: Option<String>,
}

/// Validate a compose file and print the resulting service definitions
#[derive(Debug, Args)]
pub(crate) struct Config {
    #[command(flatten)]
    file: File,
    /// Name of the stack [default: the `name` in the compose file]
    stack: Option<String>,
}

/// List stacks
#[derive(Debug, Args)]
pub(crate) struct Ls {
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    at: HostFlag,
}

/// Arguments shared by `stack services` and `stack ps`.
#[derive(Debug, Args)]
pub(crate) struct One {
    /// Name of the stack
    stack: String,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    at: HostFlag,
}

/// List the instances of a stack
#[derive(Debug, Args)]
pub(crate) struct Ps {
    /// Filter instances (keys: id, name, node, desired-state=running|shutdown)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    #[command(flatten)]
    one: One,
}

/// Show the logs of all services in a stack
#[derive(Debug, Args)]
pub(crate) struct Logs {
    /// Name of the stack
    stack: String,
    #[command(flatten)]
    which: logs::LogOptions,
    #[command(flatten)]
    at: HostFlag,
}

/// Remove stacks with their services, secrets and configs
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Names of the stacks to remove
    #[arg(required = true)]
    stacks: Vec<String>,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    at: HostFlag,
}

pub(crate) fn plan(global: &Global, plan: &Plan) -> Result<ExitCode, Error> {
    let client = Client::new(global, &plan.at)?;
    let mut stack = plan.file.read(plan.stack.as_deref())?;
    check_ports(&client, &stack)?;
    pin_images(&client, &mut stack, plan.resolve_image)?;
    let files = file::store(&client, &mut stack, true)?;
    let steps = steps(&client, &stack.name, stack.services, plan.prune)?;
    files.iter().for_each(|file| println!("{file}"));
    steps.iter().for_each(|step| println!("{step}"));
    let changes = steps.iter().any(|step| !matches!(step, Step::Same(_)))
        || files.iter().any(|file| file.outcome != crate::commands::stack::secrets::Outcome::Unchanged);
    Ok(if changes { ExitCode::from(10) } else { ExitCode::SUCCESS })
}

pub(crate) fn config(_global: &Global, config: &Config) -> Result<ExitCode, Error> {
    print!("{}", yaml::to_string(&config.file.read(config.stack.as_deref())?.services)?);
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn ps(global: &Global, ps: &Ps) -> Result<ExitCode, Error> {
    let client = Client::new(global, &ps.one.at)?;
    let services = services_of(&client, &ps.one.stack)?;
    let names: Vec<String> = services.into_iter().map(|view| view.service.spec.name).collect();
    ps_of(&client, &names, &ps.filter, &ps.one.output)
}

pub(crate) fn services(global: &Global, one: &One) -> Result<ExitCode, Error> {
    let client = Client::new(global, &one.at)?;
    print_services(&one.output, &services_of(&client, &one.stack)?)
}

pub(crate) fn logs(global: &Global, some: &Logs) -> Result<ExitCode, Error> {
    let client = Client::new(global, &some.at)?;
    let names = services_of(&client, &some.stack)?.into_iter().map(|view| view.service.spec.name);
    logs::print(client, &names.collect::<Vec<_>>(), &some.which)
}

/// The action that a deploy takes for one service.
enum Step {
    Create(Box<ServiceSpec>),
    Update(Box<ServiceSpec>, u64),
    Same(String),
    Remove(String),
}

impl std::fmt::Display for Step {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Create(spec) => write!(f, "create    {}", spec.name),
            Self::Update(spec, _) => write!(f, "update    {}", spec.name),
            Self::Same(name) => write!(f, "unchanged {name}"),
            Self::Remove(name) => write!(f, "remove    {name}"),
        }
    }
}

/// Resolves an image tag to a digest, following the `--resolve-image` policy in `when`. If
/// resolving fails, keeps the digest of the currently deployed image, `before`, or else fails.
fn pinned(client: &Client, image: &str, before: Option<&str>, when: ResolveImage) -> Result<String, Error> {
    let tag = |image: &str| image.split('@').next().and_then(|name| name.parse::<oci::Reference>().ok());
    let before = before.filter(|before| before.contains('@') && tag(before) == tag(image));
    match (when, before) {
        (ResolveImage::Changed | ResolveImage::Never, Some(before)) => return Ok(before.to_owned()),
        (ResolveImage::Never, None) => return Ok(image.to_owned()),
        _ => {}
    }
    let pin: PinView = client.get(&format!("/v1/images/pin?image={}", encode(image)))?;
    let Some(warning) = pin.warning else { return Ok(pin.image) };
    eprintln!("WARNING: {warning}");
    before.map(str::to_owned).ok_or_else(|| {
        Error::new(format!("failed to find image {image} in its registry or on any node; nothing was changed"))
            .hint("push the image or load it on a node; `--resolve-image never` deploys without this check")
    })
}

/// Pins the images of all services. Call it before storing anything, because it fails if an image
/// is missing.
fn pin_images(client: &Client, stack: &mut Stack, when: ResolveImage) -> Result<(), Error> {
    let deployed = of_stack(client, &stack.name)?;
    let mut resolved: BTreeMap<(String, Option<&str>), String> = BTreeMap::new();
    for spec in &mut stack.services {
        let before = deployed.iter().map(|view| &view.service.spec).find(|before| before.name == spec.name);
        let before = before.map(|before| before.template.container.image.as_str());
        let image = &mut spec.template.container.image;
        let key = (image.clone(), before);
        *image = resolved.get(&key).cloned().map_or_else(|| pinned(client, &key.0, before, when), Ok)?;
        resolved.insert(key, image.clone());
    }
    Ok(())
}

fn steps(client: &Client, stack: &str, specs: Vec<ServiceSpec>, prune: bool) -> Result<Vec<Step>, Error> {
    let mut there: BTreeMap<String, ServiceView> =
        of_stack(client, stack)?.into_iter().map(|view| (view.service.spec.name.clone(), view)).collect();
    let mut out = Vec::new();
    for mut spec in specs {
        let Some(view) = there.remove(&spec.name) else {
            spec.check_creation()?;
            out.push(Step::Create(Box::new(spec)));
            continue;
        };
        // Copy the automatically assigned ports and the counter of `--force` updates from the
        // deployed service. A compose file contains neither, so without them an unchanged service
        // would look changed and be redeployed.
        let before = &view.service.spec;
        spec.template.force = before.template.force;
        for port in spec.ports.iter_mut().filter(|port| port.published == 0) {
            let same =
                |old: &&Port| (old.target, old.protocol, old.host_ip) == (port.target, port.protocol, port.host_ip);
            port.published = before.ports.iter().find(same).map_or(0, |old| old.published);
        }
        keep_order(&mut spec.template.container, &before.template.container);
        spec.docker_spelling.clone_from(&before.docker_spelling);
        spec.extra.clone_from(&before.extra);
        spec.template.extra.clone_from(&before.template.extra);
        out.push(if spec == *before {
            Step::Same(spec.name)
        } else {
            Step::Update(Box::new(spec), view.service.generation)
        });
    }
    if prune {
        out.extend(there.into_keys().map(Step::Remove));
    }
    Ok(out)
}

/// Takes over the order of the deployed lists that only differ in their order. Release 0.2.0 kept
/// the order of the file, and sorting the lists alone must not replace every instance.
fn keep_order(new: &mut ContainerConfig, deployed: &ContainerConfig) {
    keep_list_order(&mut new.env, &deployed.env);
    keep_list_order(&mut new.ulimits, &deployed.ulimits);
    keep_list_order(&mut new.hosts, &deployed.hosts);
}

fn keep_list_order<T: Clone + PartialEq>(new: &mut [T], deployed: &[T]) {
    if new.len() == deployed.len() && new.iter().all(|entry| deployed.contains(entry)) {
        new.clone_from_slice(deployed);
    }
}

pub(crate) fn deploy(global: &Global, deploy: &Deploy) -> Result<ExitCode, Error> {
    let client = Client::new(global, &deploy.at)?;
    let mut stack = deploy.file.read(deploy.stack.as_deref())?;
    stack.services.iter().for_each(|spec| warn_of_missing_sources(spec, &deploy.at));
    check_ports(&client, &stack)?;
    pin_images(&client, &mut stack, deploy.resolve_image)?;
    let files = file::store(&client, &mut stack, deploy.dry_run)?;
    files.iter().for_each(|file| println!("{file}"));
    let mut labels =
        stack.services.iter().flat_map(|spec| spec.labels.keys().chain(spec.template.container.labels.keys()));
    let has_routers = labels.any(|key| key.starts_with("traefik."));
    let steps = steps(&client, &stack.name, stack.services, deploy.prune)?;
    let mut names = Vec::new();
    for step in &steps {
        println!("{step}");
        if deploy.dry_run {
            continue;
        }
        match step {
            Step::Create(spec) => {
                warn(
                    &client
                        .send("POST", "/v1/services?resolve=0", &serde_json::to_vec(spec)?)?
                        .json::<ServiceView>()?,
                );
                names.push(spec.name.clone());
            }
            Step::Update(spec, generation) => {
                let path = format!("/v1/services/{}?generation={generation}&resolve=0", encode(&spec.name));
                warn(&client.send("PUT", &path, &serde_json::to_vec(spec)?)?.json::<ServiceView>()?);
                names.push(spec.name.clone());
            }
            Step::Same(name) => names.push(name.clone()),
            Step::Remove(name) => {
                client.send("DELETE", &format!("/v1/services/{}", encode(name)), &[])?.json::<Done>()?;
            }
        }
    }
    if has_routers {
        crate::commands::route::list::warn_of_faults(&client, &names);
    }
    wait_for(&client, &names, &deploy.wait)
}

/// Fails if a service outside `stack` publishes one of its ports. The node checks this too, but by
/// then a deploy has stored the secrets and created the earlier services.
fn check_ports(client: &Client, stack: &Stack) -> Result<(), Error> {
    let ingress = |spec: &ServiceSpec| -> Vec<HostPort> {
        let fixed = spec.ports.iter().filter(|port| port.mode == PortMode::Ingress && port.published != 0);
        fixed.map(Port::on_host).collect()
    };
    let wanted: Vec<HostPort> = stack.services.iter().flat_map(ingress).collect();
    let deployed: Vec<ServiceView> = client.get("/v1/services")?;
    let specs = deployed.into_iter().map(|view| view.service.spec);
    for other in specs.filter(|spec| spec.labels.get(STACK_LABEL) != Some(&stack.name)) {
        if let Some(port) = ingress(&other).into_iter().find(|port| wanted.iter().any(|own| own.overlaps(port))) {
            return Err(Error::new(format!("port {port} is published by service {}", other.name)).code(5));
        }
    }
    Ok(())
}

fn of_stack(client: &Client, stack: &str) -> Result<Vec<ServiceView>, Error> {
    let mut all: Vec<ServiceView> = client.get("/v1/services")?;
    all.retain(|view| view.service.spec.labels.get(STACK_LABEL).is_some_and(|label| label == stack));
    Ok(all)
}

/// Returns the services of a stack, or an error if it has none.
fn services_of(client: &Client, stack: &str) -> Result<Vec<ServiceView>, Error> {
    let services = of_stack(client, stack)?;
    if services.is_empty() {
        return Err(Error::new(format!("no stack {stack}")).hint("shoal stack ls"));
    }
    Ok(services)
}

pub(crate) fn ls(global: &Global, ls: &Ls) -> Result<ExitCode, Error> {
    let all: Vec<ServiceView> = Client::new(global, &ls.at)?.get("/v1/services")?;
    let mut stacks: BTreeMap<String, usize> = BTreeMap::new();
    for view in &all {
        if let Some(stack) = view.service.spec.labels.get(STACK_LABEL) {
            *stacks.entry(stack.clone()).or_default() += 1;
        }
    }
    let entries: Vec<Entry> = stacks
        .iter()
        .map(|(stack, count)| Entry {
            id: stack.clone(),
            name: stack.clone(),
            cells: vec![stack.clone(), count.to_string()],
        })
        .collect();
    let values: Vec<serde_json::Value> =
        stacks.iter().map(|(name, count)| serde_json::json!({"name": name, "services": count})).collect();
    ls.output.print(&["NAME", "SERVICES"], &entries, &values)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn rm(global: &Global, rm: &Rm) -> Result<ExitCode, Error> {
    let client = Client::new(global, &rm.at)?;
    each(&rm.stacks, |stack| {
        let mut names = Vec::new();
        let files = crate::commands::stack::secrets::owned_by(&client, stack)?;
        // A stack without services is normally an error. Accept it if the stack still has secrets
        // or configs, because a failed deploy can leave only those behind.
        let services = if files.is_empty() { services_of(&client, stack)? } else { of_stack(&client, stack)? };
        for view in services {
            let name = view.service.spec.name;
            if !rm.dry_run {
                client.send("DELETE", &format!("/v1/services/{}", encode(&name)), &[])?.json::<Done>()?;
            }
            names.push(name);
        }
        names.extend(crate::commands::stack::secrets::remove(&client, files, &names, rm.dry_run)?);
        Ok(names.join("\n"))
    })
}
