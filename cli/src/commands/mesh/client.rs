//! The command line's client for the node's API. It wraps [`docker::mesh::client`], and adds hints and
//! exit codes to its errors.

pub(crate) use docker::mesh::client::encode;

use crate::commands::Global;
use crate::error::Error;
use clap::Args;
use docker::mesh::client::{self, ClientError};
use kernel::process::ProcessId;
use serde::de::DeserializeOwned;
use std::io::{BufReader, ErrorKind};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

/// Time to wait for the node to come back after it closes an event stream.
const BACK_WITHIN: Duration = Duration::from_secs(30);

/// The `--host` flag, which selects the node to connect to.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct HostFlag {
    /// Node to connect to: unix://SOCKET, ssh://HOST or https://NODE [default: this host's node]
    #[arg(long, env = "SHOAL_HOST", hide_env_values = true, value_name = "URL")]
    pub(crate) host: Option<String>,
}

impl HostFlag {
    /// Returns `true` if the default local node is selected.
    pub(crate) fn is_here(&self) -> bool {
        self.socket_url().is_none()
    }

    /// Returns the flag's value unless it names a remote host. Such a value has had its effect
    /// before the command started.
    fn socket_url(&self) -> Option<&str> {
        self.host.as_deref().filter(|url| !crate::remote::endpoint::is_remote(url))
    }
}

/// A client for one node's API.
#[derive(Debug)]
pub(crate) struct Client(pub(crate) client::Client);

/// An HTTP response.
#[derive(Debug)]
pub(crate) struct Answer(client::Answer);

/// Returns the state directories selected by `--root`.
pub(crate) fn roots(global: &Global) -> Result<engine::Roots, Error> {
    Ok(engine::Roots::from_option(global.root.as_deref())?)
}

impl Client {
    /// Creates a client for the socket given by `--host`, or for the default socket in the run
    /// directory.
    pub(crate) fn new(global: &Global, at: &HostFlag) -> Result<Self, Error> {
        match at.socket_url() {
            Some(host) => match host.strip_prefix("unix://") {
                Some(path) => Ok(Self(client::Client::new(path.into()))),
                None => Err(Error::new(format!("{host:?} is not unix:///PATH")).code(2)),
            },
            None => Ok(Self(client::Client::local(&roots(global)?))),
        }
    }

    /// Sends a request and reads the whole response.
    pub(crate) fn send(&self, method: &str, path: &str, body: &[u8]) -> Result<Answer, Error> {
        self.0.send(method, path, body).map(Answer).map_err(explained)
    }

    /// Sends a GET request and parses the JSON response.
    pub(crate) fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.send("GET", path, &[])?.json()
    }

    /// Calls `each` for every server-sent event until it returns `false`. If the node restarts,
    /// reconnects and resumes after the last event received.
    pub(crate) fn follow(&self, path: &str, each: impl FnMut(&str, &str) -> Result<bool, Error>) -> Result<(), Error> {
        self.follow_since(path, "", each)
    }

    /// Like [`Client::follow`], but asks the node for the events that come after the event with the
    /// ID `last_id`.
    pub(crate) fn follow_since(
        &self,
        path: &str,
        last_id: &str,
        mut each: impl FnMut(&str, &str) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let mut last_id = last_id.to_owned();
        loop {
            let mut events = self.0.events(path, &last_id).map_err(explained)?;
            for event in &mut events {
                if !each(&event.kind, &event.data)? {
                    return Ok(());
                }
            }
            last_id = events.last_id;
            eprintln!("the node closed the connection; reconnecting");
            self.wait_until_back()?;
        }
    }

    fn wait_until_back(&self) -> Result<(), Error> {
        let deadline = Instant::now() + BACK_WITHIN;
        while self.0.connect().is_err() {
            if Instant::now() > deadline {
                return Err(
                    Error::new("the node closed the connection and did not come back").hint("shoal mesh status")
                );
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    /// Upgrades a request to `protocol` and returns the read and write halves of the connection.
    pub(crate) fn stream(&self, path: &str, protocol: &str) -> Result<(BufReader<UnixStream>, UnixStream), Error> {
        self.0.stream(path, protocol).map_err(explained)
    }

    /// Returns the process that listens on the socket.
    pub(crate) fn process(&self) -> Result<Option<ProcessId>, Error> {
        let stream = self.0.connect().map_err(explained)?;
        let peer = nix::sys::socket::getsockopt(&stream, nix::sys::socket::sockopt::PeerCredentials)?;
        Ok(ProcessId::of(peer.pid()))
    }
}

impl Answer {
    /// Returns the HTTP status code.
    pub(crate) fn status(&self) -> u16 {
        self.0.status
    }

    /// Checks the status and returns the body.
    pub(crate) fn ok(self) -> Result<client::Answer, Error> {
        self.0.ok().map_err(explained)
    }

    /// Checks the status and parses the body as JSON.
    pub(crate) fn json<T: DeserializeOwned>(self) -> Result<T, Error> {
        self.0.json().map_err(explained)
    }
}

/// Adds a hint to the error of a request, where one helps. HTTP 409 maps to exit code 5.
pub(crate) fn explained(error: ClientError) -> Error {
    let hint = match &error {
        ClientError::Connect { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
            "the socket belongs to another user: run this as that user, or use the node's TLS API"
        }
        ClientError::Connect { .. } => "start one with `shoal mesh up --detach`",
        ClientError::NotUpgraded => "the node runs an older version: upgrade it",
        ClientError::Refused { status: 409, .. } => return Error::from(error).code(5),
        ClientError::Refused { .. } | ClientError::Io(_) | ClientError::NotHttp | ClientError::Json(_) => {
            return error.into();
        }
    };
    Error::from(error).hint(hint)
}
