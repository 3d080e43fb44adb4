//! Backs up and restores the content of the repositories in the mesh's registry.

use super::Reporter;
use crate::Context;
use crate::backups::content::{Blob, Content, Part};
use crate::backups::state::Manifest;
use client::Problem;
use image::Store;
use image::store::Layout;
use images::registry::saved;
use oci::Digest;
use p2p::table::Row;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Returns the name of a repository in messages.
fn subject(repository: &str) -> String {
    format!("registry repository {repository}")
}

async fn store(context: &Context) -> Result<Store, Problem> {
    let store = context.images.registry.leased_store().await;
    store.map_err(|error| Problem::failed(format!("failed to open the registry's folder: {error}")))
}

/// Adds the manifests that `rows` name, and their blobs.
pub(super) async fn add(
    context: &Context,
    rows: &[Row],
    manifest: &mut Manifest,
    content: &mut Content,
) -> Result<(), Problem> {
    let repositories = saved::manifests(rows);
    if !repositories.is_empty() {
        content.stores.push(store(context).await?);
    }
    for (repository, mut manifests) in repositories {
        let name = subject(&repository);
        let (census, lost) =
            context.images.registry.inventory(&repository, manifests.clone()).await.unwrap_or_else(|error| {
                manifest.gaps.push(format!("{name}: {error}"));
                Default::default()
            });
        manifests.retain(|digest, _| !lost.contains(digest));
        manifest.gaps.extend(lost.first().map(|first| {
            let advice = "start the members that are down, or push them again";
            format!("{} images of {name}: no live member has {first}; {advice}", lost.len())
        }));
        let mut blobs: BTreeMap<Digest, Blob> = BTreeMap::new();
        blobs.extend(manifests.values().map(|own| (own.digest, Blob { size: own.size, holders: Vec::new() })));
        manifest.registry.insert(repository, census.keys().copied().collect());
        blobs
            .extend(census.into_iter().map(|(digest, held)| (digest, Blob { size: held.size, holders: held.holders })));
        content.parts.push(Part { name, blobs });
    }
    Ok(())
}

/// Returns a gap for each repository whose tags an earlier build has saved without their content.
pub(super) fn without_content(manifest: &Manifest, rows: &[Row]) -> Vec<String> {
    let names = saved::manifests(rows).into_keys().filter(|name| !manifest.registry.contains_key(name));
    names.map(|name| format!("the content of {}, because an earlier build wrote it", subject(&name))).collect()
}

/// Copies the content into this member's store. The result protects it until the rows are written.
/// A dry run has no layout.
pub(super) async fn restore(
    context: &Context,
    manifest: &Manifest,
    rows: &[Row],
    layout: Option<&Arc<Layout>>,
    out: &mut Reporter<'_>,
) -> Result<Option<Store>, Problem> {
    let Some(layout) = layout.filter(|_| !manifest.registry.is_empty()) else {
        for repository in manifest.registry.keys() {
            out.step(subject(repository), "would be restored", None).await?;
        }
        return Ok(None);
    };
    let store = store(context).await?;
    let mut all = saved::manifests(rows);
    for (repository, listed) in &manifest.registry {
        // The gaps name the content that the backup lacks.
        let listed: BTreeSet<Digest> = listed.intersection(&manifest.blobs).copied().collect();
        let mut manifests: Vec<Digest> = all.remove(repository).unwrap_or_default().into_keys().collect();
        manifests.retain(|digest| manifest.blobs.contains(digest));
        match context.images.registry.import(&store, layout, repository, manifests, &listed).await {
            Ok(()) => out.step(subject(repository), "restored", None).await?,
            Err(error) => out.report.failures.push(format!("failed to restore {}: {error}", subject(repository))),
        }
    }
    Ok(Some(store))
}
