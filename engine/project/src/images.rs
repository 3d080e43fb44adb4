//! The images of a project: `compose pull` and `push`, pull policies, and `down --rmi`.

use super::lifecycle::Services;
use super::member::Member;
use super::session::Session;
use super::source::{Policy, ServiceImage};
use super::{build, parallel};
use crate::commands::Global;
use crate::commands::container::{explain, warn};
use crate::error::Error;
use compose::graph::Graph;
use compose::labels;
use container::ContainerConfig;
use engine::{EngineError, FoundImage};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;

/// The local image of each service.
pub(super) type Images = BTreeMap<String, FoundImage>;

/// Flags that control how `up`, `create` and `run` get images.
#[derive(Debug, Clone, Default, clap::Args)]
pub(crate) struct Pull {
    /// When to pull images [default: the service's pull_policy]
    #[arg(long, value_name = "POLICY", value_parser = ["always", "missing", "never", "policy"])]
    pull: Option<String>,
    /// Do not print the progress of pulls
    #[arg(long)]
    quiet_pull: bool,
    /// Build the images of services that have a `build` section, even if they exist
    #[arg(long)]
    build: bool,
    /// Do not build images, even if they are missing
    #[arg(long, conflicts_with = "build")]
    no_build: bool,
    /// Do not print the progress of builds
    #[arg(long)]
    quiet_build: bool,
}

impl Pull {
    /// Returns flags that download only the images that are not stored locally.
    pub(super) fn missing() -> Self {
        Self { pull: Some("missing".to_owned()), ..Self::default() }
    }

    /// Returns the flags of `--no-build`.
    pub(super) fn without_builds() -> Self {
        Self { no_build: true, ..Self::default() }
    }

    /// Returns these flags with `--build`. `quiet` adds `--quiet-build`.
    pub(super) fn building(self, quiet: bool) -> Self {
        Self { build: true, quiet_build: self.quiet_build || quiet, ..self }
    }
}

/// Download the images of services
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Skip services that have a `build` section
    #[arg(long)]
    ignore_buildable: bool,
    /// Succeed even if some images cannot be downloaded
    #[arg(long)]
    ignore_pull_failures: bool,
    /// Also download the images of the services that the named ones depend on
    #[arg(long)]
    include_deps: bool,
    /// Download every image (always) or only those that are not stored locally (missing)
    #[arg(long, value_parser = ["always", "missing"])]
    policy: Option<String>,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

/// Upload the images of services that have both `build` and `image`
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Succeed even if some images cannot be uploaded
    #[arg(long)]
    ignore_push_failures: bool,
    /// Also upload the images of the services that the named ones depend on
    #[arg(long)]
    include_deps: bool,
    /// Do not print progress
    #[arg(short, long)]
    quiet: bool,
    #[command(flatten)]
    names: Services,
}

/// Pulls and builds images as the pull policies of the services in `graph` require, and returns the
/// local image of each service.
pub(super) fn provide(session: &Session<'_>, graph: &Graph, flags: &Pull) -> Result<Images, Error> {
    let services = of_services(session, graph, flags.pull.as_deref())?;
    let mut found: BTreeMap<(&str, &str), Option<FoundImage>> = BTreeMap::new();
    for image in &services {
        if let Entry::Vacant(entry) = found.entry(image.key()) {
            entry.insert(find(session, image)?);
        }
    }
    // One service may build an image that others only name. Of several, the first one builds it.
    let buildable: BTreeMap<_, _> = services
        .iter()
        .rev()
        .filter(|image| image.is_buildable && !flags.no_build)
        .map(|image| (image.key(), image))
        .collect();
    let mut builds = buildable.clone();
    builds.retain(|key, image| {
        let may_pull = image.is_named && image.policy != Policy::Never;
        flags.build || image.policy == Policy::Build || found[key].is_none() && !may_pull
    });
    let mut pulls = BTreeMap::new();
    for image in services.iter().filter(|image| !builds.contains_key(&image.key())) {
        let is_stored = found[&image.key()].is_some();
        match image.policy {
            Policy::Always if image.is_named => _ = pulls.insert(image.key(), image),
            Policy::Default | Policy::Missing if image.is_named && !is_stored => _ = pulls.insert(image.key(), image),
            _ if is_stored || buildable.contains_key(&image.key()) => {}
            _ => return Err(not_stored(image)),
        }
    }
    parallel::each(&pulls.values().collect::<Vec<_>>(), |image| {
        match transfer(session, "pull", image, flags.quiet_pull) {
            Err(_) if buildable.contains_key(&image.key()) || image.is_buildable && found[&image.key()].is_some() => {
                Ok(())
            }
            other => other,
        }
    })?;
    for (key, image) in pulls {
        found.insert(key, find(session, image)?);
    }
    builds.extend(buildable.into_iter().filter(|(key, _)| found[key].is_none() && !session.progress.dry_run));
    let names: Vec<&str> = builds.values().map(|image| image.service.as_str()).collect();
    build::for_containers(session, &names, flags.quiet_build)?;
    for (key, image) in builds {
        found.insert(key, find(session, image)?);
    }
    // A dry run gets no images, so one can still be missing. Use an empty image id for it.
    Ok(services.iter().map(|image| (image.service.clone(), found[&image.key()].clone().unwrap_or_default())).collect())
}

fn not_stored(image: &ServiceImage) -> Error {
    let hint = match image.is_buildable {
        true => format!("build it with `shoal compose build {}`", image.service),
        false => format!("its pull policy forbids a download; run `shoal pull {}`", image.name),
    };
    Error::new(format!("image {} of service {} is not stored locally", image.name, image.service)).hint(hint)
}

/// Returns the images of the services in `graph`. `policy` overrides their pull policies.
fn of_services(session: &Session<'_>, graph: &Graph, policy: Option<&str>) -> Result<Vec<ServiceImage>, Error> {
    let of_service = |service| {
        let image = session.files()?.image(service)?;
        let policy = policy.filter(|text| *text != "policy").map_or(image.policy, Policy::parse);
        Ok(ServiceImage { policy, ..image })
    };
    graph.services().map(of_service).collect()
}

fn find(session: &Session<'_>, image: &ServiceImage) -> Result<Option<FoundImage>, Error> {
    let config =
        ContainerConfig { image: image.name.clone(), platform: image.platform.clone(), ..ContainerConfig::default() };
    match session.engine.image_of(&config) {
        Ok(found) => Ok(Some(found)),
        Err(EngineError::Image { missing: true, .. }) => Ok(None),
        Err(error) => Err(explain(error)),
    }
}

/// Runs `shoal pull` or `shoal push` for an image. The child's progress output is turned off,
/// because several transfers run at once.
fn transfer(session: &Session<'_>, verb: &str, image: &ServiceImage, quiet: bool) -> Result<(), Error> {
    let progress = session.progress.quiet_if(quiet);
    let mut command = session.shoal()?;
    command.args([verb, "--quiet"]);
    if verb == "pull" && !image.platform.is_empty() {
        command.arg(format!("--platform={}", image.platform));
    }
    command.args(["--", &image.name]);
    progress.step(
        "Image",
        &image.name,
        if verb == "pull" { ["Pulling", "Pulled"] } else { ["Pushing", "Pushed"] },
        || {
            let output = session.limited(|| command.output())?;
            if output.status.success() {
                return Ok(());
            }
            // Keep only the last message on the child's stderr. Earlier messages only report
            // retries.
            let text = format!("\n{}", String::from_utf8_lossy(&output.stderr));
            let message = text.rsplit("\nshoal: ").next().unwrap_or_default().trim();
            Err(Error::new(if message.is_empty() {
                format!("failed to {verb} {}: {}", image.name, output.status)
            } else {
                message.to_owned()
            }))
        },
    )
}

pub(crate) fn pull(global: &Global, args: &PullArgs) -> Result<ExitCode, Error> {
    let session = Session::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, !args.include_deps);
    let mut images = Vec::new();
    for image in of_services(&session, &graph, args.policy.as_deref())? {
        let skipped = match image.policy {
            _ if !image.is_named => "No image to be pulled",
            _ if args.ignore_buildable && image.is_buildable => "Image can be built",
            Policy::Never | Policy::Build => "The pull policy forbids it",
            Policy::Missing if find(&session, &image)?.is_some() => "Image is already present locally",
            _ => {
                images.push(image);
                continue;
            }
        };
        if !args.quiet {
            session.progress.report("Image", &image.name, &format!("Skipped - {skipped}"));
        }
    }
    transfer_all(&session, "pull", images, args.quiet, &|image| args.ignore_pull_failures || image.is_buildable)
}

pub(crate) fn push(global: &Global, args: &PushArgs) -> Result<ExitCode, Error> {
    let session = Session::load(global, &args.names.services)?;
    let graph = session.selection(&args.names.services, !args.include_deps);
    let (images, skipped): (Vec<_>, Vec<_>) =
        of_services(&session, &graph, None)?.into_iter().partition(|image| image.is_named && image.is_buildable);
    for image in skipped.iter().filter(|_| !args.quiet) {
        session.progress.report("Image", &image.name, "Skipped - The service needs both `build` and `image`");
    }
    transfer_all(&session, "push", images, args.quiet, &|_| args.ignore_push_failures)
}

/// Transfers each distinct image once. A failure is only a warning if `may_fail` returns true.
fn transfer_all(
    session: &Session<'_>,
    verb: &str,
    mut images: Vec<ServiceImage>,
    quiet: bool,
    may_fail: &(dyn Fn(&ServiceImage) -> bool + Sync),
) -> Result<ExitCode, Error> {
    images.sort_by(|a, b| a.key().cmp(&b.key()));
    images.dedup_by(|a, b| a.key() == b.key());
    parallel::each(&images, |image| match transfer(session, verb, image, quiet) {
        Err(error) if may_fail(image) => {
            warn(&[error.message().to_owned()]);
            Ok(())
        }
        other => other,
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Returns the image names of the services in `graph`: `all`, or only default names of the form
/// `PROJECT-SERVICE`. Without a compose file, they come from the containers that `down` `removed`.
pub(super) fn names(
    session: &Session<'_>,
    graph: &Graph,
    removed: &[Member],
    all: bool,
) -> Result<BTreeSet<String>, Error> {
    Ok(if session.source.is_some() {
        of_services(session, graph, None)?
            .into_iter()
            .filter(|image| all || !image.is_named)
            .map(|image| image.name)
            .collect()
    } else {
        let is_local =
            |member: &Member| member.container.record.image == format!("{}-{}", member.project, member.service);
        let members = removed.iter().filter(|member| !member.is_one_off() && (all || is_local(member)));
        members.map(|member| member.container.record.image.clone()).collect()
    })
}

/// Returns the images that were built for the services that `selects` accepts, whatever the file
/// says now: the default name of each, or its id if a later build has taken its name.
pub(super) fn built(session: &Session<'_>, selects: impl Fn(&str) -> bool) -> Result<Vec<String>, Error> {
    let store = session.engine.images().map_err(explain)?;
    let built = store.images()?.into_iter().filter_map(|image| {
        let own = store.config(&image).ok()?.config.labels;
        let project = own.get(labels::PROJECT).filter(|project| **project == session.name)?;
        let name = format!("{project}-{}", own.get(labels::SERVICE).filter(|service| selects(service))?);
        if image.names.is_empty() && image.digests.is_empty() {
            return Some(image.id.to_string());
        }
        store.find(&name).is_ok_and(|named| named.id == image.id).then_some(name)
    });
    Ok(built.collect())
}

/// Removes those of the images that exist and that no container uses (`down --rmi`).
pub(super) fn remove(session: &Session<'_>, names: &BTreeSet<String>) -> Result<(), Error> {
    let store = session.engine.images().map_err(explain)?;
    for name in names.iter().filter(|name| store.find(name).is_ok()) {
        session.progress.report("Image", name, "Removing");
        if session.progress.dry_run {
            continue;
        }
        let output = session.shoal()?.args(["rmi", "--", name]).output()?;
        let status = match output.status.code() {
            Some(0) => "Removed",
            Some(CONFLICT) => "Resource is still in use",
            _ => {
                return Err(Error::new(format!(
                    "failed to remove {name}: {}",
                    String::from_utf8_lossy(&output.stderr).trim()
                )));
            }
        };
        session.progress.report("Image", name, status);
    }
    Ok(())
}

/// The exit code of `shoal rmi` for an image that containers use.
const CONFLICT: i32 = 5;
