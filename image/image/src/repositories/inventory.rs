//! Lists a repository's content with the times of its pushes, and records content that other nodes
//! of a mesh hold. The time of a push is the modification time of the tag's or manifest's file.

use super::{Kind, Storage, json, link, links, list, make_link, read_descriptor, referrer, write_atomic};
use kernel::file::absent;
use oci::descriptor::Descriptor;
use oci::digest::{Algorithm, Digest};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::SystemTime;

impl Storage {
    /// Locks a repository across processes until the file is dropped. Pushes share the lock, and
    /// deletions that depend on the repository's content take it alone. Take it before all other
    /// locks but that of the project.
    pub fn lock_repository(&self, name: &str, is_shared: bool) -> io::Result<File> {
        self.lock(Kind::Repository, [Self::offset(name, "")], is_shared)
    }

    /// Locks a project's quota across processes until the file is dropped. Take it first.
    pub fn lock_project(&self, name: &str) -> io::Result<File> {
        self.lock(Kind::Project, [Self::offset(name, "")], false)
    }

    /// Returns true if the repository lists the blob, even if this host lacks its content.
    pub fn lists_blob(&self, name: &str, digest: &Digest) -> bool {
        link(&self.repository(name).join("_blobs"), digest).exists()
    }

    /// Returns the blobs that the repository lists.
    pub fn listed_blobs(&self, name: &str) -> io::Result<Vec<Digest>> {
        Ok(links(&self.repository(name).join("_blobs"))?.into_iter().map(|(digest, _)| digest).collect())
    }

    /// Returns the listed blobs that were last pushed before `end`.
    pub fn blobs_before(&self, name: &str, end: SystemTime) -> io::Result<Vec<Digest>> {
        let is_old = |path: &Path| path.metadata().and_then(|found| found.modified()).is_ok_and(|pushed| pushed < end);
        let links = links(&self.repository(name).join("_blobs"))?;
        Ok(links.into_iter().filter(|(_, path)| is_old(path)).map(|(digest, _)| digest).collect())
    }

    /// Returns true if the repository has neither a manifest nor a blob.
    pub fn is_empty(&self, name: &str) -> bool {
        let has_link = |part: &str, algorithm: Algorithm| {
            let entries = fs::read_dir(self.repository(name).join(part).join(algorithm.name()));
            entries.into_iter().flatten().flatten().any(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
        };
        !["_manifests", "_blobs"].iter().any(|part| Algorithm::ALL.iter().any(|algorithm| has_link(part, *algorithm)))
    }

    /// Reads the repository's manifests one by one, with the times of their last pushes.
    pub fn manifests(&self, name: &str) -> io::Result<impl Iterator<Item = io::Result<(Descriptor, SystemTime)>>> {
        let links = links(&self.repository(name).join("_manifests"))?;
        Ok(links.into_iter().filter_map(|(_, path)| dated(&path).transpose()))
    }

    /// Returns all of [`Self::manifests`] without their annotations, which can be large.
    pub fn dated_manifests(&self, name: &str) -> io::Result<Vec<(Descriptor, SystemTime)>> {
        let bare = |(own, pushed)| (Descriptor { annotations: Default::default(), ..own }, pushed);
        self.manifests(name)?.map(|found| found.map(bare)).collect()
    }

    /// Returns the repository's tags with their manifests and the times of their last pushes.
    pub fn dated_tags(&self, name: &str) -> io::Result<Vec<(String, Descriptor, SystemTime)>> {
        let folder = self.repository(name).join("_tags");
        let mut tags = Vec::new();
        for tag in list(&folder)? {
            tags.extend(dated(&folder.join(&tag))?.map(|(descriptor, pushed)| (tag, descriptor, pushed)));
        }
        Ok(tags)
    }

    /// Sets the time of the last push for those of `tags` that still point to `digest`.
    pub fn date_tags(&self, name: &str, digest: &Digest, tags: &[String], pushed: SystemTime) -> io::Result<()> {
        let _tags = self.locked(Kind::Tag, name, tags.iter().map(|tag| tag.as_str().into()))?;
        for tag in tags {
            if self.tag(name, tag)?.is_some_and(|own| own.digest == *digest) {
                File::options()
                    .write(true)
                    .open(self.repository(name).join("_tags").join(tag))?
                    .set_modified(pushed)?;
            }
        }
        Ok(())
    }

    /// Lists a blob in the repository, whether or not this host has its content.
    pub fn record_blob(&self, name: &str, digest: &Digest) -> io::Result<()> {
        let _turn = self.locked(Kind::Blob, name, [digest.to_string().into()])?;
        make_link(&link(&self.repository(name).join("_blobs"), digest)).map(drop)
    }

    /// Lists a manifest in the repository and points `tags` at it, whether or not this host has its
    /// content.
    pub fn record_manifest(
        &self,
        name: &str,
        descriptor: &Descriptor,
        subject: Option<&Digest>,
        tags: &[String],
        pushed: SystemTime,
    ) -> io::Result<()> {
        let _turn = self.locked(Kind::Manifest, name, [descriptor.digest.to_string().into()])?;
        let _tags = self.locked(Kind::Tag, name, tags.iter().map(|tag| tag.as_str().into()))?;
        let repository = self.repository(name);
        let write = |path: &Path, descriptor: &Descriptor| {
            write_atomic(path, &json(descriptor))?;
            File::options().write(true).open(path)?.set_modified(pushed)
        };
        write(&link(&repository.join("_manifests"), &descriptor.digest), descriptor)?;
        if let Some(subject) = subject {
            write(&referrer(&repository, subject, &descriptor.digest), descriptor)?;
        }
        let short = Descriptor::new(descriptor.media_type.clone(), descriptor.digest, descriptor.size);
        tags.iter().try_for_each(|tag| write(&repository.join("_tags").join(tag), &short))
    }
}

/// Reads a descriptor and its file's time. Returns `None` if the file was just deleted.
fn dated(path: &Path) -> io::Result<Option<(Descriptor, SystemTime)>> {
    let descriptor = read_descriptor(path)?;
    Ok(descriptor.zip(absent(path.metadata().and_then(|metadata| metadata.modified()))?))
}
