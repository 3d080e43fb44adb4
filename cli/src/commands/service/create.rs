//! `shoal service create`.

use super::file_flags::CreateFiles;
use super::list::warn;
use super::networks;
use super::options::{Shared, parse_env, parse_mount, parse_ports, read_env_file};
use super::wait::{Wait, wait_for};
use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::commands::container::flags::pair;
use crate::error::Error;
use crate::output::listing::{Form, print_document};
use clap::{Args, ValueEnum};
use client::view::ServiceView;
use client::{Client, request};
use docker::document::catalog::Catalog;
use service::{Mode, ServiceSpec};
use std::path::PathBuf;

/// Create a service
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the service [default: derived from the image name]
    #[arg(long)]
    name: Option<String>,
    /// Run a fixed number of replicas (replicated) or one on every node (global). The replicas
    /// of a job run until they succeed, and are not started again
    #[arg(long, value_enum, default_value_t = ModeName::Replicated)]
    mode: ModeName,
    /// Number of replicas to run, or of tasks that a replicated job must complete [default: 1]
    #[arg(long, value_name = "N", conflicts_with = "global")]
    replicas: Option<u32>,
    /// Maximum number of tasks of a replicated job that run at a time [default: all]
    #[arg(long, value_name = "N")]
    max_concurrent: Option<u32>,
    /// Run one replica on every node (short for --mode global)
    #[arg(long)]
    global: bool,
    /// Set an environment variable
    #[arg(short, long, value_name = "KEY=VALUE")]
    env: Vec<String>,
    /// Read environment variables from a file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<PathBuf>,
    /// Set a label on the service
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Set a label on the service's containers
    #[arg(long, value_name = "KEY=VALUE")]
    container_label: Vec<String>,
    /// Add a mount: type=bind|volume|tmpfs,source=…,target=…
    #[arg(long, value_name = "MOUNT")]
    mount: Vec<String>,
    /// Publish a port on every node: [[IP:]PUBLISHED:]TARGET[/udp]
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<String>,
    /// Connect to an overlay network [default: mesh] or also to a node-local one, or use `host` or
    /// `none` networking. Long form: name=NAME,alias=ALIAS,ip=IP,ip6=IP
    #[arg(long, value_name = "NETWORK")]
    network: Vec<String>,
    /// Add a placement constraint, such as 'node.labels.disk == ssd'
    #[arg(long, value_name = "EXPRESSION")]
    constraint: Vec<String>,
    /// Add a placement preference, such as spread=node.site
    #[arg(long, value_name = "PREFERENCE")]
    placement_pref: Vec<String>,
    /// Do not resolve the image tag to a digest
    #[arg(long)]
    no_resolve_image: bool,
    #[command(flatten)]
    files: CreateFiles,
    #[command(flatten)]
    shared: Shared,
    #[command(flatten)]
    wait: Wait,
    /// Validate and print the service configuration without creating the service
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    at: HostFlag,
    /// Image to run
    image: String,
    /// Command to run instead of the image's default command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ModeName {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

impl Create {
    /// Creates the service that the flags describe, after `adapt` has changed its spec.
    pub(crate) fn submit(
        &self,
        global: &Global,
        adapt: impl FnOnce(&Client, &mut ServiceSpec) -> Result<(), Error>,
    ) -> Result<(Client, ServiceView), Error> {
        let client = self.at.client(global)?;
        let mut spec = spec(self, &networks::catalog(&client, !self.network.is_empty())?)?;
        adapt(&client, &mut spec)?;
        spec.check_creation()?;
        spec.clone().accept_new()?;
        super::list::warn_of_missing_sources(&spec, &self.at);
        let resolve = Some(!self.no_resolve_image);
        let view = client.call(&request::ServiceCreate { dry_run: self.dry_run, resolve, body: spec })?;
        warn(&view);
        Ok((client, view))
    }
}

/// Creates the service.
pub(crate) fn run(global: &Global, create: Create) -> Result<(), Error> {
    let (client, view) = create.submit(global, |_, _| Ok(()))?;
    if create.dry_run {
        print_document(Form::Json, &view.service.spec)?;
        return Ok(());
    }
    println!("{}", view.service.id);
    let name = view.service.spec.name;
    let hint = format!("the service still exists; remove it: shoal service rm {name}");
    wait_for(&client, &[name], &create.wait).map_err(|error| error.hint(hint))
}

fn spec(create: &Create, catalog: &Catalog) -> Result<ServiceSpec, Error> {
    let name = create.name.clone().unwrap_or_else(|| name_of(&create.image));
    let mut spec = ServiceSpec::new(&name, &create.image);
    spec.mode = mode(create)?;
    spec.labels = create.label.iter().map(|label| pair(label)).collect();
    spec.ports = create.publish.iter().map(|port| parse_ports(port)).collect::<Result<Vec<_>, _>>()?.concat();
    spec.placement.constraints.clone_from(&create.constraint);
    spec.placement.preferences.clone_from(&create.placement_pref);
    let template = &mut spec.template;
    template.container.args.clone_from(&create.command);
    for file in &create.env_file {
        template.container.env.extend(read_env_file(file)?);
    }
    for env in &create.env {
        template.container.env.push(parse_env(env)?);
    }
    template.container.labels = create.container_label.iter().map(|label| pair(label)).collect();
    template.container.mounts = create.mount.iter().map(|mount| parse_mount(mount)).collect::<Result<_, _>>()?;
    template.files = create.files.parse()?;
    create.network.iter().try_for_each(|text| networks::join(&mut spec, text, catalog))?;
    create.shared.apply(&mut spec)?;
    Ok(spec)
}

fn mode(create: &Create) -> Result<Mode, Error> {
    let refuse = |text: &str| Err(Error::new(text).code(2));
    let name = match (create.mode, create.global) {
        (ModeName::ReplicatedJob, true) => return refuse("--global cannot be used with --mode replicated-job"),
        (ModeName::Replicated, true) => ModeName::Global,
        (name, _) => name,
    };
    match (name, create.replicas, create.max_concurrent) {
        // As in docker, `--max-concurrent` alone also sets the number of tasks.
        (ModeName::ReplicatedJob, replicas, limit) => Ok(Mode::ReplicatedJob {
            completions: replicas.or_else(|| limit.filter(|limit| *limit > 0)).unwrap_or(1),
            max_concurrent: limit.unwrap_or(0),
        }),
        (_, _, Some(_)) => refuse("--max-concurrent can only be used with --mode replicated-job"),
        (ModeName::Replicated, replicas, None) => Ok(Mode::Replicated { replicas: replicas.unwrap_or(1) }),
        (_, Some(_), None) => {
            refuse("--replicas cannot be used with a global service, which runs one instance per node")
        }
        (ModeName::Global, None, None) => Ok(Mode::Global),
        (ModeName::GlobalJob, None, None) => Ok(Mode::GlobalJob),
    }
}

/// Derives a service name from the last component of the image name plus four pseudo-random hex
/// digits.
fn name_of(image: &str) -> String {
    let last = image.rsplit('/').next().unwrap_or(image);
    let base: String = last.chars().take_while(|c| c.is_ascii_alphanumeric() || "-_".contains(*c)).collect();
    let nanos = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default().subsec_nanos();
    format!("{}-{:04x}", if base.is_empty() { "service" } else { &base }, nanos % 0xffff)
}
