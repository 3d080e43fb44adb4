//! The engine's use of the image store: looking up images and mounting container root file systems.

use super::labels::root_mount;
use super::{Container, Engine, mount_points};
use crate::container::image::{check_confined_lists, check_lists, defaults, has_processor, likeness};
use crate::container::record::{ImageDefaults, Record};
use crate::error::EngineError;
use crate::host::images::Images;
use crate::host::shift;
use crate::host::userns::Holder;
use container::{ContainerConfig, UserNamespace};
use image::layer::diff::View;
use image::progress::Silent;
use image::store::rootfs::{self, RootfsRequest};
use image::{ImageRecord, Store, StoreError};
use oci::spec::LinuxIdMapping;
use oci::{Digest, Platform};
use std::fs;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

/// Names of the marker files that track the recursive chown of a rootfs to the ids of a user
/// namespace. `SHIFTING` exists while the chown is in progress, and `SHIFTED` once it is complete.
const SHIFTING: &str = "shifting";
const SHIFTED: &str = "shifted";

/// The image data needed to create a container.
#[derive(Debug, Clone, Default)]
pub struct FoundImage {
    /// The digest of the image configuration.
    pub id: String,
    pub defaults: ImageDefaults,
}

/// An open image store and one of its images.
pub(super) type StoredImage = (Store, ImageRecord);

impl Engine {
    /// Opens the image store.
    pub fn images(&self) -> Result<Store, EngineError> {
        Store::open(&self.store_path()).map_err(|error| image_error("open the image store", error))
    }

    fn store_path(&self) -> PathBuf {
        self.roots().data.join("images")
    }

    /// Returns true if the image named in `config` is stored locally for the requested platform.
    pub fn has_image(&self, config: &ContainerConfig) -> Result<bool, EngineError> {
        match self.image_of(config) {
            Ok(_) => Ok(true),
            Err(EngineError::Image { missing: true, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns the most similar local image name for a "did you mean" hint.
    pub fn similar_image(&self, name: &str) -> Option<String> {
        let images = self.images().ok()?.images().ok()?;
        let known = images.iter().flat_map(|image| &image.names).map(oci::Reference::familiar);
        known.filter_map(|known| Some((likeness(name, &known)?, known))).min().map(|(_, known)| known)
    }

    /// Finds the image of a container in the store.
    pub fn image_of(&self, config: &ContainerConfig) -> Result<FoundImage, EngineError> {
        self.stored_image_of(config).map(|(found, _)| found)
    }

    /// Like [`Self::image_of`], and also returns the store's entry, which `--rootfs` does not have.
    pub(super) fn stored_image_of(
        &self,
        config: &ContainerConfig,
    ) -> Result<(FoundImage, Option<StoredImage>), EngineError> {
        if config.rootfs {
            let root = root_mount(&config.image);
            let path = Path::new(&root.source);
            if !path.is_absolute() || !path.is_dir() {
                return Err(EngineError::Invalid(format!(
                    "--rootfs: {} is not an absolute path to a directory",
                    config.image
                )));
            }
            return Ok((FoundImage::default(), None));
        }
        let store = self.images()?;
        let failed = |error| image_error(&format!("find the image {}", config.image), error);
        let record = find(&store, &config.image, &config.platform).map_err(failed)?;
        let is_confined = container::overlay::confined_to(config).is_some();
        if is_confined {
            store.check_config_size(&record).map_err(failed)?;
        }
        let image = store.config(&record).map_err(failed)?;
        if is_confined {
            check_confined_lists(&config.image, &image.config)?;
        }
        if config.platform.is_empty() {
            has_processor(&config.image, image.named_platform().as_ref(), &Platform::host())?;
        }
        check_lists(&config.image, &image.config)?;
        Ok((FoundImage { id: record.id.to_string(), defaults: defaults(image.config) }, Some((store, record))))
    }

    /// Returns the diff ids of an image's layers, bottom first, or `None` if it is not stored
    /// locally.
    pub(super) fn ancestry(&self, name: &str) -> Result<Option<Vec<Digest>>, EngineError> {
        let store = self.images()?;
        let Ok(record) = find(&store, name, "") else { return Ok(None) };
        let failed = |error| image_error(&format!("read the image {name}"), error);
        Ok(Some(store.config(&record).map_err(failed)?.rootfs.diff_ids))
    }

    /// Mounts the container's root file system and returns its path.
    pub(super) fn rootfs(&self, container: &Container) -> Result<PathBuf, EngineError> {
        let record = &container.record;
        if record.config.rootfs {
            return Ok(PathBuf::from(root_mount(&record.image).source));
        }
        Ok(self.mounted(container)?.path)
    }

    /// Mounts the container's rootfs, with owners mapped for its user namespace if it has one.
    pub(super) fn mounted(&self, container: &Container) -> Result<rootfs::Rootfs, EngineError> {
        let record = &container.record;
        let step = || format!("create the root file system of {}", record.image);
        let failed = |error| image_error(&step(), error);
        let store = match container::overlay::confined_to(&record.config) {
            Some(project) => {
                Images::open(self.roots()).and_then(|images| images.store_for(&project)).map_err(failed)?
            }
            None => self.images()?,
        };
        let image = image_of_record(&store, record).map_err(failed)?;
        let label = self.labels(container)?.files;
        let (uids, gids) = self.id_mappings(container)?;
        // Without the shared mount points, the runtime creates its own in the writable layer.
        let bottom = mount_points::shared(&self.roots().data).ok();
        let request = RootfsRequest { label, bottom, ..self.rootfs_request(record) };
        let plain = || rootfs::prepare(&store, &image, &request, None, &Silent).map_err(failed);
        if uids.is_empty() {
            return plain();
        }
        let begun = request.dir.join(SHIFTING);
        let done = request.dir.join(SHIFTED);
        let io = |error| EngineError::io(step())(error);
        if done.try_exists().map_err(io)? {
            return plain();
        }
        if begun.try_exists().map_err(io)? {
            // An earlier attempt to chown the whole rootfs for the user namespace was interrupted.
            // The container has never run, so its writable layer holds no user data. Discard the
            // layer and start over.
            rootfs::release(store.path(), &request).map_err(failed)?;
            for name in ["upper", "work", SHIFTING] {
                image::store::remove_tree(&request.dir.join(name)).map_err(io)?;
            }
        }
        if kernel::user::rootless().is_none() {
            let userns = self.user_namespace(container)?;
            let zero =
                |map: &[LinuxIdMapping]| map.iter().find(|one| one.container_id == 0).map_or(0, |one| one.host_id);
            let mapping = rootfs::Mapping { userns: userns.as_fd(), user: zero(&uids), group: zero(&gids) };
            let error = match rootfs::prepare(&store, &image, &request, Some(mapping), &Silent) {
                Ok(made) => return Ok(made),
                Err(error) => error,
            };
            // Without id-mapped mounts, a group would write this host's ids into its volumes.
            if record.config.annotations.contains_key(super::ID_GROUP_ANNOTATION) {
                return Err(failed(error));
            }
            // An interrupted chown discards the writable layer, so it may begin only on an empty
            // one. Files in the layer also show that an id-mapped mount has worked before.
            let written = kernel::file::absent(fs::read_dir(request.dir.join("upper"))).map_err(io)?;
            if written.is_some_and(|mut entries| entries.next().is_some()) {
                return Err(failed(error));
            }
        }
        // An id-mapped mount is not possible here. Instead, chown every file of the rootfs to the
        // ids of the container's user namespace. This is needed only once per container.
        let made = plain()?;
        fs::write(&begun, "").map_err(io)?;
        let root = fs::File::open(&made.path).map_err(io)?;
        shift::owners(root.as_fd(), &View { uids, gids, ..View::default() }).map_err(io)?;
        shift::save_times(&made.upper, &begun).map_err(io)?;
        fs::rename(&begun, &done).map_err(io)?;
        Ok(made)
    }

    /// Creates a user namespace with the container's id mappings, for id-mapped mounts.
    pub(super) fn user_namespace(&self, container: &Container) -> Result<fs::File, EngineError> {
        let (uids, gids) = self.id_mappings(container)?;
        Holder::start(&self.monitor()?)
            .and_then(|holder| holder.map(&uids, &gids).and_then(|()| holder.user_namespace()))
            .map_err(EngineError::io(format!("create a user namespace for {}", container.name())))
    }

    /// Returns true if the rootfs was recursively chowned to the ids of a user namespace. In that
    /// case overlayfs has copied every file of the image into the writable layer.
    pub(super) fn is_shifted(&self, container: &Container) -> bool {
        container.data.join("rootfs").join(SHIFTED).exists()
    }

    /// Returns the mappings between the owners in the mounted rootfs and the container's ids.
    pub(super) fn owners_view(&self, container: &Container) -> View {
        let (uids, gids) = if matches!(container.record.config.userns.value(), Some(UserNamespace::KeepId { .. })) {
            // This fails only for root, who can neither start nor mount such a container.
            self.id_mappings(container).unwrap_or_default()
        } else {
            let all = vec![LinuxIdMapping { container_id: 0, host_id: self.first_id(container), size: u32::MAX }];
            (all.clone(), all)
        };
        View { uids, gids, ..View::default() }
    }

    /// Returns the view of the writable layer that undoes a recursive chown, if there was one.
    pub(super) fn changes_view(&self, container: &Container) -> Result<View, EngineError> {
        let Some(upper) = self.upper(container) else { return Ok(View::default()) };
        let path = upper.with_file_name(SHIFTED);
        let times =
            kernel::file::absent(fs::read(&path)).map_err(EngineError::io(format!("read {}", path.display())))?;
        let Some(times) = times else { return Ok(View::default()) };
        Ok(View { unchanged: shift::unchanged(&upper, &times), ..self.owners_view(container) })
    }

    /// Marks a new container's image as in use until the container is removed.
    pub(super) fn claim_image(&self, record: &Record, (store, image): StoredImage) -> Result<(), EngineError> {
        let failed = |error| image_error(&format!("hold the image {}", record.image), error);
        rootfs::claim(&store, &image, &self.rootfs_request(record)).map_err(failed)
    }

    fn rootfs_request(&self, record: &Record) -> RootfsRequest {
        let roots = self.roots();
        let id = record.id.as_str();
        RootfsRequest {
            id: id.to_owned(),
            dir: roots.container_data(id).join("rootfs"),
            mount: roots.container_run(id).join("rootfs"),
            layers: roots.run.join("layers"),
            label: None,
            ephemeral: record.is_ephemeral(),
            bottom: None,
        }
    }

    /// Unmounts the container's rootfs and keeps its writable layer.
    pub(super) fn rootfs_release(&self, container: &Container) -> Result<(), EngineError> {
        if container.record.config.rootfs || !container.data.join("rootfs").exists() {
            return Ok(());
        }
        rootfs::release(&self.store_path(), &self.rootfs_request(&container.record))
            .map_err(|error| image_error(&format!("unmount the root file system of {}", container.name()), error))
    }

    /// Removes the container's writable layer.
    pub(super) fn rootfs_remove(&self, container: &Container) -> Result<(), EngineError> {
        if container.record.config.rootfs {
            return Ok(());
        }
        rootfs::remove(&self.store_path(), &self.rootfs_request(&container.record))
            .map_err(|error| image_error(&format!("remove the root file system of {}", container.name()), error))
    }

    /// Returns the container's overlayfs upper directory, or `None` for `--rootfs`.
    pub fn upper(&self, container: &Container) -> Option<PathBuf> {
        (!container.record.config.rootfs).then(|| container.data.join("rootfs/upper"))
    }

    /// Returns the size of the container's writable layer in bytes.
    pub fn written_bytes(&self, container: &Container) -> u64 {
        self.upper(container).map_or(0, |upper| kernel::file::folder_bytes(&upper))
    }

    /// Returns the size of the writable layer and the total size including the image, in bytes.
    pub fn sizes(&self, container: &Container) -> (u64, u64) {
        let own = self.written_bytes(container);
        let image = self.images().ok().and_then(|store| store.find(&container.record.image_id).ok());
        (own, own + image.map_or(0, |image| image.packed_size()))
    }
}

/// Finds a stored image by name. If `platform` is not empty, fails unless the image is available
/// for that platform.
fn find(store: &Store, name: &str, platform: &str) -> Result<ImageRecord, StoreError> {
    let found = find_exact(store, name, platform);
    if !matches!(found, Err(StoreError::NoSuchImage { .. })) {
        return found;
    }
    // A pull stores a short name under its alias or search registry. It also reports bad settings.
    let settings = image::remote::Settings::of_host(image::remote::environment).unwrap_or_default();
    let candidates = settings.config.qualify(name).unwrap_or_default();
    // An unreadable image must not give way to the image of a later registry.
    let mut results = candidates.iter().map(|full| find_exact(store, &full.to_string(), platform));
    results.find(|result| matches!(result, Ok(_) | Err(StoreError::Io { .. }))).unwrap_or(found)
}

fn find_exact(store: &Store, name: &str, platform: &str) -> Result<ImageRecord, StoreError> {
    match platform.parse::<Platform>() {
        Ok(platform) if !name.starts_with("sha256:") => {
            let found = store.find_for(name, &platform)?;
            match store.platform(&found)? {
                Some(is) if platform.rank(&is).is_none() => Err(StoreError::OtherPlatform {
                    name: name.to_owned(),
                    wanted: platform.to_string(),
                    is: is.to_string(),
                }),
                _ => Ok(found),
            }
        }
        _ => store.find(name),
    }
}

/// Finds the image that a container was created from.
///
/// Looks the image up by name first, because a lookup by ID reads every manifest in the store.
/// Falls back to the ID if the name no longer refers to the same image.
pub(super) fn image_of_record(store: &Store, record: &Record) -> Result<ImageRecord, StoreError> {
    match find(store, &record.image, &record.config.platform) {
        Ok(image) if image.id.to_string() == record.image_id => Ok(image),
        _ => store.find(&record.image_id),
    }
}

pub(super) fn image_error(step: &str, error: StoreError) -> EngineError {
    use StoreError::{NoPlatform, NoSuchImage, OtherPlatform};
    // An image stored only for another platform counts as missing, since a pull may fetch the right
    // one.
    let missing = matches!(error, NoSuchImage { .. } | NoPlatform { .. } | OtherPlatform { .. });
    EngineError::Image { message: format!("{step}: {}", text::error::chain(&error)), missing }
}
