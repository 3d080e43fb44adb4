//! The commands of `shoal backup` that act on volumes.
//!
//! A host in a mesh passes them to its node, which has the key of the mesh. They act on this host
//! alone with `--local`, and for the volumes and targets of containers with a policy of their own.

pub(crate) mod args;
pub(crate) mod host;
mod mesh;
pub(crate) mod output;

use crate::commands::Global;
use crate::commands::container::open;
use crate::error::Error;
use args::{Access, Backup, Forget, RecoveryKey, Restore, Snapshots, Verify};
use backup::host::Host;
use client::Client;
use service::BackupTarget;
use std::process::ExitCode;

/// Returns the client of the node that handles a command on these `volumes` and `targets`, or
/// `None` if this host does.
fn node(global: &Global, access: &Access, volumes: &[&str], targets: &[BackupTarget]) -> Result<Option<Client>, Error> {
    if let Some(client) = crate::commands::connection::direct_client() {
        if access.local {
            return Err(Error::new("--local acts on a node's host, which needs an operator")
                .hint("leave it out, or add --context default to act on this machine")
                .code(2));
        }
        return Ok(Some(client));
    }
    let host = Host::new(&open(global)?);
    let is_own = match targets {
        [] => volumes.iter().any(|volume| host.has_policy_for(volume)),
        _ => targets.iter().all(|target| host.targets().contains(target)),
    };
    args::node(global, access.local || is_own)
}

pub(crate) fn backup(global: &Global, args: &Backup) -> Result<ExitCode, Error> {
    let here: Vec<&str> = args.volumes.iter().filter(|it| it.node.is_none()).map(|it| it.volume.as_str()).collect();
    let targets = if here.len() == args.volumes.len() { &args.to[..] } else { &[] };
    match node(global, &args.access, &here, targets)? {
        Some(client) => mesh::backup(&client, args),
        None => host::backup(global, args),
    }
}

pub(crate) fn snapshots(global: &Global, args: &Snapshots) -> Result<ExitCode, Error> {
    match node(global, &args.source.access, args.volume.as_deref().as_slice(), &args.source.from)? {
        Some(client) => mesh::snapshots(&client, args),
        None => host::snapshots(global, args),
    }
}

pub(crate) fn forget(global: &Global, args: &Forget) -> Result<ExitCode, Error> {
    match node(global, &args.source.access, &[], &args.source.from)? {
        Some(client) => mesh::forget(&client, args),
        None => {
            let of_services = args::node(global, false).and_then(|client| match client {
                Some(client) => mesh::statuses(&client),
                None => Ok(Vec::new()),
            });
            host::forget(global, args, of_services.ok().as_deref())
        }
    }
}

pub(crate) fn restore(global: &Global, args: &Restore) -> Result<ExitCode, Error> {
    match node(global, &args.source.access, &[&args.volume], &args.source.from)? {
        Some(client) => mesh::restore(&client, args),
        None => host::restore(global, args),
    }
}

pub(crate) fn verify(global: &Global, args: &Verify) -> Result<ExitCode, Error> {
    match node(global, &args.source.access, &[], &args.source.from)? {
        Some(client) => mesh::verify(&client, args),
        None => host::verify(global, &args.source),
    }
}

pub(crate) fn recovery_key(global: &Global, args: &RecoveryKey) -> Result<ExitCode, Error> {
    match args::node(global, args.local || args.import.is_some())? {
        Some(client) => mesh::recovery_key(&client),
        None => host::recovery_key(global, args),
    }
}
