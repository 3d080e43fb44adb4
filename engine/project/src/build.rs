//! `compose build`, and the builds of `up`, `create`, `run` and `watch`.

use super::lifecycle::Services;
use super::progress::Style;
use super::session::Session;
use crate::commands::Global;
use crate::commands::build::bake::section_job;
use crate::commands::build::progress::Mode;
use crate::commands::build::session::{self, Job};
use crate::commands::build::{environment, explain};
use crate::commands::container::warn;
use crate::commands::image::registry_args::default_pull_options;
use crate::error::Error;
use crate::remote::caller;
use builder::request::{SecretSource, attestation};
use builder::{BuildError, Request};
use compose::model::Build;
use compose::{Project, Service, labels};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::process::ExitCode;

/// Build the images of services
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Also build the images of the services that the named ones depend on
    #[arg(long)]
    with_dependencies: bool,
    /// Print only errors
    #[arg(short, long)]
    quiet: bool,
    /// Style of progress output
    #[arg(long, value_enum, hide = true)]
    progress: Option<Mode>,
    #[command(flatten)]
    overrides: Overrides,
    #[command(flatten)]
    names: Services,
}

/// Flags that apply on top of each `build` section.
#[derive(Debug, Default, clap::Args)]
#[group(id = "build-overrides")]
struct Overrides {
    /// Set a build argument; without a value, it comes from the environment
    #[arg(long, value_name = "NAME[=VALUE]")]
    build_arg: Vec<String>,
    /// Run every step even if the cache has its result
    #[arg(long)]
    no_cache: bool,
    /// Ask the registry for newer base images
    #[arg(long)]
    pull: bool,
    /// Upload the images of services that have `image`
    #[arg(long)]
    push: bool,
    /// Offer an ssh agent or keys to the steps (`default` is $SSH_AUTH_SOCK)
    #[arg(long, value_name = "ID[=PATH]")]
    ssh: Vec<String>,
    /// Memory limit of each step
    #[arg(short, long, value_name = "BYTES", value_parser = text::quantity::parse_bytes)]
    memory: Option<u64>,
    /// Attach a record of how each image was built
    #[arg(long, value_name = "BOOL|mode=MODE")]
    provenance: Option<String>,
    /// Attach an SPDX list of each image's packages
    #[arg(long, value_name = "BOOL")]
    sbom: Option<String>,
    /// Check the Dockerfiles instead of building
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    _builder: session::BuilderFlag,
    /// Build only the platform that the service's containers need.
    #[arg(skip)]
    for_containers: bool,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let session = Session::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, !args.with_dependencies);
    let project = &session.files()?.project;
    let names: Vec<&str> = graph.services().filter(|name| project.services[*name].build.is_some()).collect();
    if names.is_empty() && !args.quiet {
        eprintln!("No services to build");
    }
    let mode = args.progress.filter(|_| !args.quiet).unwrap_or_else(|| mode(&session, args.quiet));
    build(&session, &names, &args.overrides, mode)
}

/// Builds the images that the containers of the named services run.
pub(super) fn for_containers(session: &Session<'_>, services: &[&str], quiet: bool) -> Result<(), Error> {
    let overrides = Overrides { for_containers: true, ..Overrides::default() };
    build(session, services, &overrides, mode(session, quiet)).map(drop)
}

fn mode(session: &Session<'_>, quiet: bool) -> Mode {
    match session.progress.quiet_if(quiet).style {
        Style::Auto => Mode::Auto,
        Style::Plain => Mode::Plain,
        Style::Json => Mode::Rawjson,
        Style::Quiet => Mode::None,
    }
}

fn build(session: &Session<'_>, services: &[&str], overrides: &Overrides, mode: Mode) -> Result<ExitCode, Error> {
    let Some(first) = services.first() else { return Ok(ExitCode::SUCCESS) };
    if caller::is_remote() {
        return Err(Error::new(format!("service {first} needs a build, and a remote host cannot read its context"))
            .hint("run `shoal compose build --push` without --host, or build on that host"));
    }
    let jobs = jobs(&session.files()?.project, services, overrides)?;
    let progress = session.progress.quiet_if(matches!(mode, Mode::None | Mode::Quiet));
    let report = |status| {
        let images = jobs.iter().filter_map(|job| job.request.tags.first());
        images.for_each(|image| progress.report("Image", &image.familiar(), status));
    };
    let builder =
        || session::Session::new(session.global, default_pull_options()?, mode, session.global.compose.parallel());
    if overrides.check {
        return check(&builder()?, &jobs);
    }
    report("Building");
    if !progress.dry_run {
        builder()?.build(&jobs)?;
    }
    report("Built");
    Ok(ExitCode::SUCCESS)
}

fn check(builder: &session::Session, jobs: &[Job]) -> Result<ExitCode, Error> {
    let mut count = 0;
    for job in jobs {
        count += builder.ask(job, builder::Builder::check)?.0.len();
    }
    println!("Check complete, {count} warnings found.");
    Ok(if count == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the builds of the services, and of the services that they name as contexts.
fn jobs(project: &Project, services: &[&str], overrides: &Overrides) -> Result<Vec<Job>, Error> {
    let mut jobs: BTreeMap<String, Job> = BTreeMap::new();
    let mut queue: Vec<String> = services.iter().map(|name| (*name).to_owned()).collect();
    while let Some(name) = queue.pop() {
        if let Entry::Vacant(entry) = jobs.entry(name.clone()) {
            let job =
                job(project, &name, overrides).map_err(|error| error.context(format!("failed to build {name}")))?;
            queue.extend(job.needs.values().cloned());
            entry.insert(job);
        }
    }
    // Services that share an image would race for its name. Their label must not tell them apart.
    let mut owners = BTreeMap::new();
    for job in jobs.values_mut() {
        let owner = owners.entry(job.request.tags.first().cloned()).or_insert_with(|| job.name.clone());
        job.request.labels.insert(labels::SERVICE.to_owned(), owner.clone());
    }
    Ok(jobs.into_values().collect())
}

fn job(project: &Project, name: &str, overrides: &Overrides) -> Result<Job, Error> {
    let service = project.services.get(name).or_else(|| project.disabled.get(name));
    let service = service.ok_or_else(|| Error::new(format!("no such service: {name}")))?;
    let section = service.build.as_ref().ok_or_else(|| Error::new("the service has no `build` section"))?;
    if !matches!(section.isolation.as_str(), "" | "default") {
        return Err(Error::new(format!("isolation {} exists only on Windows", section.isolation)));
    }
    let tags = [project.image(name, service)].into_iter().chain(section.tags.clone()).collect();
    let mut job = section_job(
        project,
        name,
        &Build { tags, cache_from: Vec::new(), cache_to: Vec::new(), ..Build::clone(section) },
    )?;
    let request = &mut job.request;
    // The compose specification says that an unsupported cache must not prevent the build.
    let mut refused: Vec<_> =
        section.cache_from.iter().filter_map(|cache| request.add_cache_from(cache).err()).collect();
    refused.extend(section.cache_to.iter().filter_map(|cache| request.add_cache_to(cache).err()));
    warn(&refused.iter().map(|error| format!("service {name}: ignoring a cache: {error}")).collect::<Vec<_>>());
    request.labels.insert(labels::PROJECT.to_owned(), project.name.clone());
    request.labels.insert(labels::VERSION.to_owned(), labels::COMPATIBLE_VERSION.to_owned());
    complete_secrets(project, section, request);
    overrides.apply(project, service, request).map_err(|error| explain(&error, ""))?;
    environment::complete(request)?;
    Ok(job)
}

/// Takes the values of secrets from the project's variables, which include those of `.env`.
fn complete_secrets(project: &Project, section: &Build, request: &mut Request) {
    for source in request.run.secrets.values_mut() {
        if let SecretSource::Env(name) = source
            && let Some(value) = project.environment.get(name)
        {
            *source = SecretSource::Value(value.clone());
        }
    }
    for file in
        section.secrets.iter().filter(|file| !file.uid.is_empty() || !file.gid.is_empty() || file.mode.is_some())
    {
        warn(&[format!("the build secret {} takes uid, gid and mode from RUN --mount only", file.source)]);
    }
}

impl Overrides {
    fn apply(&self, project: &Project, service: &Service, request: &mut Request) -> Result<(), BuildError> {
        let Self { build_arg, no_cache, pull, push, ssh, memory, provenance, sbom, check: _, _builder, for_containers } =
            self;
        for text in build_arg {
            let own = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
            request.args.extend(own.or_else(|| Some((text.clone(), project.environment.get(text)?.clone()))));
        }
        request.no_cache |= no_cache;
        request.pull |= pull;
        request.run.limits.memory_bytes = memory.unwrap_or(0);
        if *push && !service.image.is_empty() {
            request.push();
        }
        if *for_containers && (request.platforms.len() > 1 || !service.platform.is_empty()) {
            request.platforms.clear();
        }
        if request.platforms.is_empty() {
            request.add_platforms(&service.platform)?;
        }
        ssh.iter().try_for_each(|key| request.add_ssh(key))?;
        let given = [("provenance", provenance), ("sbom", sbom)].into_iter();
        given
            .filter_map(|(kind, text)| attestation(kind, text.as_ref()?))
            .try_for_each(|text| request.add_attestation(&text))
    }
}
