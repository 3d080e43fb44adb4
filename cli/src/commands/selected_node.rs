//! Reaches the node of a command that runs on the client: locally, over TLS or over ssh.

use super::Global;
use super::connection::HostFlag;
use crate::error::Error;
use crate::remote::endpoint::Endpoint;
use crate::remote::shell::Shell;
use client::Client;

/// The node of a command that runs on the client, also if that node is on another host.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) client: Client,
    /// The name or address of its host, as this machine knows it.
    pub(crate) host: String,
    /// The log-in on which `client` depends.
    _shell: Option<Shell>,
}

impl Node {
    /// Connects to the selected host or context, or else to the node that `flag` names.
    pub(crate) fn open(global: &Global, flag: &HostFlag) -> Result<Self, Error> {
        let Some(selection) = global.selection.as_ref().filter(|selection| !selection.is_local()) else {
            return Ok(Self { client: flag.client(global)?, host: kernel::machine::hostname(), _shell: None });
        };
        let selection = selection.any_member()?;
        selection.report_failover()?;
        match selection.endpoint()? {
            (_, Endpoint::Https(target)) => {
                super::accounts::robot::warn_of_expiry(&target);
                Ok(Self { host: target.host.clone(), client: Client::remote(target), _shell: None })
            }
            (url, Endpoint::Ssh(ssh)) => {
                let shell = Shell::open(ssh).map_err(|error| error.context(format!("failed to connect to {url}")))?;
                Ok(Self { host: shell.address()?, client: shell.client(), _shell: Some(shell) })
            }
        }
    }
}
