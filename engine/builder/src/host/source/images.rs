//! Finds base images in the store, in an OCI layout or at a registry.

use crate::error::BuildError;
use crate::graph::BaseImage;
use crate::host::session::Session;
use crate::host::transfer::Task;
use crate::progress::Outcome;
use crate::request::Source;
use image::policy::Local;
use image::pull::{self, PullError, PullOptions};
use image::store::Layout;
use image::{ImageRecord, Store, StoreError};
use kernel::sync::locked;
use oci::config::ImageConfig;
use oci::{Descriptor, Digest, Platform, Reference};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Mutex;

type Resolved = (BaseImage, ImageConfig);

/// The base images of one build. Each lookup is a task of its own in the progress output.
pub(crate) struct BaseImages<'a> {
    pub(super) session: Session<'a>,
    /// The handle whose lease lasts as long as the builder.
    pub(super) store: &'a Store,
    /// The answers by name and platform, so that all stages get the same image.
    pub(super) known: Mutex<HashMap<(String, String), Resolved>>,
}

impl crate::plan::Images for BaseImages<'_> {
    fn resolve(&self, name: &str, platform: &Platform) -> Result<Resolved, BuildError> {
        let key = (name.to_owned(), platform.to_string());
        let mut known = locked(&self.known);
        if let Some(resolved) = known.get(&key) {
            return Ok(resolved.clone());
        }
        let resolved = self.session.stage_task("", &format!("[internal] load metadata for {name}"), |task| {
            let resolved = match self.session.request.named_contexts.get(name) {
                Some(Source::Layout(place)) => self.in_layout(place, platform),
                Some(Source::Image(reference)) => self.by_name(reference, platform, task),
                _ => self.by_name(name, platform, task),
            }?;
            let id = resolved.0.manifest.short();
            Ok((resolved, Outcome::Done, id))
        });
        Ok(known.entry(key).or_insert(resolved?).clone())
    }
}

impl BaseImages<'_> {
    fn by_name(&self, text: &str, platform: &Platform, task: Task<'_>) -> Result<Resolved, BuildError> {
        let text = text.strip_prefix("docker-image://").unwrap_or(text);
        if let Some(mut record) = self.by_id(text)? {
            // The digest of an index stands for all its platforms.
            if record.target.digest.to_string() == text {
                let failed = BuildError::failed(format!("read the image {text}"));
                record = self.store.record(&record.target, platform).map_err(failed)?;
            }
            return self.describe(record.id.to_string(), &record, platform);
        }
        let candidates = self.candidates(text)?;
        let is_current =
            |reference: &Reference| reference.digest().is_some() || self.session.request.just_built.contains(reference);
        for reference in candidates.iter().filter(|reference| !self.session.request.pull || is_current(reference)) {
            if let Some(record) = self.stored(reference, platform)? {
                return self.describe(reference.to_string(), &record, platform);
            }
        }
        let mut failure = BuildError::invalid(format!("{text} names no image"));
        for reference in self.session.registry.config.qualify(text).map_err(invalid_name(text))? {
            match task.block_on(self.pull(&reference, platform, task)) {
                Ok(record) => return self.describe(reference.to_string(), &record, platform),
                Err(BuildError::Cancelled) => return Err(BuildError::Cancelled),
                Err(error) => failure = error,
            }
        }
        if let BuildError::Invalid { hint: hint @ None, .. } = &mut failure {
            *hint = candidates.iter().find_map(|reference| self.why_unused(reference, platform));
        }
        Err(failure)
    }

    /// Explains why the build did not take a stored image of this name, if there is one.
    fn why_unused(&self, reference: &Reference, platform: &Platform) -> Option<String> {
        self.store.image(reference).ok()??;
        let name = reference.familiar();
        Some(match self.stored(reference, platform).ok()? {
            Some(_) if self.session.request.pull => format!("this host has {name}: build without --pull to use it"),
            Some(_) => format!("another command has stored {name} meanwhile: build again to use it"),
            None => format!("this host has {name}, but not for {platform}"),
        })
    }

    /// Finds an image by its id or by a prefix of at least 12 digits.
    fn by_id(&self, text: &str) -> Result<Option<ImageRecord>, BuildError> {
        let hex = text.strip_prefix("sha256:").unwrap_or(text);
        if hex.len() < 12 || !hex.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Ok(None);
        }
        match self.store.find(text) {
            Err(StoreError::NoSuchImage { .. }) if hex.len() < 64 => Ok(None),
            found => found.map(Some).map_err(BuildError::failed(format!("find the image {text}"))),
        }
    }

    /// Returns the names under which the store may have the image.
    fn candidates(&self, text: &str) -> Result<Vec<Reference>, BuildError> {
        let mut candidates = vec![text.parse().map_err(invalid_name(text))?];
        candidates.extend(self.session.registry.config.qualify(text).map_err(invalid_name(text))?);
        candidates.dedup();
        Ok(candidates)
    }

    /// Returns the stored image, if it is there for this platform.
    fn stored(&self, reference: &Reference, platform: &Platform) -> Result<Option<ImageRecord>, BuildError> {
        let action = || format!("read the image {}", reference.familiar());
        let record = match self.store.image_for(reference, platform) {
            Ok(Some(record)) => record,
            Ok(None) | Err(StoreError::NoPlatform { .. } | StoreError::Missing { .. }) => return Ok(None),
            Err(error) => return Err(BuildError::failed(action())(error)),
        };
        let own = self.store.platform(&record).map_err(BuildError::failed(action()))?;
        Ok(own.is_none_or(|own| fits(&own, platform)).then_some(record))
    }

    async fn pull(
        &self,
        reference: &Reference,
        platform: &Platform,
        task: Task<'_>,
    ) -> Result<ImageRecord, BuildError> {
        let options =
            PullOptions { platform: Some(platform.clone()), all_platforms: false, ..self.session.registry.clone() };
        let mut reference = reference.clone();
        // A pull for another platform must not move a name that containers on this host use.
        if !fits(platform, &Platform::host()) && self.stored(&reference, &Platform::host())?.is_some() {
            let digest = pull::resolve(self.store, &reference, &options).await.map_err(pull_error)?;
            if self.store.image(&reference).ok().flatten().is_some_and(|local| local.target.digest != digest) {
                reference = reference.pinned(digest);
            }
        }
        let transfers = task.transfers();
        let record = pull::pull_ready(self.store, &reference, &options, &transfers).await.map_err(pull_error)?;
        engine::host::events::image(
            self.session.engine.roots(),
            "pull",
            &reference.familiar(),
            &reference.familiar_name(),
        );
        Ok(record)
    }

    /// Reads `PATH[:TAG][@DIGEST]`.
    fn in_layout(&self, place: &str, platform: &Platform) -> Result<Resolved, BuildError> {
        let place = place.strip_prefix("oci-layout://").unwrap_or(place);
        let name = format!("oci-layout://{place}");
        let action = || format!("read {name}");
        let (path, tag, digest) = split_layout(place);
        if let Some(policy) = &self.session.registry.policy {
            policy.check_local(Local::Layout(path, tag)).map_err(BuildError::failed(action()))?;
        }
        let layout = Layout::open(path).map_err(BuildError::failed(action()))?;
        let target = match digest {
            Some(digest) => layout.read_manifest(&digest, None).map_err(BuildError::failed(action()))?.descriptor(),
            None => tagged(layout.index().map_err(BuildError::failed(action()))?.manifests, tag).ok_or_else(|| {
                BuildError::invalid(format!("{} has no image with the tag {}", path.display(), tag.unwrap_or("latest")))
            })?,
        };
        let record = image::archive::load_unlisted(self.store, &layout, &target)
            .and_then(|()| self.store.record(&target, platform))
            .map_err(BuildError::failed(action()))?;
        self.describe(name, &record, platform)
    }

    /// Protects the image from garbage collection and reads its configuration.
    fn describe(&self, name: String, record: &ImageRecord, platform: &Platform) -> Result<Resolved, BuildError> {
        let blobs = [&record.manifest, &record.config].into_iter().chain(&record.layers);
        let config = blobs
            .map(|blob| &blob.digest)
            .try_for_each(|digest| self.store.hold(digest))
            .and_then(|()| self.store.config(record))
            .and_then(|config| config.rootfs.diff_ids.iter().try_for_each(|id| self.store.hold(id)).map(|()| config))
            .map_err(BuildError::failed(format!("read the image {name}")))?;
        let diff_ids = &config.rootfs.diff_ids;
        if diff_ids.len() != record.layers.len() {
            let listed = record.layers.len();
            let known = diff_ids.len();
            return Err(BuildError::invalid(format!(
                "{name} has {listed} layers in its manifest but {known} in its config"
            )));
        }
        let platform = match config.os.is_empty() || config.architecture.is_empty() {
            true => platform.clone(),
            false => Platform::new(&config.os, &config.architecture, config.variant.as_deref()),
        };
        let layers = record.layers.iter().cloned().zip(diff_ids.iter().copied()).collect();
        Ok((BaseImage { name, platform, manifest: record.manifest.digest, layers }, config))
    }
}

fn fits(own: &Platform, wanted: &Platform) -> bool {
    wanted.rank(own).is_some()
}

fn invalid_name<E: std::fmt::Display>(text: &str) -> impl FnOnce(E) -> BuildError {
    move |error| BuildError::invalid(format!("{text:?} is not the name of an image: {error}"))
}

fn pull_error(error: PullError) -> BuildError {
    BuildError::Invalid { message: text::error::chain(&error), hint: error.hint() }
}

fn split_layout(place: &str) -> (&Path, Option<&str>, Option<Digest>) {
    let (rest, digest) = match place.rsplit_once('@').map(|(rest, digest)| (rest, digest.parse())) {
        Some((rest, Ok(digest))) => (rest, Some(digest)),
        _ => (place, None),
    };
    match rest.rsplit_once(':') {
        Some((path, tag)) if oci::reference::is_tag(tag) => (Path::new(path), Some(tag), digest),
        _ => (Path::new(rest), None, digest),
    }
}

/// Chooses the entry of a layout's index. Without a tag, that is `latest` or the only entry.
fn tagged(mut entries: Vec<Descriptor>, tag: Option<&str>) -> Option<Descriptor> {
    if tag.is_none() && entries.len() == 1 {
        return entries.pop();
    }
    let tag = tag.unwrap_or("latest");
    entries.into_iter().find(|entry| entry.ref_name().is_some_and(|name| name.rsplit(':').next() == Some(tag)))
}
