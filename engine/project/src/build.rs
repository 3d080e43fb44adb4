//! Turns the `build` sections of services into jobs for the builder.

use crate::error::Error;
use crate::frontend::Object;
use crate::progress::Progress;
use crate::session::Session;
use builder::bake::section_job;
use builder::host::batch::Job;
use builder::host::environment;
use builder::request::{SecretSource, attestation};
use builder::{BuildError, Request};
use compose::model::Build;
use compose::{Project, Service, labels};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

/// Settings that apply on top of each `build` section.
#[derive(Debug, Default)]
pub struct Overrides<'a> {
    /// Build arguments as `NAME[=VALUE]`. A missing value comes from the project's variables.
    pub args: &'a [String],
    pub no_cache: bool,
    pub pull: bool,
    pub push: bool,
    /// Agents or keys as `ID[=PATH]`.
    pub ssh: &'a [String],
    /// The memory limit of each step, in bytes.
    pub memory: Option<u64>,
    pub provenance: Option<&'a str>,
    pub sbom: Option<&'a str>,
    /// If true, only the platform that the service's containers need is built.
    pub for_containers: bool,
}

/// Builds the images that the containers of the named services run.
pub(crate) fn for_containers(session: &Session, services: &[&str], quiet: bool) -> Result<(), Error> {
    if services.is_empty() {
        return Ok(());
    }
    let jobs = jobs(session, services, &Overrides { for_containers: true, ..Overrides::default() })?;
    let progress = session.progress.quiet_if(quiet);
    step(&progress, &jobs, || session.frontend.build(&jobs, progress.quiet))
}

/// Reports the images of `jobs` before and after `build`, which a dry run skips.
pub fn step<E>(progress: &Progress, jobs: &[Job], build: impl FnOnce() -> Result<(), E>) -> Result<(), E> {
    let images = jobs.iter().filter_map(|job| job.request.tags.first());
    images.clone().for_each(|image| progress.report(Object::Image, &image.familiar(), "Building"));
    if !progress.dry_run {
        build()?;
    }
    images.for_each(|image| progress.report(Object::Image, &image.familiar(), "Built"));
    Ok(())
}

/// Returns the builds of the services, and of the services that they name as contexts.
pub fn jobs(session: &Session, services: &[&str], overrides: &Overrides<'_>) -> Result<Vec<Job>, Error> {
    if let Some(first) = services.first().filter(|_| session.frontend.is_remote()) {
        return Err(Error::new(format!("service {first} needs a build, and a remote host cannot read its context"))
            .hint("run `shoal compose build --push` without --host, or build on that host"));
    }
    let mut jobs: BTreeMap<String, Job> = BTreeMap::new();
    let mut queue: Vec<String> = services.iter().map(|name| (*name).to_owned()).collect();
    while let Some(name) = queue.pop() {
        if let Entry::Vacant(entry) = jobs.entry(name.clone()) {
            let job =
                job(session, &name, overrides).map_err(|error| error.context(format!("failed to build {name}")))?;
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

fn job(session: &Session, name: &str, overrides: &Overrides<'_>) -> Result<Job, Error> {
    let project = &session.files()?.project;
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
    refused.iter().for_each(|error| session.frontend.warn(&format!("service {name}: ignoring a cache: {error}")));
    request.labels.insert(labels::PROJECT.to_owned(), project.name.clone());
    request.labels.insert(labels::VERSION.to_owned(), labels::COMPATIBLE_VERSION.to_owned());
    complete_secrets(project, request);
    for file in
        section.secrets.iter().filter(|file| !file.uid.is_empty() || !file.gid.is_empty() || file.mode.is_some())
    {
        session
            .frontend
            .warn(&format!("the build secret {} takes uid, gid and mode from RUN --mount only", file.source));
    }
    overrides.apply(project, service, request)?;
    environment::complete(request)?;
    Ok(job)
}

/// Takes the values of secrets from the project's variables, which include those of `.env`.
fn complete_secrets(project: &Project, request: &mut Request) {
    for source in request.run.secrets.values_mut() {
        if let SecretSource::Env(name) = source
            && let Some(value) = project.environment.get(name)
        {
            *source = SecretSource::Value(value.clone());
        }
    }
}

impl Overrides<'_> {
    fn apply(&self, project: &Project, service: &Service, request: &mut Request) -> Result<(), BuildError> {
        let Self { args, no_cache, pull, push, ssh, memory, provenance, sbom, for_containers } = *self;
        for text in args {
            let own = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
            request.args.extend(own.or_else(|| Some((text.clone(), project.environment.get(text)?.clone()))));
        }
        request.no_cache |= no_cache;
        request.pull |= pull;
        request.run.limits.memory_bytes = memory.unwrap_or(0);
        if push && !service.image.is_empty() {
            request.push();
        }
        if for_containers && (request.platforms.len() > 1 || !service.platform.is_empty()) {
            request.platforms.clear();
        }
        if request.platforms.is_empty() {
            request.add_platforms(&service.platform)?;
        }
        ssh.iter().try_for_each(|key| request.add_ssh(key))?;
        let given = [("provenance", provenance), ("sbom", sbom)].into_iter();
        given.filter_map(|(kind, text)| attestation(kind, text?)).try_for_each(|text| request.add_attestation(&text))
    }
}
