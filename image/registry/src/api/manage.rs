//! The functions with which the node's API and the command line manage a registry.
//!
//! Their callers check the rights. They need a multi-threaded runtime.

use super::Registry;
use super::auth::Target;
use super::changes::Origin;
use crate::accounts::Project;
use crate::cluster::{Change, InUse};
use crate::contents::{Contents, Sizes};
use crate::error::{Code, Refusal};
use crate::retention::{self, Facts};
use crate::route;
use access::registry::Retention;
use oci::Digest;
use std::collections::{BTreeSet, HashMap};
use text::time::Nanos;

/// A listing may visit this many references, and each of its repository [`VISITS_EACH`] times more.
const VISITS_MIN: usize = 1_000_000;
const VISITS_EACH: usize = 4;

/// A repository that has at least one manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepositoryInfo {
    pub name: String,
    pub project: Option<String>,
    pub is_public: bool,
    /// The number of tags, without those of signatures.
    pub tags: usize,
    /// The size of all manifests and their blobs.
    pub bytes: u64,
    /// The time of the last push.
    pub pushed: Nanos,
}

/// A tag of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TagInfo {
    pub name: String,
    pub digest: Digest,
    pub media_type: String,
    /// The size of the image with all its platforms.
    pub bytes: u64,
    pub pushed: Nanos,
    pub is_immutable: bool,
    /// The number of signatures and other artifacts that refer to the image.
    pub attachments: usize,
}

/// A tag or a manifest that retention has deleted, or would delete.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expired {
    pub repository: String,
    /// The tag, or `None` for the manifest itself.
    pub tag: Option<String>,
    pub digest: Digest,
}

impl Registry {
    /// Lists the repositories whose name `is_wanted` accepts, in order.
    pub async fn repositories(&self, is_wanted: impl Fn(&str) -> bool) -> Result<Vec<RepositoryInfo>, Refusal> {
        let mut found = Vec::new();
        for name in self.off(|| Ok(self.storage.repositories()?)).await? {
            if !is_wanted(&name) {
                continue;
            }
            let contents = self.contents(&name).await?;
            let Some(pushed) = contents.manifests.values().map(|stored| stored.pushed).max() else { continue };
            let project = self.project_of(&name);
            found.push(RepositoryInfo {
                name,
                is_public: project.as_ref().is_some_and(|project| project.is_public),
                project: project.map(|project| project.name),
                tags: contents.tags.iter().filter(|tag| tag.subject().is_none()).count(),
                bytes: contents.sizes().total(),
                pushed,
            });
        }
        Ok(found)
    }

    /// Lists the tags of a repository without those of signatures, the newest first.
    pub async fn tags(&self, repository: &str) -> Result<Vec<TagInfo>, Refusal> {
        self.refresh(&route::name(repository)?).await?;
        if self.contents(repository).await?.manifests.is_empty() {
            return Err(Refusal::new(Code::NameUnknown, "no such repository"));
        }
        let settings = self.project_of(repository).unwrap_or_default().settings;
        let list = || -> Result<Vec<TagInfo>, Refusal> {
            // A request that waits for its turn must not hold a snapshot.
            let contents = self.reader.read(&self.storage, repository)?;
            let attached = contents.attachments();
            let sizes = image_sizes(&contents, VISITS_MIN)?;
            let tags = contents.tags.iter().filter(|tag| tag.subject().is_none()).filter_map(|tag| {
                Some(TagInfo {
                    name: tag.name.clone(),
                    digest: tag.digest,
                    media_type: contents.manifests.get(&tag.digest)?.descriptor.media_type.clone(),
                    bytes: *sizes.get(&tag.digest)?,
                    pushed: tag.pushed,
                    is_immutable: settings.is_immutable(&tag.name),
                    attachments: attached.get(&tag.digest).map_or(0, Vec::len),
                })
            });
            Ok(tags.collect())
        };
        let mut tags = self.off(list).await?;
        tags.sort_by_key(|tag| std::cmp::Reverse(tag.pushed));
        Ok(tags)
    }

    /// Returns the bytes that count against a project's quota.
    pub async fn usage(&self, project: &str) -> Result<u64, Refusal> {
        let mut sizes = Sizes::default();
        for repository in self.off(|| self.repositories_of(project)).await? {
            sizes.add(self.contents(&repository).await?.sizes().0);
        }
        Ok(sizes.total())
    }

    /// Applies a project's retention rules in the name of `user`. A dry run only lists the
    /// deletions. It deletes nothing from a repository unless it knows all the images in use.
    pub async fn retain(&self, user: &str, project: &str, is_dry_run: bool) -> Result<Vec<Expired>, Refusal> {
        let found = self.project_of(project).filter(|found| found.name == project);
        let found = found.ok_or_else(|| Refusal::new(Code::NameUnknown, format!("no such project: {project}")))?;
        let Some(rules) = &found.settings.retention else {
            let message = format!("project {project} has no retention rules: run `shoal project retention {project}`");
            return Err(Refusal::new(Code::Unsupported, message).status(http::StatusCode::BAD_REQUEST));
        };
        let mut expired = Vec::new();
        for repository in self.off(|| self.repositories_of(project)).await? {
            expired.extend(self.retain_in(user, &repository, Some(&found), rules, is_dry_run).await?);
        }
        if !is_dry_run {
            self.has_garbage.notify_one();
        }
        Ok(expired)
    }

    /// Deletes all but the last `count` images of each repository whose name begins with `prefix`,
    /// in the name of `user`. Images that are in use or immutable stay.
    pub async fn keep_last(&self, user: &str, prefix: &str, count: u32) -> Result<Vec<Expired>, Refusal> {
        let rules = Retention { keep_last: Some(count), ..Retention::default() };
        let mut expired = Vec::new();
        for RepositoryInfo { name, .. } in self.repositories(|name| name.starts_with(prefix)).await? {
            let project = self.project_of(&name);
            expired.extend(self.retain_in(user, &name, project.as_ref(), &rules, false).await?);
        }
        Ok(expired)
    }

    async fn retain_in(
        &self,
        user: &str,
        repository: &str,
        project: Option<&Project>,
        rules: &Retention,
        is_dry_run: bool,
    ) -> Result<Vec<Expired>, Refusal> {
        self.refresh(repository).await?;
        self.contents(repository).await?;
        // Most repositories need neither the locks nor a question to every node.
        let candidates = self.off(|| self.expire(repository, project, rules, &InUse::default(), None)).await;
        if candidates.is_ok_and(|candidates| candidates.is_empty()) {
            return Ok(Vec::new());
        }
        if is_dry_run {
            let in_use = self.in_use().await?;
            let plan = || {
                let _turn = self.storage.lock_repository(repository, true)?;
                self.expire(repository, project, rules, &in_use, None)
            };
            return self.off(plan).await;
        }
        let lock = self.begin_change(repository).await?;
        let mut changes = Vec::new();
        let expire = || {
            let _turn = self.storage.lock_repository(repository, false)?;
            // A deployment claims its image, and then waits for these locks to resolve the tag.
            // An `await` would let other work of this task block on the lock of the repository.
            let in_use = tokio::runtime::Handle::current().block_on(self.in_use())?;
            self.expire(repository, project, rules, &in_use, Some(&mut changes))
        };
        let planned = self.off(expire).await;
        lock.release_after(self.commit_deletions(Origin { user, repository, project }, &changes)).await?;
        planned
    }

    /// Waits until retention has made the deletions that it is deciding on.
    pub(super) async fn await_retention(&self, target: &Target<'_>) {
        if target.project.as_ref().is_some_and(|project| project.settings.retention.is_some()) {
            // Pulls must work on a disk that takes no lock file.
            let _ = self.off(|| Ok(self.storage.lock_repository(target.repository, true)?)).await;
        }
    }

    /// Plans the deletions in one repository. With `changes`, it makes them and notes them there.
    /// The caller then holds the lock of the repository.
    fn expire(
        &self,
        repository: &str,
        project: Option<&Project>,
        rules: &Retention,
        in_use: &InUse,
        changes: Option<&mut Vec<Change>>,
    ) -> Result<Vec<Expired>, Refusal> {
        let contents = self.whole_contents(repository)?;
        let now = kernel::time::now();
        let settings = project.map(|project| project.settings.clone()).unwrap_or_default();
        let facts = Facts { repository, contents: &contents, settings: &settings, in_use, now };
        let plan = retention::plan(facts, rules);
        if let Some(changes) = changes {
            for (tag, _) in plan.tags.iter().filter(|(_, digest)| !plan.manifests.contains(digest)) {
                changes.push(self.remove_tag(repository, tag)?);
            }
            for digest in &plan.manifests {
                changes.push(self.remove_manifest(repository, &contents, *digest)?);
            }
        }
        let tags = plan.tags.into_iter().map(|(tag, digest)| (Some(tag), digest));
        let all = tags.chain(plan.manifests.into_iter().map(|digest| (None, digest)));
        Ok(all.map(|(tag, digest)| Expired { repository: repository.to_owned(), tag, digest }).collect())
    }

    /// Frees the content that nothing in the image store needs, while clients keep pushing. A blob
    /// that a client has sent or checked within six hours stays.
    pub async fn collect(&self, is_dry_run: bool) -> Result<image::gc::Report, Refusal> {
        let storage = self.storage.clone();
        let run = move || image::gc::run_for(&storage, is_dry_run);
        Ok(tokio::task::spawn_blocking(run).await.map_err(std::io::Error::other)??)
    }
}

/// Returns the size of each tagged image. Indexes that share their entries multiply the work.
fn image_sizes(contents: &Contents, visits: usize) -> Result<HashMap<Digest, u64>, Refusal> {
    let references: usize = contents.manifests.values().map(|stored| stored.parts().count()).sum();
    let mut left = visits + VISITS_EACH * references;
    let refuse = || Refusal::new(Code::Denied, "too many tagged indexes share their manifests: delete some");
    let mut totals = HashMap::new();
    for image in BTreeSet::from_iter(contents.tags.iter().map(|tag| tag.digest)) {
        let mut sizes = Sizes::default();
        let reached = contents.closure([image], &HashMap::new());
        for stored in reached.iter().filter_map(|digest| contents.manifests.get(digest)) {
            left = left.checked_sub(stored.parts().count()).ok_or_else(refuse)?;
            sizes.add(stored.parts());
        }
        totals.insert(image, sizes.total());
    }
    Ok(totals)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::contents::{References, Stored, Tag};

    #[test]
    fn the_work_for_nested_indexes_is_bounded() {
        let digest = |number: u8| format!("sha256:{number:064x}").parse::<Digest>().unwrap();
        let mut contents = Contents::default();
        for number in 1..10 {
            let references = References { children: vec![(digest(number - 1), 1)], subject: None }.into();
            let descriptor = oci::Descriptor::new(String::new(), digest(number), 1);
            contents.manifests.insert(digest(number), Stored { descriptor, pushed: 0, references });
            contents.tags.push(Tag { name: number.to_string(), digest: digest(number), pushed: 0 });
        }
        assert_eq!(image_sizes(&contents, 100).unwrap()[&digest(9)], 10);
        assert!(image_sizes(&contents, 0).is_err());
    }
}
