//! `shoal stack`: deploys services from a compose file.
//!
//! A stack is the set of services that share the same stack label.

use super::list::{print_services, ps_of};
use super::wait::{Wait, wait_for};
use super::{each, logs, secrets};
use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::commands::mesh::show::{Entry, Output};
use crate::error::Error;
use clap::{Args, ValueEnum};
use node::api::view::{Done, PinView, ServiceView};
use scheduler::compose::{self, STACK_LABEL};
use scheduler::service::ServiceSpec;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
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

#[derive(Debug, Args)]
struct File {
    /// Path of the compose file, or `-` for stdin [default: compose.yaml, compose.yml,
    /// docker-compose.yaml or docker-compose.yml]
    #[arg(short = 'c', long = "compose-file", value_name = "FILE")]
    file: Option<PathBuf>,
}

/// Default compose file names, in order of preference.
const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

impl File {
    fn path(&self) -> Result<PathBuf, Error> {
        let there = || FILES.iter().map(PathBuf::from).find(|file| file.exists());
        self.file.clone().or_else(there).ok_or_else(|| {
            Error::new(format!("no compose file found (looked for {})", FILES.join(", ")))
                .hint("name the file: -c FILE")
                .code(2)
        })
    }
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
    let (name, specs) = read(&plan.file.path()?, plan.stack.as_deref())?;
    let steps = steps(&client, &name, specs, plan.prune, plan.resolve_image)?;
    steps.iter().for_each(|step| println!("{step}"));
    let changes = steps.iter().any(|step| !matches!(step, Step::Same(_)));
    Ok(if changes { ExitCode::from(10) } else { ExitCode::SUCCESS })
}

pub(crate) fn config(_global: &Global, config: &Config) -> Result<ExitCode, Error> {
    let (_, specs) = read(&config.file.path()?, config.stack.as_deref())?;
    print!("{}", yaml::to_string(&specs)?);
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
    logs::print(&client, &names.collect::<Vec<_>>(), &some.which)
}

/// Returns a hint for an unreadable compose file, suggesting another one in the same directory if
/// there is one.
fn instead_of(file: &Path) -> String {
    let found = FILES.iter().map(|name| file.with_file_name(name)).find(|path| path != file && path.is_file());
    match found {
        Some(path) => format!("there is {}: name it with -c", path.display()),
        None => "-c names the compose file, - reads it from standard input".to_owned(),
    }
}

/// Parses a compose file into a stack name and services. `stack` overrides the name in the file.
fn read(file: &Path, stack: Option<&str>) -> Result<(String, Vec<ServiceSpec>), Error> {
    let (shown, text) = if file.as_os_str() == "-" {
        ("<stdin>".to_owned(), std::io::read_to_string(std::io::stdin())?)
    } else {
        let text = std::fs::read_to_string(file).map_err(|error| {
            Error::new(format!("failed to read {}: {error}", file.display())).hint(instead_of(file))
        })?;
        (file.display().to_string(), text)
    };
    let folder = std::path::absolute(
        file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or_else(|| Path::new(".")),
    )?;
    let environment = |name: &str| std::env::var(name).ok();
    let parsed = compose::parse(&shown, &text, stack, &folder, &environment, &|path| std::fs::read_to_string(path))?;
    parsed.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    Ok((parsed.stack, parsed.services))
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
/// resolving fails, keeps the digest of the currently deployed image, `before`.
fn pinned(client: &Client, image: &str, before: Option<&str>, when: ResolveImage) -> Result<String, Error> {
    let tag = |image: &str| image.split('@').next().and_then(|name| name.parse::<oci::Reference>().ok());
    let before = before.filter(|before| before.contains('@') && tag(before) == tag(image));
    match (when, before) {
        (ResolveImage::Changed | ResolveImage::Never, Some(before)) => return Ok(before.to_owned()),
        (ResolveImage::Never, None) => return Ok(image.to_owned()),
        _ => {}
    }
    let pin: PinView = client.get(&format!("/v1/images/pin?image={}", encode(image)))?;
    if let Some(warning) = &pin.warning {
        eprintln!("WARNING: {warning}");
    }
    Ok(before.filter(|_| pin.warning.is_some()).map_or(pin.image, str::to_owned))
}

fn steps(
    client: &Client,
    stack: &str,
    specs: Vec<ServiceSpec>,
    prune: bool,
    when: ResolveImage,
) -> Result<Vec<Step>, Error> {
    let mut there: BTreeMap<String, ServiceView> =
        of_stack(client, stack)?.into_iter().map(|view| (view.service.spec.name.clone(), view)).collect();
    let mut out = Vec::new();
    let mut asked: BTreeMap<(String, Option<String>), String> = BTreeMap::new();
    for mut spec in specs {
        let before = there.get(&spec.name).map(|view| view.service.spec.template.container.image.clone());
        let key = (spec.template.container.image.clone(), before);
        spec.template.container.image = match asked.get(&key) {
            Some(image) => image.clone(),
            None => {
                let image = pinned(client, &key.0, key.1.as_deref(), when)?;
                asked.insert(key, image.clone());
                image
            }
        };
        let Some(view) = there.remove(&spec.name) else {
            spec.check_creation()?;
            out.push(Step::Create(Box::new(spec)));
            continue;
        };
        // Copy automatically assigned ports and the `--force` update counter from the deployed
        // service. The compose file has neither, so the service would otherwise appear changed.
        let before = &view.service.spec;
        spec.template.force = before.template.force;
        for port in spec.ports.iter_mut().filter(|port| port.published == 0) {
            let same = |old: &&scheduler::service::Port| {
                (old.target, old.protocol, old.host_ip) == (port.target, port.protocol, port.host_ip)
            };
            port.published = before.ports.iter().find(same).map_or(0, |old| old.published);
        }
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

pub(crate) fn deploy(global: &Global, deploy: &Deploy) -> Result<ExitCode, Error> {
    let client = Client::new(global, &deploy.at)?;
    let (stack, specs) = read(&deploy.file.path()?, deploy.stack.as_deref())?;
    let steps = steps(&client, &stack, specs, deploy.prune, deploy.resolve_image)?;
    let mut names = Vec::new();
    for step in &steps {
        println!("{step}");
        if deploy.dry_run {
            continue;
        }
        match step {
            Step::Create(spec) => {
                client.send("POST", "/v1/services?resolve=0", &serde_json::to_vec(spec)?)?.json::<ServiceView>()?;
                names.push(spec.name.clone());
            }
            Step::Update(spec, generation) => {
                let path = format!("/v1/services/{}?generation={generation}&resolve=0", encode(&spec.name));
                client.send("PUT", &path, &serde_json::to_vec(spec)?)?.json::<ServiceView>()?;
                names.push(spec.name.clone());
            }
            Step::Same(name) => names.push(name.clone()),
            Step::Remove(name) => {
                client.send("DELETE", &format!("/v1/services/{}", encode(name)), &[])?.json::<Done>()?;
            }
        }
    }
    wait_for(&client, &names, &deploy.wait)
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
        let files = secrets::stack::owned_by(&client, stack)?;
        // A deploy that failed can leave secrets or configs without any service.
        let services = if files.is_empty() { services_of(&client, stack)? } else { of_stack(&client, stack)? };
        for view in services {
            let name = view.service.spec.name;
            if !rm.dry_run {
                client.send("DELETE", &format!("/v1/services/{}", encode(&name)), &[])?.json::<Done>()?;
            }
            names.push(name);
        }
        names.extend(secrets::stack::remove(&client, files, &names, rm.dry_run)?);
        Ok(names.join("\n"))
    })
}
