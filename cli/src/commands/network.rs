//! The docker-compatible `network` commands.

pub(super) mod check;
pub(super) mod connect;
pub(super) mod create;
pub(crate) mod inspect;
pub(super) mod ls;
pub(super) mod prune;

use crate::commands::Global;
use crate::commands::connection::direct_client;
use crate::commands::container::open;
use crate::error::Error;
use crate::output::each;
use clap::Args;
use client::{Client, ClientError, request};
use docker::document::network::Entry;
use engine::filter::FilterError;
use engine::host::objects::prune_filter;
use engine::{Engine, EngineError};

/// Remove networks
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Do not fail on networks that do not exist
    #[arg(short, long)]
    force: bool,
    /// Network names or IDs
    #[arg(required = true, value_name = "NETWORK")]
    networks: Vec<String>,
}

/// Restore the bridges, firewall rules and published ports of running containers
#[derive(Debug, Args)]
pub(crate) struct Reload {
    /// Only update the exceptions for containers in ufw, firewalld or iptables
    #[arg(long)]
    host_firewall: bool,
}

pub(crate) fn rm(global: &Global, rm: &Rm) -> Result<(), Error> {
    let remove_overlay = |client: &Client, name: &str, given: &str| match client
        .call(&request::NetworkRemove { name: name.to_owned() })
    {
        Ok(removed) => {
            warn(&removed.warnings);
            Ok(Some(given.to_owned()))
        }
        Err(error) if rm.force && error.status() == Some(404) => Ok(None),
        Err(error) => Err(overlay_error("remove", given, error)),
    };
    if let Some(client) = direct_client() {
        return each(&rm.networks, |name| remove_overlay(&client, name, name));
    }
    let engine = &open(global)?;
    each(&rm.networks, |name| {
        if let Some(overlay) = Entry::find(engine, name).ok().filter(Entry::is_overlay) {
            return remove_overlay(&Client::local(&engine.roots().run), &overlay.name, name);
        }
        match engine.remove_network(name) {
            Ok(_) => Ok(Some(name.to_owned())),
            Err(network::Error::NotFound { .. }) if rm.force => Ok(None),
            Err(error) => Err(error.into()),
        }
    })
}

/// Converts the error of a request for an overlay network. Like docker's, it has the exit code 1.
fn overlay_error(verb: &str, name: &str, error: ClientError) -> Error {
    match error {
        ClientError::Connect { .. } => Error::from(error)
            .context(format!("failed to {verb} overlay network {name}: it needs this host's mesh node")),
        _ => Error::from(error).code(1),
    }
}

pub(crate) fn reload(engine: &Engine, args: &Reload) -> Result<(), Error> {
    if !args.host_firewall {
        warn(&engine.network_reload()?);
    }
    // A firewall that is just reloading refuses changes.
    let again = |_| {
        std::thread::sleep(std::time::Duration::from_secs(2));
        engine.networks().keep_exceptions()
    };
    Ok(engine.networks().keep_exceptions().or_else(again).or_else(again).map_err(engine::EngineError::from)?)
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        eprintln!("shoal: warning: {warning}");
    }
}

/// Splits `KEY=VALUE`; a bare key has an empty value.
pub(super) fn pair(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').unwrap_or((text, ""));
    if key.is_empty() { Err("KEY=VALUE is expected".to_owned()) } else { Ok((key.to_owned(), value.to_owned())) }
}

/// Converts an invalid `--filter` option to a usage error.
pub(super) fn invalid_filter(error: FilterError) -> Error {
    Error::from(error).code(2)
}

/// Removes this host's unused networks for `system prune`. An unreadable container keeps all
/// networks, but must not stop that command from freeing disk space.
pub(crate) fn prune_networks(engine: &Engine, filters: &[String]) -> Result<(), Error> {
    match engine.prune_networks(&prune_filter(filters).map_err(invalid_filter)?) {
        Err(error @ EngineError::UnreadableContainer { .. }) => warn(&[format!("all networks are kept: {error}")]),
        removed => prune::print(&removed?),
    }
    Ok(())
}
