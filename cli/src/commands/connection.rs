//! The choice of a node to connect to, and event streams that outlast its restart.

use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use client::remote::Target;
use client::{Client, Request};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// Name of the file that exists only while the node is a mesh member.
pub(crate) const MEMBERSHIP: &str = "cluster.json";
/// Time to wait for the node to come back after it closes an event stream.
const BACK_WITHIN: Duration = Duration::from_secs(30);

/// The node that this process calls over TLS instead of the node of this host.
static DIRECT: OnceLock<Target> = OnceLock::new();

/// Makes all clients of this process call the API of `target`.
pub(crate) fn call_directly(target: Target) {
    DIRECT.get_or_init(|| target);
}

/// Returns the target of [`call_directly`].
pub(crate) fn direct_target() -> Option<&'static Target> {
    DIRECT.get()
}

/// Returns a client for the target of [`call_directly`].
pub(crate) fn direct_client() -> Option<Client> {
    direct_target().cloned().map(Client::remote)
}

/// The `--host` flag, which selects the node to connect to.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct HostFlag {
    /// Node to connect to: unix://SOCKET, ssh://HOST or https://NODE [default: this host's node]
    #[arg(long, env = "SHOAL_HOST", hide_env_values = true, value_name = "URL", display_order = 980)]
    pub(crate) host: Option<String>,
}

impl HostFlag {
    /// Returns a client for the selected socket, by default the one in the run directory.
    pub(crate) fn client(&self, global: &Global) -> Result<Client, Error> {
        let Some(host) = self.socket_url() else { return local_client(global) };
        let path =
            host.strip_prefix("unix://").ok_or_else(|| Error::new(format!("{host:?} is not unix:///PATH")).code(2))?;
        Ok(Client::new(path.into()))
    }

    /// Returns `true` if the default local node is selected.
    pub(crate) fn is_here(&self) -> bool {
        self.socket_url().is_none() && direct_target().is_none()
    }

    /// Returns the flag's value unless it names a remote host. Such a value has had its effect
    /// before the command started.
    fn socket_url(&self) -> Option<&str> {
        self.host.as_deref().filter(|url| !crate::remote::endpoint::is_remote(url))
    }
}

/// Returns the state directories selected by `--root`.
pub(crate) fn roots(global: &Global) -> Result<engine::Roots, Error> {
    Ok(engine::Roots::from_option(global.root.as_deref())?)
}

/// Returns true if this host is a member of a mesh, whether or not its node runs.
pub(crate) fn has_joined(roots: &engine::Roots) -> bool {
    roots.data.join("mesh").join(MEMBERSHIP).exists()
}

/// Returns a client for this host's node, or for the target of [`call_directly`].
pub(crate) fn local_client(global: &Global) -> Result<Client, Error> {
    match direct_target() {
        Some(target) => Ok(Client::remote(target.clone())),
        None => Ok(Client::local(&roots(global)?.run)),
    }
}

/// Calls `each` with the kind and data of every event after `last_id`, until stdout is closed. If
/// the node restarts, reconnects and resumes after the last event received.
pub(crate) fn follow(
    client: &Client,
    request: &impl Request,
    last_id: &str,
    mut each: impl FnMut(&str, &str) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut last_id = last_id.to_owned();
    loop {
        let mut events = client.events(request, &last_id)?;
        for event in &mut events {
            each(&event.kind, &event.data)?;
            if crate::output::closed() {
                return Ok(());
            }
        }
        last_id = events.last_id;
        wait_until_back(client)?;
    }
}

/// Reports a lost connection, and waits until the node accepts a new one.
pub(crate) fn wait_until_back(client: &Client) -> Result<(), Error> {
    eprintln!("the node closed the connection; reconnecting");
    let deadline = Instant::now() + BACK_WITHIN;
    while client.connect().is_err() {
        if Instant::now() > deadline {
            return Err(Error::new("the node closed the connection and did not come back").hint("shoal mesh status"));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}
