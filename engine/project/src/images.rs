//! The images of a project: `compose pull` and `push`, pull policies, and `down --rmi`.

use crate::build;
use crate::error::Error;
use crate::frontend::Object;
use crate::member::Member;
use crate::session::Session;
use crate::source::{Policy, ServiceImage};
use compose::graph::Graph;
use compose::labels;
use container::ContainerConfig;
use engine::{EngineError, FoundImage};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// The local image of each service.
pub(crate) type Images = BTreeMap<String, FoundImage>;

/// Settings that control how images are pulled and built.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pull {
    /// Overrides the `pull_policy` of each service.
    pub policy: Option<Policy>,
    pub builds: Builds,
    pub quiet_pull: bool,
    pub quiet_build: bool,
}

/// Selects when the image of a service with a `build` section is built.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Builds {
    Never,
    #[default]
    IfNeeded,
    Always,
}

/// Images by name and platform.
type ByKey<'a> = BTreeMap<(&'a str, &'a str), &'a ServiceImage>;

/// The pulls and builds that some services need.
#[derive(Debug)]
struct Plan<'a> {
    pulls: ByKey<'a>,
    builds: ByKey<'a>,
    /// The images that can be built if their pull fails.
    buildable: ByKey<'a>,
}

fn plan<'a>(
    services: &'a [ServiceImage],
    mode: Builds,
    is_stored: &dyn Fn(&ServiceImage) -> bool,
) -> Result<Plan<'a>, Error> {
    // One service may build an image that others only name. Of several, the first one builds it.
    let buildable: BTreeMap<_, _> = services
        .iter()
        .rev()
        .filter(|image| image.is_buildable && mode != Builds::Never)
        .map(|image| (image.key(), image))
        .collect();
    let mut builds = buildable.clone();
    builds.retain(|_, image| {
        let may_pull = image.is_named && image.policy != Policy::Never;
        mode == Builds::Always || image.policy == Policy::Build || !is_stored(image) && !may_pull
    });
    let mut pulls = BTreeMap::new();
    for image in services.iter().filter(|image| !builds.contains_key(&image.key())) {
        let is_stored = is_stored(image);
        match image.policy {
            Policy::Always if image.is_named => _ = pulls.insert(image.key(), image),
            Policy::Default | Policy::Missing if image.is_named && !is_stored => _ = pulls.insert(image.key(), image),
            _ if is_stored || buildable.contains_key(&image.key()) => {}
            _ => return Err(not_stored(image)),
        }
    }
    Ok(Plan { pulls, builds, buildable })
}

/// Pulls and builds images as the pull policies of the services in `graph` require, and returns the
/// local image of each service.
pub(crate) fn provide(session: &Session, graph: &Graph, options: &Pull) -> Result<Images, Error> {
    let services = of_services(session, graph, options.policy)?;
    let mut found: BTreeMap<(&str, &str), Option<FoundImage>> = BTreeMap::new();
    for image in &services {
        if let Entry::Vacant(entry) = found.entry(image.key()) {
            entry.insert(find(session, image)?);
        }
    }
    let Plan { pulls, mut builds, buildable } =
        plan(&services, options.builds, &|image| found[&image.key()].is_some())?;
    session.each(&pulls.values().collect::<Vec<_>>(), |image| {
        match transfer(session, "pull", image, options.quiet_pull) {
            Err(error)
                if buildable.contains_key(&image.key()) || image.is_buildable && found[&image.key()].is_some() =>
            {
                if found[&image.key()].is_some() && !builds.contains_key(&image.key()) {
                    session.frontend.warn(&format!("using the stored image {}: {error}", image.name));
                }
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
    build::for_containers(session, &names, options.quiet_build)?;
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
fn of_services(session: &Session, graph: &Graph, policy: Option<Policy>) -> Result<Vec<ServiceImage>, Error> {
    let source = session.files()?;
    let images = graph.services().map(|service| source.image(service));
    images.map(|image| image.map(|image| ServiceImage { policy: policy.unwrap_or(image.policy), ..image })).collect()
}

fn find(session: &Session, image: &ServiceImage) -> Result<Option<FoundImage>, Error> {
    let config =
        ContainerConfig { image: image.name.clone(), platform: image.platform.clone(), ..ContainerConfig::default() };
    match session.engine.image_of(&config) {
        Ok(found) => Ok(Some(found)),
        Err(EngineError::Image { missing: true, .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Runs `shoal pull` or `shoal push` for an image. The child's progress output is turned off,
/// because several transfers run at once.
fn transfer(session: &Session, verb: &str, image: &ServiceImage, quiet: bool) -> Result<(), Error> {
    let progress = session.progress.quiet_if(quiet);
    let mut command = session.frontend.shoal()?;
    command.args([verb, "--quiet"]);
    if verb == "pull" && !image.platform.is_empty() {
        command.arg(format!("--platform={}", image.platform));
    }
    command.args(["--", &image.name]);
    progress.step(
        Object::Image,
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

/// Pulls the images of the services in `graph`. `policy` overrides their pull policies.
pub fn pull(
    session: &Session,
    graph: &Graph,
    policy: Option<Policy>,
    ignore_buildable: bool,
    ignore_failures: bool,
) -> Result<(), Error> {
    let mut images = Vec::new();
    for image in of_services(session, graph, policy)? {
        let skipped = match image.policy {
            _ if !image.is_named => "No image to be pulled",
            _ if ignore_buildable && image.is_buildable => "Image can be built",
            Policy::Never | Policy::Build => "The pull policy forbids it",
            Policy::Missing if find(session, &image)?.is_some() => "Image is already present locally",
            _ => {
                images.push(image);
                continue;
            }
        };
        session.progress.report(Object::Image, &image.name, &format!("Skipped - {skipped}"));
    }
    transfer_all(session, "pull", images, &|image| ignore_failures || image.is_buildable)
}

/// Pushes the images of those services in `graph` that have both `build` and `image`.
pub fn push(session: &Session, graph: &Graph, ignore_failures: bool) -> Result<(), Error> {
    let (images, skipped): (Vec<_>, Vec<_>) =
        of_services(session, graph, None)?.into_iter().partition(|image| image.is_named && image.is_buildable);
    for image in skipped {
        session.progress.report(Object::Image, &image.name, "Skipped - The service needs both `build` and `image`");
    }
    transfer_all(session, "push", images, &|_| ignore_failures)
}

/// Transfers each distinct image once. A failure is only a warning if `may_fail` returns true.
fn transfer_all(
    session: &Session,
    verb: &str,
    mut images: Vec<ServiceImage>,
    may_fail: &(dyn Fn(&ServiceImage) -> bool + Sync),
) -> Result<(), Error> {
    images.sort_by(|a, b| a.key().cmp(&b.key()));
    images.dedup_by(|a, b| a.key() == b.key());
    session.each(&images, |image| match transfer(session, verb, image, false) {
        Err(error) if may_fail(image) => {
            session.frontend.warn(&error.to_string());
            Ok(())
        }
        other => other,
    })
}

/// Returns the image names of the services in `graph`: `all`, or only default names of the form
/// `PROJECT-SERVICE`. Without a compose file, they come from the containers that `down` `removed`.
pub(crate) fn names(
    session: &Session,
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
pub(crate) fn built(session: &Session, selects: impl Fn(&str) -> bool) -> Result<Vec<String>, Error> {
    let store = session.engine.images()?;
    let built = store.images()?.into_iter().filter_map(|image| {
        let own = match store.config(&image) {
            Err(error @ image::StoreError::Io { .. }) => return Some(Err(error)),
            read => read.ok()?.config.labels,
        };
        let project = own.get(labels::PROJECT).filter(|project| **project == session.name)?;
        let name = format!("{project}-{}", own.get(labels::SERVICE).filter(|service| selects(service))?);
        if image.names.is_empty() && image.digests.is_empty() {
            return Some(Ok(image.id.to_string()));
        }
        match store.find(&name) {
            Err(error @ image::StoreError::Io { .. }) => Some(Err(error)),
            found => found.is_ok_and(|named| named.id == image.id).then_some(Ok(name)),
        }
    });
    Ok(built.collect::<Result<Vec<String>, image::StoreError>>()?)
}

/// Removes those of the images that exist and that no container uses (`down --rmi`).
pub(crate) fn remove(session: &Session, names: &BTreeSet<String>) -> Result<(), Error> {
    let store = session.engine.images()?;
    for name in names {
        match store.find(name) {
            Ok(_) => {}
            Err(error @ image::StoreError::Io { .. }) => return Err(error.into()),
            Err(_) => continue,
        }
        session.progress.report(Object::Image, name, "Removing");
        if session.progress.dry_run {
            continue;
        }
        let output = session.frontend.shoal()?.args(["rmi", "--", name]).output()?;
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
        session.progress.report(Object::Image, name, status);
    }
    Ok(())
}

/// The exit code of `shoal rmi` for an image that containers use.
const CONFLICT: i32 = 5;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Fixture;

    #[test]
    fn policies_decide_between_pulls_and_builds() {
        for (services, mode, is_stored, pulls_and_builds) in [
            ("a: {image: i}, b: {image: i}", Builds::IfNeeded, false, Some((1, 0))),
            ("a: {image: i}", Builds::Always, true, Some((0, 0))),
            ("a: {image: i, pull_policy: always}", Builds::IfNeeded, true, Some((1, 0))),
            ("a: {image: i, pull_policy: never}", Builds::IfNeeded, false, None),
            ("a: {image: i, build: .}", Builds::IfNeeded, false, Some((1, 0))),
            ("a: {image: i, build: .}, b: {image: i}", Builds::Always, false, Some((0, 1))),
            ("a: {build: ., pull_policy: build}", Builds::IfNeeded, true, Some((0, 1))),
            ("a: {build: .}", Builds::IfNeeded, false, Some((0, 1))),
            ("a: {build: .}", Builds::IfNeeded, true, Some((0, 0))),
            ("a: {build: .}", Builds::Never, false, None),
        ] {
            let shop = Fixture::new(&format!("services: {{{services}}}"));
            let images = of_services(&shop.session, &shop.session.graph, None).unwrap();
            let plan = plan(&images, mode, &|_| is_stored).ok();
            assert_eq!(plan.map(|plan| (plan.pulls.len(), plan.builds.len())), pulls_and_builds, "{services} {mode:?}");
        }
    }
}
