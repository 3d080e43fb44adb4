//! Implements the node's image operations: store lookups, registry pulls, peer transfers and
//! mirroring.

use super::Host;
use ::engine::host::images::Images as HostImages;
use base::journal::{self, Subject};
use base::poll;
use container::ContainerConfig;
use host::block_on;
use host::error::{HostError, StartError};
use host::traits::{Images, MirrorRun, PeerFetch};
use image::Store;
use image::copy::CopyOptions;
use image::mirror::{MirrorOptions, Outcome, Outcomes, Rules};
use image::peers::{Peers, Traffic};
use image::pull::{PullError, PullOptions};
use image::remote::Limits;
use image::remote::config::Replica;
use kernel::sync::locked;
use oci::{Descriptor, Digest};
use service::FailureKind;
use service::mirror::{FAILED_MAX, Policy, Report, chain};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which a running pull or mirror job checks whether it has been cancelled.
const UNWANTED_POLL: Duration = Duration::from_millis(200);
/// Maximum time for a registry to resolve a tag.
const RESOLVE_WITHIN: Duration = Duration::from_secs(3);

/// Returns the failure kind if a pull failed permanently, or `None` if a retry may succeed.
fn kind_of_pull(error: &PullError) -> Option<FailureKind> {
    match error {
        PullError::Remote { source: image::remote::Error::Unauthorized { .. }, .. } => Some(FailureKind::RefusedLogin),
        PullError::Remote { source, .. } if source.is_not_found() => Some(FailureKind::MissingImage),
        PullError::Policy { .. } => Some(FailureKind::RefusedByPolicy),
        // Treat all other pull errors as worth retrying. That includes an image that lacks this
        // host's platform, because a retry may land on a node with another platform.
        _ => None,
    }
}

/// Counts the outcomes of a run, and records each deletion and conflict in the journal.
fn report(mirror: &str, outcomes: Outcomes) -> Report {
    let mut report = Report::default();
    for (tag, outcome) in outcomes {
        report.tags += 1;
        if matches!(outcome, Outcome::Conflict { .. } | Outcome::Deleted(..)) {
            journal::note("mirror", Subject::Mirror(mirror), &format!("{tag}: {outcome}"));
        }
        report.conflicts += u64::from(matches!(outcome, Outcome::Conflict { .. }));
        match outcome {
            Outcome::Equal(_) => {}
            Outcome::Copied(_, _, copied) | Outcome::Conflict { copied, .. } => {
                report.copied += 1;
                report.bytes += copied.bytes;
                report.saved += copied.saved;
                if let Some(reason) = copied.whole {
                    report.whole = format!("{tag}: {reason}");
                }
            }
            Outcome::Deleted(..) => report.deleted += 1,
            Outcome::Failed(reason) => {
                report.failed += 1;
                if report.reasons.len() < FAILED_MAX {
                    report.reasons.push(format!("{tag}: {reason}"));
                }
            }
        }
    }
    report
}

/// Runs a transfer until it ends, or until `unwanted` returns true.
fn block_on_unless<T>(unwanted: &(dyn Fn() -> bool + Sync), transfer: impl Future<Output = T>) -> Result<T, HostError> {
    let ended = poll::until(UNWANTED_POLL, || std::future::ready(unwanted()));
    block_on(async {
        tokio::select! {
            done = transfer => Ok(done),
            () = ended => Err(HostError::Unwanted),
        }
    })?
}

impl Host {
    /// Runs the `transfer` of an image, within the share of `project` if there is one.
    fn store_image<E: From<HostError>>(
        &self,
        reference: &oci::Reference,
        project: Option<&str>,
        transfer: impl FnOnce(&Store) -> Result<Descriptor, E>,
    ) -> Result<(), E> {
        let images = HostImages::open(&self.roots).map_err(HostError::of)?;
        let earlier = images.store.layout().index().map_err(HostError::of)?;
        let store = project.map_or_else(|| Ok(images.store.leased()), |project| images.store_for(project));
        let target = transfer(&store.map_err(HostError::of)?)?;
        if let Some(project) = project {
            let is_new = earlier.manifests.iter().all(|entry| entry.digest != target.digest);
            images.charge(project, reference, &target.digest, is_new).map_err(HostError::of)?;
            if is_new {
                images.keep_within_share(project, reference, &target.digest).map_err(HostError::of)?;
            }
        }
        Ok(())
    }

    /// Returns the copies of an image's repository at this node's site.
    fn replicas(&self, image: &oci::Reference) -> Vec<Replica> {
        let (site, policies) = &*locked(&self.mirrors);
        let copies = chain::copies_at(policies, site, image).into_iter();
        copies
            .map(|(repository, policy)| Replica { repository, insecure: policy.insecure, resolves_tags: false })
            .collect()
    }

    /// Asks for the digest of a tag. With `asks_copies`, the copies at this site come first.
    fn resolve_tag(&self, image: &str, asks_copies: bool) -> Result<Digest, HostError> {
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        let mut options = self.pull_options()?;
        options.limits = Limits { connect: RESOLVE_WITHIN, stall: RESOLVE_WITHIN, attempts: 1, ..options.limits };
        options.config.replicas = self.replicas(&reference);
        options.config.replicas.iter_mut().for_each(|replica| replica.resolves_tags = asks_copies);
        let store = self.engine.images().map_err(HostError::of)?;
        let resolve = image::pull::resolve(&store, &reference, &options);
        let in_time = block_on(async { tokio::time::timeout(4 * RESOLVE_WITHIN, resolve).await })?;
        in_time.map_err(HostError::of)?.map_err(HostError::of)
    }

    /// Runs `request` with the copies at this site as the first sources. A copy may be behind, so
    /// it resolves a tag only in a second attempt, after the image's own registry was unreachable.
    fn nearby_first<T>(
        &self,
        image: &oci::Reference,
        mut options: PullOptions,
        unwanted: &(dyn Fn() -> bool + Sync),
        request: impl AsyncFn(&PullOptions) -> Result<T, PullError>,
    ) -> Result<Result<T, PullError>, HostError> {
        options.config.replicas = self.replicas(image);
        block_on_unless(unwanted, async {
            match request(&options).await {
                Err(PullError::Remote { source, .. }) if source.is_outage() && !options.config.replicas.is_empty() => {
                    options.config.replicas.iter_mut().for_each(|replica| replica.resolves_tags = true);
                    request(&options).await
                }
                outcome => outcome,
            }
        })
    }
}

impl Images for Host {
    fn has_image(&self, image: &str) -> bool {
        let config = ContainerConfig { image: image.to_owned(), ..ContainerConfig::default() };
        self.engine.has_image(&config).unwrap_or(false)
    }

    fn add_tag(&self, image: &str, project: Option<&str>) -> Result<(), HostError> {
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        // A member chooses the tag and the digest, and others run the tags of shared repositories.
        let repository = images::local_repository(&reference).unwrap_or_else(|| reference.repository());
        let may_tag = project.is_none_or(|project| access::rights::owns(project, repository));
        if !may_tag || reference.digest().is_none() || reference.tag().is_none() {
            return Ok(());
        }
        let plain = reference.without_digest();
        let tag = |images: HostImages| {
            let is_taken = images.store.tagged(&plain)?.is_some();
            let Some(image) = images.store.image(&reference)?.filter(|_| !is_taken) else { return Ok(()) };
            match project {
                // Further names would cost a member nothing, and fill the index.
                Some(_) if !image.names.is_empty() => return Ok(()),
                // An image with a name that is not listed is never evicted.
                Some(project) => images.charge(project, &reference, &image.target.digest, false)?,
                None => {}
            }
            images.store.tag_copy(&plain, &image.target)
        };
        HostImages::open(&self.roots).and_then(tag).map_err(HostError::of)
    }

    fn resolve(&self, image: &str) -> Result<Digest, HostError> {
        self.resolve_tag(image, false)
    }

    fn resolve_nearby(&self, image: &str) -> Option<Digest> {
        self.is_mirrored_nearby(image).then(|| self.resolve_tag(image, true).ok()).flatten()
    }

    fn tagged(&self, image: &str) -> Result<Option<(Digest, u64)>, HostError> {
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        self.engine.images().map_err(HostError::of)?.tagged(&reference).map_err(HostError::of)
    }

    fn resolve_public(&self, image: &str) -> Result<Digest, HostError> {
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        let mut options = PullOptions { identity: Default::default(), ..self.pull_options()? };
        options.limits = Limits { connect: RESOLVE_WITHIN, stall: RESOLVE_WITHIN, attempts: 1, ..options.limits };
        // Without the store's path, no token of an earlier pull is used.
        let fetch = async { options.settings().reader(&reference, None)?.manifest(&reference.identifier()).await };
        let in_time = block_on(async { tokio::time::timeout(4 * RESOLVE_WITHIN, fetch).await })?;
        in_time.map_err(HostError::of)?.map(|manifest| *manifest.digest()).map_err(HostError::of)
    }

    fn pull(
        &self,
        image: &str,
        project: Option<&str>,
        progress: &dyn image::Progress,
        unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<(), StartError> {
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        self.store_image(&reference, project, |store| {
            let pull = async |options: &PullOptions| match project.is_none() {
                true => image::pull::pull(store, &reference, options, progress).await,
                false => image::pull::pull_untrusted(store, &reference, options, progress).await,
            };
            let record = self
                .nearby_first(&reference, self.pull_options()?, unwanted, pull)?
                .map_err(|error| StartError { kind: kind_of_pull(&error), cause: HostError::of(error) })?;
            Ok(record.target)
        })
    }

    fn holds(&self, image: &str) -> Option<String> {
        let reference: oci::Reference = image.parse().ok()?;
        let record = self.engine.images().ok()?.image(&reference).ok()??;
        serde_json::to_string(&record.target).ok()
    }

    fn holds_for(&self, image: &str, platform: &oci::Platform) -> Option<String> {
        let held = self.holds(image)?;
        let target: Descriptor = serde_json::from_str(&held).ok()?;
        let store = self.engine.images().ok()?;
        image::peers::is_same_for(&store, &target, platform).then_some(held)
    }

    fn protect_images(&self, images: &BTreeSet<String>) -> Result<(), HostError> {
        ::engine::host::images::protect(self.engine.roots(), images).map_err(HostError::of)
    }

    fn evictable_images(&self) -> Result<BTreeMap<String, BTreeSet<String>>, HostError> {
        HostImages::open(&self.roots).and_then(|images| images.evictable()).map_err(HostError::of)
    }

    fn evict_images(&self, confirmed: &BTreeSet<String>) -> Result<(), HostError> {
        HostImages::open(&self.roots).and_then(|images| images.evict(confirmed)).map_err(HostError::of)
    }

    fn blob(&self, digest: &Digest) -> Result<Option<File>, HostError> {
        let found = self.engine.images().map_err(HostError::of)?.find_blob(digest).map_err(HostError::of)?;
        Ok(found.map(|(file, _)| file))
    }

    fn remove_if_damaged(&self, digest: &Digest) -> Result<bool, HostError> {
        self.engine.images().map_err(HostError::of)?.remove_if_damaged(digest).map_err(HostError::of)
    }

    fn fetch(
        &self,
        fetch: &PeerFetch<'_>,
        peers: Arc<dyn Peers>,
        unwanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Traffic, HostError> {
        let PeerFetch { image, target, project, is_checked } = *fetch;
        let reference: oci::Reference = image.parse().map_err(HostError::of)?;
        if let Some(policy) = self.pull_options()?.policy
            && !policy.accepts_unconditionally(&reference)
        {
            // This host's policy requires a signature for the image. Peers do not send signatures,
            // so refuse the transfer; the image must come from its registry.
            return Err(HostError::Unsigned { image: image.to_owned() });
        }
        let mut traffic = Traffic::default();
        self.store_image(&reference, project, |store| {
            traffic = block_on_unless(unwanted, image::peers::fetch(store, &reference, target, peers, is_checked))??;
            Ok::<_, HostError>(target.clone())
        })?;
        Ok(traffic)
    }

    fn use_mirrors(&self, site: &str, policies: &[Policy]) {
        *locked(&self.mirrors) = (site.to_owned(), policies.to_vec());
    }

    fn is_mirrored_nearby(&self, image: &str) -> bool {
        image.parse().is_ok_and(|image| !self.replicas(&image).is_empty())
    }

    fn mirror(&self, run: &MirrorRun<'_>, unwanted: &(dyn Fn() -> bool + Sync)) -> Result<Report, HostError> {
        let MirrorRun { policy, logins, own, ledger, progress } = run;
        let mut pull = PullOptions { all_platforms: true, ..self.pull_options()? };
        pull.config.insecure |= policy.insecure;
        pull.limits.bandwidth = policy.bandwidth;
        let mut push = pull.settings();
        [pull.identity.explicit, push.identity.explicit] = logins.clone();
        [pull.config.own, push.config.own] = own.clone();
        let (from, to) = policy.scopes().map_err(HostError::of)?;
        let options = MirrorOptions {
            copy: CopyOptions { to: push, from: pull, all: true, referrers: policy.all },
            include: policy.include.clone(),
            exclude: policy.exclude.clone(),
            dry_run: false,
            is_continuous: true,
            rules: Rules { two_way: policy.two_way, delete: policy.delete },
        };
        let store = self.engine.images().map_err(HostError::of)?;
        let run = image::mirror::mirror_registry(&store, (&from, &to), &options, *ledger, *progress);
        let done = block_on_unless(unwanted, run)?.map_err(HostError::of);
        Ok(report(&policy.name, done?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::engine::Roots;
    use oci::manifest::{ImageManifest, media};

    fn put_image(store: &Store, word: &str) -> Descriptor {
        let layer = store.put(media::OCI_LAYER, word.as_bytes()).unwrap();
        let rootfs = serde_json::json!({"type": "layers", "diff_ids": [layer.digest]});
        let config = serde_json::json!({"architecture": "amd64", "os": "linux", "rootfs": rootfs});
        let config = store.put(media::OCI_CONFIG, config.to_string().as_bytes()).unwrap();
        let manifest = serde_json::to_vec(&ImageManifest::new(config, vec![layer])).unwrap();
        store.put(media::OCI_MANIFEST, &manifest).unwrap()
    }

    #[test]
    fn a_project_gives_its_own_image_one_tag_and_it_stays_evictable() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        let host = Host::open_with(&roots, |_| None).unwrap();
        let images = HostImages::open(&roots).unwrap();
        let store = images.store.leased();
        let target = put_image(&store, "app");
        let pinned = |tag: &str| format!("r.example/shop/app:{tag}@{}", target.digest);
        store.tag_copy(&pinned("1").parse().unwrap(), &target).unwrap();
        images.charge("shop", &pinned("1").parse().unwrap(), &target.digest, true).unwrap();
        let tags = [("blog", "2"), ("shop", "3"), ("shop", "4")].map(|(project, tag)| {
            host.add_tag(&pinned(tag), Some(project)).unwrap();
            host.has_image(&format!("r.example/shop/app:{tag}"))
        });
        assert_eq!(tags, [false, true, false]);
        assert_eq!(images.evictable().unwrap().len(), 1);
    }

    #[test]
    fn only_the_unused_images_of_projects_are_evicted() {
        let folder = tempfile::tempdir().unwrap();
        let roots = Roots::below(folder.path());
        let images = HostImages::open(&roots).unwrap();
        let names = ["unused", "service", "operator", "tagged", "last"].map(|word| {
            let store = images.store.leased();
            let target = put_image(&store, word);
            let name: oci::Reference = format!("r.example/{word}:1").parse().unwrap();
            store.tag_copy(&name, &target).unwrap();
            if word != "operator" {
                images.charge("shop", &name, &target.digest, true).unwrap();
            }
            if word == "tagged" {
                store.tag_copy(&"r.example/tagged:keep".parse().unwrap(), &target).unwrap();
            }
            name
        });
        ::engine::host::images::protect(&roots, &BTreeSet::from([names[1].to_string()])).unwrap();
        let mut confirmed = images.evictable().unwrap().remove("shop").unwrap();
        assert_eq!(confirmed.len(), 2);
        confirmed.retain(|source| !source.starts_with("r.example/last@"));
        images.evict(&confirmed).unwrap();
        assert_eq!(names.map(|name| images.store.image(&name).unwrap().is_some()), [false, true, true, true, true]);
    }

    #[test]
    fn a_transfer_outlives_the_runtime_of_the_node() {
        let folder = tempfile::tempdir().unwrap();
        let host = Host::open_with(&Roots::below(folder.path()), |_| None).unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let handle = runtime.handle().clone();
        drop(runtime);
        let _entered = handle.enter();
        let error = text::error::chain(&Images::resolve(&host, "127.0.0.1:1/a:1").unwrap_err());
        assert!(error.contains("refused"), "{error}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn host_signature_policy_applies_to_service_images() {
        static CONFIG_HOME: std::sync::OnceLock<String> = std::sync::OnceLock::new();
        let folder = tempfile::tempdir().unwrap();
        CONFIG_HOME.set(folder.path().display().to_string()).unwrap();
        let file = folder.path().join("containers/policy.json");
        std::fs::create_dir_all(folder.path().join("containers")).unwrap();
        let environment = |name: &str| (name == "XDG_CONFIG_HOME").then(|| CONFIG_HOME.get().unwrap().clone());
        let open = |policy: &str| {
            std::fs::write(&file, policy).unwrap();
            Host::open_with(&Roots::below(&folder.path().join("root")), environment)
        };
        let target = &Descriptor::new("x/y", Digest::sha256(b"x"), 1);
        let fetch = |host: Host| {
            let fetch = PeerFetch { image: "r.example/a:1", target, project: None, is_checked: true };
            tokio::task::block_in_place(|| host.fetch(&fetch, Arc::new(image::peers::NoPeers), &|| false)).unwrap_err()
        };
        let host = open(r#"{"default":[{"type":"reject"}]}"#).unwrap();
        assert!(matches!(fetch(host), HostError::Unsigned { .. }));
        let host = open(r#"{"default":[{"type":"insecureAcceptAnything"}]}"#).unwrap();
        assert!(fetch(host).to_string().contains("its source lacks it"), "the peers were asked");
        // A running node follows edits of the settings, as each new command does.
        let host = open(r#"{"default":[{"type":"insecureAcceptAnything"}]}"#).unwrap();
        std::fs::write(&file, r#"{"default":[{"type":"reject"}]}"#).unwrap();
        std::fs::write(file.with_file_name("registries.conf"), "[[registry]]\nprefix='r.example'\nblocked=true")
            .unwrap();
        let blocked = tokio::task::block_in_place(|| Images::resolve(&host, "r.example/a:1")).unwrap_err();
        assert!(format!("{blocked:?}").to_lowercase().contains("blocked"), "{blocked:?}");
        assert!(matches!(fetch(host), HostError::Unsigned { .. }));
        let broken = open("{").unwrap_err().to_string();
        assert!(broken.contains("policy.json"), "an unreadable policy is an error: {broken}");
    }
}
