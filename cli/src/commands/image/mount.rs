//! `shoal image mount` and `unmount`: access an image's root file system without a container.

use crate::commands::Global;
use crate::error::Error;
use image::progress::Silent;
use image::rootfs::{self, RootfsRequest};
use std::path::{Path, PathBuf};

/// Mount an image's root file system; changes are discarded on unmount
#[derive(Debug, clap::Args)]
pub(crate) struct MountArgs {
    /// Image name or ID
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Mount point (created if it does not exist)
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn mount(global: &Global, args: &MountArgs) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let image = store.find(&args.image)?;
    let rootfs = rootfs::prepare(&store, &image, &request(global, &args.dir)?, None, &Silent)?;
    println!("{}", rootfs.path.display());
    Ok(())
}

/// Unmount an image that was mounted with `shoal image mount`
#[derive(Debug, clap::Args)]
pub(crate) struct UnmountArgs {
    /// Mount point of the image
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn unmount(global: &Global, args: &UnmountArgs) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let request = request(global, &args.dir)?;
    if !request.dir.exists() {
        return Err(Error::new(format!("{} is not mounted by shoal", args.dir.display())).code(5));
    }
    rootfs::remove(store.path(), &request)?;
    image::store::remove_tree(&request.dir).map_err(Error::io("remove", &request.dir))?;
    Ok(())
}

/// Builds the parameters for mounting an image's root file system at `dir`. The mount's ID is a
/// hash of the absolute path, so `unmount` can compute the same ID from the path alone.
fn request(global: &Global, dir: &Path) -> Result<RootfsRequest, Error> {
    let roots = engine::Roots::from_option(global.root.as_deref())?;
    let mount = std::path::absolute(dir)?;
    let id = format!("mount-{}", oci::Digest::sha256(mount.as_os_str().as_encoded_bytes()).short());
    Ok(RootfsRequest {
        dir: roots.data.join("mounts").join(&id),
        id,
        mount,
        layers: roots.run.join("layers"),
        label: None,
        ephemeral: false,
        bottom: None,
    })
}
