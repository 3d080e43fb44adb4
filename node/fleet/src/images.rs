//! Lists and removes the images of any node.

use super::{Caller, ErrorKind, Fleet, FleetError, Node, Request, Work, millis};
use client::view::{ImageCopy, ImageView};
use engine::host::images::{self, ImageError, Images};
use image::StoreError;
use observe::Host;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use tracing::warn;

/// Asks for a node's images.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct List {}

impl Request for List {
    const KIND: &'static str = "images";
    type Answer = Vec<ImageView>;

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<Vec<ImageView>, FleetError> {
        fleet.blocking(Work::Read, read).await
    }
}

fn read(host: &Host) -> Result<Vec<ImageView>, FleetError> {
    let (containers, _) = host.engine().all()?;
    let all = Images::open(host.engine().roots()).map_err(FleetError::failed)?;
    let mut views = Vec::new();
    for image in all.store.images().map_err(FleetError::failed)? {
        // Only one config is in memory at a time. An oversized or unreadable one gives no date.
        let created = match all.store.check_config_size(&image).and_then(|()| all.store.config(&image)) {
            Ok(config) => images::created(&config),
            Err(StoreError::Missing { .. }) => continue,
            Err(_) => 0,
        };
        let id = image.id.to_string();
        let users = || containers.iter().filter(|container| container.record.image_id == id);
        let tags: Vec<String> = image.names.iter().map(oci::Reference::familiar).collect();
        let running = users().filter(|container| container.state.status.is_active()).count();
        let copy = ImageCopy { node: String::new(), tags: tags.clone(), containers: users().count(), running };
        views.push(ImageView {
            digest: image.target.digest.to_string(),
            tags,
            repositories: image.names.iter().chain(&image.digests).map(oci::Reference::name).collect(),
            size_bytes: images::size(&all.store, &image),
            created_ms: Some(millis(created)).filter(|created| *created > 0),
            nodes: vec![copy],
            id,
        });
    }
    views.sort_by_key(|view| std::cmp::Reverse(view.created_ms));
    Ok(views)
}

/// Combines the images of several nodes into one entry for each image, newest first.
pub fn merge(answers: Vec<(Node, Vec<ImageView>)>) -> Vec<ImageView> {
    let mut merged: BTreeMap<(String, String), ImageView> = BTreeMap::new();
    for (node, views) in answers {
        for mut view in views {
            let copy = ImageCopy { node: node.name.clone(), ..view.nodes.pop().unwrap_or_default() };
            let key = (view.id.clone(), view.digest.clone());
            let known = merged.entry(key).or_insert_with(|| ImageView { nodes: Vec::new(), ..view.clone() });
            for (names, more) in [(&mut known.tags, view.tags), (&mut known.repositories, view.repositories)] {
                *names = names.drain(..).chain(more).collect::<BTreeSet<_>>().into_iter().collect();
            }
            known.nodes.push(copy);
        }
    }
    let mut views: Vec<ImageView> = merged.into_values().collect();
    views.sort_by_key(|view| std::cmp::Reverse(view.created_ms));
    views
}

/// Asks a node to remove a tag or an image, as `shoal rmi` does.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Remove {
    /// A name or an id.
    pub image: String,
    pub force: bool,
}

impl Request for Remove {
    const KIND: &'static str = "image-remove";
    const CHANGES: bool = true;
    type Answer = ();

    async fn answer(self, fleet: &Fleet, _: Caller) -> Result<(), FleetError> {
        fleet.blocking(Work::Action, move |host| self.apply(host).map_err(refusal)).await
    }
}

impl Remove {
    fn apply(&self, host: &Host) -> Result<(), ImageError> {
        let all = Images::open(host.engine().roots())?;
        all.remove(&all.removal(&self.image)?, self.force)?;
        image::gc::run(&all.store, image::gc::Options::default())?;
        if !all.store.pins()?.is_empty() {
            enforce_build_cache_limit(host.engine().roots());
        }
        Ok(())
    }
}

/// Enforces the limit of the build cache after an image was removed. Only the command knows it.
fn enforce_build_cache_limit(roots: &engine::Roots) {
    let mut command = Command::new("/proc/self/exe");
    match roots.root() {
        Some(root) => command.arg("--root").arg(root),
        None => command.args(["--context", "default"]),
    };
    match command.args(["image", "gc"]).stdin(Stdio::null()).stdout(Stdio::null()).status() {
        Ok(status) if status.success() => {}
        Ok(status) => warn!(%status, "failed to enforce the limit of the build cache"),
        Err(error) => warn!("failed to enforce the limit of the build cache: {error}"),
    }
}

fn refusal(error: ImageError) -> FleetError {
    let kind = match error {
        ImageError::Store(StoreError::NoSuchImage { .. }) => ErrorKind::NotFound,
        ImageError::Store(StoreError::Ambiguous { .. })
        | ImageError::SeveralNames { .. }
        | ImageError::InUse { .. } => ErrorKind::Conflict,
        ImageError::Store(_) | ImageError::Filter(_) => ErrorKind::Failed,
    };
    FleetError::new(kind, error)
}
