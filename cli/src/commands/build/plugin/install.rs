//! `shoal builder install` and `uninstall`, which manage the link that makes shoal a plugin.

use crate::commands::Global;
use crate::error::Error;
use builder::host::environment::docker_directory;
use std::fs;
use std::path::{Path, PathBuf};

/// The name under which docker looks for the plugin.
pub(super) const FILE_NAME: &str = "docker-buildx";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory of docker's plugins [default: ~/.docker/cli-plugins]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

pub(crate) fn install(_global: &Global, args: &Args) -> Result<(), Error> {
    let directory = args.directory()?;
    let program = engine::host::program::shoal()?;
    let link = directory.join(FILE_NAME);
    remove(&link)?;
    fs::create_dir_all(&directory)
        .and_then(|()| std::os::unix::fs::symlink(&program, &link))
        .map_err(|error| Error::from(error).context(format!("failed to create {}", link.display())))?;
    println!("{}", link.display());
    Ok(())
}

pub(crate) fn uninstall(_global: &Global, args: &Args) -> Result<(), Error> {
    remove(&args.directory()?.join(FILE_NAME))
}

/// Returns true if `path` is a link to this program or to another installation of shoal.
pub(super) fn is_shoal(path: &Path) -> bool {
    let target = fs::canonicalize(path).or_else(|_| fs::read_link(path));
    let is_own = |target: &PathBuf| engine::host::program::shoal().is_ok_and(|own| own == *target);
    target.is_ok_and(|target| {
        target.ends_with("shoal") || target.ends_with(engine::host::program::FULL) || is_own(&target)
    })
}

impl Args {
    fn directory(&self) -> Result<PathBuf, Error> {
        let directory = self.dir.clone().or_else(|| Some(docker_directory()?.join("cli-plugins")));
        directory.ok_or_else(|| Error::new("neither HOME nor DOCKER_CONFIG is set").hint("name a directory with --dir"))
    }
}

/// Removes shoal's link if it exists. Any other file is an error.
fn remove(link: &Path) -> Result<(), Error> {
    if fs::symlink_metadata(link).is_err() {
        return Ok(());
    }
    if !link.is_symlink() || !is_shoal(link) {
        return Err(Error::new(format!("{} is not a link to shoal", link.display()))
            .hint("move docker's plugin to /usr/local/lib/docker/cli-plugins; shoal runs it for other engines"));
    }
    fs::remove_file(link).map_err(|error| Error::from(error).context(format!("failed to remove {}", link.display())))
}
