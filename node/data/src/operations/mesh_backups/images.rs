//! Selects the images of services that a backup of the mesh must hold, and restores them.

use super::{Reporter, some_of};
use crate::Context;
use crate::backups::content::{Blob, Content, Part};
use crate::backups::state::Manifest;
use client::Problem;
use cluster::hosted;
use futures::StreamExt as _;
use host::error::HostError;
use host::traits::{Images, PeerFetch};
use image::Store;
use image::peers::NoPeers;
use image::store::Layout;
use images::blobs;
use images::pin;
use images::sources::Sources;
use oci::manifest::{MANIFEST_BYTES_MAX, media};
use oci::{Descriptor, Digest, Platform, Reference};
use scheduler::core::Cluster;
use service::{Node, Phase};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

/// Number of registries that are asked at once.
const ASKED_AT_ONCE: usize = 8;
/// Maximum number of manifests of one image.
const MANIFESTS_MAX: usize = 256;
/// Maximum number of one image's platforms about which the peers are asked.
const PLATFORMS_MAX: usize = 16;
/// Maximum time for the lookup of a registry's name.
const LOOKUP_WITHIN: Duration = Duration::from_secs(4);

/// The names and addresses that are lost together with the mesh.
#[derive(Debug)]
struct OwnHosts {
    /// The names of the nodes, and the patterns of the routes.
    names: Vec<String>,
    /// The addresses of the nodes, and the floating ones.
    addresses: BTreeSet<IpAddr>,
}

/// The place from which a restored service gets its image.
#[derive(Debug)]
enum Source {
    OwnRegistry,
    Outside,
    Backup(Box<Gathered>),
}

/// An image with all platforms that the members have.
#[derive(Debug)]
struct Gathered {
    target: Descriptor,
    blobs: BTreeMap<Digest, Blob>,
    platforms: Vec<Platform>,
    /// The architectures of the index that no member has sent.
    lacking: BTreeSet<String>,
}

impl OwnHosts {
    async fn read(context: &Context, nodes: &[Node]) -> Result<Self, Problem> {
        let mut names: Vec<String> = nodes.iter().map(|node| node.name().to_owned()).collect();
        let mut addresses: BTreeSet<IpAddr> =
            nodes.iter().flat_map(|node| &node.facts.host_addresses).copied().collect();
        let routes = traffic::routes::edge::rows::read(&context.mesh).await?.routes;
        names.extend(routes.iter().flat_map(|route| route.rule.hosts()));
        let floating = traffic::network::rows::addresses(&context.mesh).await?;
        addresses.extend(floating.iter().map(|address| address.ip));
        Ok(Self { names, addresses })
    }

    fn has_address(&self, ip: IpAddr) -> bool {
        ip.is_loopback() || self.addresses.contains(&ip)
    }

    fn has_name(&self, host: &str) -> bool {
        host.parse().is_ok_and(|ip| self.has_address(ip))
            || ["localhost", "mesh"].contains(&host.rsplit('.').next().unwrap_or(host))
            || self.names.iter().any(|pattern| access::directory::covers_host(pattern, host))
    }

    /// Returns true if the registry of an image is on the mesh's hosts.
    async fn serve(&self, image: &Reference) -> bool {
        let host = host_of(image);
        if self.has_name(&host) {
            return true;
        }
        let found = tokio::time::timeout(LOOKUP_WITHIN, tokio::net::lookup_host((host, 443))).await;
        found.is_ok_and(|found| found.is_ok_and(|mut all| all.any(|address| self.has_address(address.ip()))))
    }
}

fn host_of(image: &Reference) -> String {
    let registry = image.registry();
    let host = registry.rsplit_once(':').filter(|_| !registry.ends_with(']')).map_or(registry, |(host, _)| host);
    host.trim_matches(['[', ']']).to_ascii_lowercase()
}

/// Returns the image of each service, and those that its replicas still run, as during a canary.
/// Each has the architectures on which it runs.
fn used(cluster: &Cluster) -> BTreeMap<String, BTreeSet<String>> {
    let architectures: BTreeMap<_, _> = cluster.nodes().map(|node| (&node.id, &node.facts.arch)).collect();
    let mut used: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (row, _) in cluster.services().filter(|(row, _)| !row.spec.is_one_off()) {
        used.entry(row.spec.template.container.image.clone()).or_default();
        for instance in cluster.instances_of(&row.id).filter(|instance| instance.phase == Phase::Running) {
            let architecture = architectures.get(&instance.node).map(|arch| String::clone(arch));
            used.entry(instance.image.clone()).or_default().extend(architecture);
        }
    }
    used
}

async fn held(images: &Arc<dyn Images>, image: &str) -> Option<Descriptor> {
    let images = Arc::clone(images);
    let image = image.to_owned();
    serde_json::from_str(&host::spawn_blocking(move || images.holds(&image)).await.ok()??).ok()
}

async fn host_store(context: &Context) -> Result<Store, HostError> {
    let roots = context.backups.roots().map_err(HostError::of)?.clone();
    host::blocking(move || engine::Engine::open_existing(&roots).images().map_err(HostError::of)).await
}

/// Reads a manifest from this node's store, or else from a peer.
async fn read_manifest(
    context: &Context,
    store: &Store,
    peers: &[p2p::NodeId],
    wanted: &Descriptor,
) -> Option<oci::manifest::Manifest> {
    let digest = wanted.digest;
    let lender = store.clone();
    let store = store.clone();
    let declared = Some(wanted.media_type.clone()).filter(|text| !text.is_empty());
    let own = declared.clone();
    if let Ok(Ok(manifest)) = host::spawn_blocking(move || store.manifest(&digest, own.as_deref())).await {
        return Some(manifest);
    }
    if peers.is_empty() || wanted.size > MANIFEST_BYTES_MAX {
        return None;
    }
    let sources = Arc::new(Sources::of(&context.mesh, peers));
    let wanted = wanted.clone();
    let read = move || {
        let file = host::block_on(image::peers::fetch_file(&lender, &wanted, sources)).ok()?.ok()?;
        let mut raw = vec![0; usize::try_from(wanted.size).ok()?];
        file.read_exact_at(&mut raw, 0).ok().map(|()| raw)
    };
    let raw = host::spawn_blocking(read).await.ok()??;
    let manifest = oci::manifest::Manifest::parse_with(raw, declared.as_deref(), digest.algorithm()).ok()?;
    (*manifest.digest() == digest).then_some(manifest)
}

/// Lists the blobs of an image. A store that has the manifest of a platform has its layers too.
async fn gather(context: &Context, store: &Store, target: Descriptor, peers: &[p2p::NodeId]) -> Option<Gathered> {
    let mut next = vec![target.clone()];
    let mut image = Gathered { target, blobs: BTreeMap::new(), platforms: Vec::new(), lacking: BTreeSet::new() };
    let entry = |blob: &Descriptor| (blob.digest, Blob { size: blob.size, holders: peers.to_vec() });
    let mut has_layers = false;
    for _ in 0..MANIFESTS_MAX {
        let Some(wanted) = next.pop() else { return has_layers.then_some(image) };
        // Attestations have the platform `unknown/unknown`.
        let platform = wanted.platform.clone().filter(|it| it.os != "unknown" && wanted.digest != image.target.digest);
        let Some(manifest) = read_manifest(context, store, peers, &wanted).await else {
            image.lacking.extend(platform.map(|platform| platform.architecture));
            continue;
        };
        image.platforms.extend(platform);
        image.blobs.extend([entry(&wanted)]);
        if manifest.index().is_some() {
            next.extend(manifest.children().filter(|child| media::is_document(&child.media_type)).cloned());
        } else {
            image.blobs.extend(manifest.children().map(entry));
            has_layers = true;
        }
    }
    None
}

async fn select(context: &Context, own: &OwnHosts, store: &Store, image: &str) -> Result<Source, String> {
    let images: Arc<dyn Images> = context.engine();
    let reference: Reference = image.parse().map_err(|_| "its name is invalid")?;
    match hosted::find(&context.mesh, image).await.map_err(|error| error.to_string())? {
        Some(hosted) if hosted.target.is_some() => return Ok(Source::OwnRegistry),
        Some(_) => {}
        None => {
            if !own.serve(&reference).await
                && let Ok(digest) = pin::registry(&images, &reference, image, None).await
            {
                let (used, silent) = if let Some(pinned) = reference.digest() {
                    (Some(*pinned), 0)
                } else {
                    let (newest, silent) =
                        pin::newest(&context.mesh, &images, image, 0).await.map_err(|error| error.to_string())?;
                    (newest.map(|(used, _)| used), silent)
                };
                if used.is_none_or(|used| used == digest) {
                    if silent > 0 {
                        return Err(format!("{silent} of the nodes did not answer, and may have their own build"));
                    }
                    return Ok(Source::Outside);
                }
            }
        }
    }
    let locate = || blobs::locate(&context.mesh, image, blobs::Reach::Mesh, true);
    let (target, peers) = match held(&images, image).await {
        Some(target) if !media::is_index(&target.media_type) => (target, Vec::new()),
        // Peers may have further platforms. The caller reports a missing one that replicas need.
        Some(target) => (target, locate().await.map(|(_, peers)| peers).unwrap_or_default()),
        None => {
            let (target, peers) = locate().await.map_err(|error| format!("no registry has it, and {error}"))?;
            (serde_json::from_str::<Descriptor>(&target).map_err(|error| error.to_string())?, peers)
        }
    };
    let gathered = gather(context, store, target, &peers).await.ok_or("no member has sent its manifest")?;
    Ok(Source::Backup(Box::new(gathered)))
}

/// Returns the platforms whose entry in the index `digest` this node or a peer has checked.
async fn checked_platforms(context: &Context, image: &str, digest: Digest, saved: &[Platform]) -> Vec<Platform> {
    let images: Arc<dyn Images> = context.engine();
    let is_held = held(&images, image).await.is_some_and(|own| own.digest == digest);
    let mut checked = Vec::from_iter(is_held.then(Platform::host));
    let candidates = [vec![Platform::host()], saved.to_vec()].concat();
    for platform in candidates.into_iter().take(PLATFORMS_MAX) {
        if !checked.contains(&platform) && blobs::is_checked(&context.mesh, image, digest, platform.clone()).await {
            checked.push(platform);
        }
    }
    checked
}

/// Fails unless this host runs the same entry of the index `target` as one of `checked`. Another
/// entry can name another project's image.
fn require_checked(store: &Store, target: &Descriptor, checked: &[Platform]) -> Result<(), HostError> {
    if checked.iter().any(|platform| image::peers::is_same_for(store, target, platform)) {
        return Ok(());
    }
    Err(HostError::of(std::io::Error::other(format!(
        "a project has chosen it, and no member had checked it for {}; restore at a node of the platform that \
         ran it, or push it again",
        Platform::host()
    ))))
}

/// Adds the images of the services that no registry is known to have. Those that no member has
/// either become gaps.
pub(super) async fn add(
    context: &Context,
    nodes: &[Node],
    manifest: &mut Manifest,
    content: &mut Content,
) -> Result<(), Problem> {
    let own = &OwnHosts::read(context, nodes).await?;
    let store = host_store(context).await.map_err(Problem::failed)?;
    content.stores.push(store.clone());
    let store = &store;
    let wanted = context.query(|core, _| used(core)).await?;
    let check = |(image, needed): (String, BTreeSet<String>)| async move {
        (select(context, own, store, &image).await, image, needed)
    };
    let selected: Vec<_> = futures::stream::iter(wanted).map(check).buffered(ASKED_AT_ONCE).collect().await;
    for (source, image, mut needed) in selected {
        match source {
            Ok(Source::OwnRegistry) => {}
            Ok(Source::Outside) => drop(manifest.outside.insert(image)),
            Ok(Source::Backup(gathered)) => {
                let Gathered { target, blobs, platforms, lacking } = *gathered;
                if media::is_index(&target.media_type) && !images::trusts_all_entries(&context.handle, &image).await {
                    let checked = checked_platforms(context, &image, target.digest, &platforms).await;
                    if checked.is_empty() {
                        manifest.gaps.push(format!("image {image}: no member that has checked it has answered"));
                    }
                    manifest.checked.insert(image.clone(), checked);
                }
                needed.retain(|arch| lacking.contains(arch) && platforms.iter().all(|it| it.architecture != *arch));
                let gaps = needed.iter().map(|arch| format!("image {image} for {arch}: no live member has it"));
                manifest.gaps.extend(gaps);
                content.parts.push(Part { name: format!("image {image}"), blobs });
                manifest.platforms.extend((!platforms.is_empty()).then(|| (image.clone(), platforms)));
                manifest.images.insert(image, target);
            }
            Err(cause) => manifest.gaps.push(format!("image {image}: {cause}")),
        }
    }
    Ok(())
}

/// Imports the blobs of an image, and names it as one from a peer, under the signature policy.
/// The other platforms of an index are stored too, because the other nodes fetch theirs from here.
fn load(
    images: &dyn Images,
    store: &Store,
    from: &Layout,
    image: &str,
    target: &Descriptor,
    checked: Option<&[Platform]>,
) -> Result<(), HostError> {
    let is_index = media::is_index(&target.media_type);
    let mut next = vec![target.clone()];
    let mut seen = BTreeSet::new();
    while let Some(blob) = next.pop() {
        if seen.insert(blob.digest) && from.find_blob(&blob.digest).map_err(HostError::of)?.is_some() {
            blobs::import(store, from, &blob.digest).map_err(HostError::of)?;
            if media::is_document(&blob.media_type) {
                let manifest = store.manifest(&blob.digest, Some(&blob.media_type)).map_err(HostError::of)?;
                next.extend(manifest.children().cloned());
            }
        }
    }
    if let Some(checked) = checked {
        require_checked(store, target, checked)?;
    }
    match images.fetch(&PeerFetch { image, target, project: None, is_checked: true }, Arc::new(NoPeers), &|| false) {
        // The backup lacks this host's platform. The name needs only a whole one.
        Err(HostError::Engine { .. }) if is_index => {
            store.tag(&image.parse::<Reference>().map_err(HostError::of)?, target).map_err(HostError::of)
        }
        outcome => outcome.map(drop),
    }
}

/// Warns of the nodes that can run no saved platform of an image, and of the images that their
/// registries do not serve.
pub(super) async fn warnings(context: &Context, manifest: &Manifest, nodes: &[Node]) -> Vec<String> {
    let mut warnings = Vec::new();
    for (image, platforms) in &manifest.platforms {
        let others = nodes.iter().filter(|node| platforms.iter().all(|it| it.architecture != node.facts.arch));
        let others: Vec<String> = others.map(|node| format!("{} ({})", node.name(), node.facts.arch)).collect();
        warnings.extend(
            (!others.is_empty())
                .then(|| format!("the backup has image {image} for no platform of {}", some_of(&others))),
        );
    }
    let images: Arc<dyn Images> = context.engine();
    let images = &images;
    let ask = |image: String| async move {
        let reference: Reference = image.parse().ok()?;
        let error = pin::registry(images, &reference, &image, None).await.err()?;
        Some(format!(
            "image {image} is not in the backup, and its registry does not serve it here: {error}; if it is private, \
             run `shoal login {}` on each node",
            reference.registry()
        ))
    };
    let answers: Vec<_> =
        futures::stream::iter(manifest.outside.clone()).map(ask).buffered(ASKED_AT_ONCE).collect().await;
    warnings.extend(answers.into_iter().flatten());
    warnings
}

/// Loads the images that this node lacks. The other nodes fetch them from here. A dry run has no
/// layout.
pub(super) async fn restore(
    context: &Context,
    manifest: &Manifest,
    layout: Option<&Arc<Layout>>,
    replace: bool,
    out: &mut Reporter<'_>,
) -> Result<(), Problem> {
    let images: Arc<dyn Images> = context.engine();
    for (image, target) in &manifest.images {
        let present = held(&images, image).await.map(|own| own.digest);
        // This node may lack some platforms of an index.
        let is_whole = present == Some(target.digest) && !media::is_index(&target.media_type);
        let differs = present.is_some_and(|digest| digest != target.digest);
        let result = if differs && !replace {
            out.report.warnings.push(format!("image {image} differs from the backup and is kept; --replace resets it"));
            "exists"
        } else if is_whole {
            "exists"
        } else if let Some(layout) = layout {
            let store = host_store(context).await.map_err(Problem::failed)?;
            let images = Arc::clone(&images);
            let layout = Arc::clone(layout);
            let name = image.clone();
            let target = target.clone();
            let checked = manifest.checked.get(image).cloned();
            let work = move || load(&*images, &store, &layout, &name, &target, checked.as_deref());
            if let Err(error) = host::blocking(work).await {
                out.report.failures.push(format!("failed to restore image {image}: {error}"));
                continue;
            }
            "restored"
        } else {
            "would be restored"
        };
        out.step(format!("image {image}"), result, None).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_registry_on_a_member_or_behind_a_route_does_not_count() {
        let names = ["n1", "images.example.com", "*.apps.example.com"].map(str::to_owned).into();
        let own = OwnHosts { names, addresses: [IpAddr::from([10, 0, 0, 1])].into() };
        let is_lost = |image: &str| own.has_name(&host_of(&image.parse().unwrap()));
        for image in ["localhost/a", "127.0.0.1:5000/a", "[::1]:5000/a", "10.0.0.1:5000/a", "n1:5000/a"] {
            assert!(is_lost(image), "{image}");
        }
        assert!(is_lost("images.example.com/a") && is_lost("hub.apps.example.com/a"));
        assert!(!["nginx", "10.0.0.2:5000/a", "ghcr.io/a/b", "example.com/a"].into_iter().any(is_lost));
    }
}
