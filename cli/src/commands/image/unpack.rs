//! `shoal image unpack`: converts an image to a bundle for any OCI runtime.

use super::registry_args::ProgressArgs;
use crate::commands::Global;
use crate::error::Error;
use crate::progress::Reporter;
use container::ContainerConfig;
use container::conversion::{self, Namespace, Resolved};
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Maximum number of bytes read from /etc/passwd or /etc/group.
const ACCOUNTS_BYTES_MAX: u64 = 4 << 20;

/// Unpack an image into an OCI bundle (DIR/rootfs and DIR/config.json)
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Unpack only the root file system, directly into DIR
    #[arg(long)]
    rootfs_only: bool,
    #[command(flatten)]
    progress: ProgressArgs,
    /// Image name or ID
    #[arg(value_name = "IMAGE")]
    image: String,
    /// Destination directory (created if it does not exist)
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let store = super::open_store(global)?;
    let image = store.find(&args.image)?;
    let reporter = Reporter::new(args.progress.progress, args.progress.quiet, "Unpacked");
    if args.rootfs_only {
        store.unpack(&image, &args.dir, &reporter)?;
        return Ok(());
    }
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&args.dir).map_err(Error::io("create", &args.dir))?;
    let root = args.dir.join("rootfs");
    store.unpack(&image, &root, &reporter)?;
    let config = store.config(&image)?.config;
    let read = |name: &str| accounts(&root, name);
    let account = engine::container::account::resolve(&config.user, &[], &read("etc/passwd")?, &read("etc/group")?)?;
    let entrypoint = config.entrypoint.clone().unwrap_or_default();
    let cmd = config.cmd.clone().unwrap_or_default();
    let shell = || vec!["sh".to_owned()];
    let argv = if entrypoint.is_empty() && cmd.is_empty() { shell() } else { [entrypoint, cmd].concat() };
    let resolved = Resolved {
        rootfs: "rootfs".to_owned(),
        args: argv,
        env: conversion::environment(&config.env, &[], "shoal", false),
        cwd: if config.working_dir.is_empty() { "/".to_owned() } else { config.working_dir.clone() },
        user: account.user,
        hostname: "shoal".to_owned(),
        network: Namespace::Private,
        pid: Namespace::Private,
        ipc: Namespace::Private,
        uts: Namespace::Private,
        ..Resolved::default()
    };
    let spec = conversion::spec(&ContainerConfig::default(), &resolved)?;
    let path = args.dir.join("config.json");
    std::fs::write(&path, serde_json::to_vec_pretty(&spec)?).map_err(Error::io("write", &path))?;
    Ok(())
}

/// Reads `etc/passwd` or `etc/group` from the image unpacked at `root`. Symlinks are resolved
/// inside `root`, so they cannot reach host files.
fn accounts(root: &Path, name: &str) -> Result<String, Error> {
    let failed = |error: std::io::Error| Error::from(error).context(format!("failed to read the image's /{name}"));
    let Some(file) = image::layer::open_in(root, name).map_err(failed)? else { return Ok(String::new()) };
    let mut bytes = Vec::new();
    File::from(file).take(ACCOUNTS_BYTES_MAX).read_to_end(&mut bytes).map_err(failed)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
