//! The blocking client for a node's unix socket or TLS listener. Each request connects anew.

use crate::endpoint::Request;
use crate::payload::Payload;
use crate::remote::{self, Target};
use crate::view::{Done, FileChange, FileCreate, FileView, ServiceView};
use crate::{request, socket};
use hyper::{Response, StatusCode};
use kernel::process::ProcessId;
use nix::sys::socket::{getsockopt, sockopt};
use serde::de::DeserializeOwned;
use serve::blocking::Body;
use service::{FileKind, ServiceRow, ServiceSpec};
use std::io::{BufRead as _, BufReader, Chain, Cursor, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

/// Maximum length of a line of an event.
const LINE_BYTES_MAX: u64 = 1 << 20;
/// Socket read and write timeout. Most requests take milliseconds, but an eviction takes seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The timeout of a request in which a node hands its volumes, backups and blobs over.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(6 * 3_600);

/// Maximum number of attempts for a change that conflicts with concurrent changes.
const CHANGES_MAX: u32 = 5;
const CHANGE_AGAIN: Duration = Duration::from_millis(100);

/// A failed request to the node.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The socket does not exist, refuses connections or belongs to another user.
    #[error("no node answers on {}: {source}", socket.display())]
    Connect { socket: PathBuf, source: std::io::Error },
    /// The node answered with an error status. `detail` is its message.
    #[error("{detail}")]
    Refused { status: u16, detail: String },
    /// The connection failed or timed out during the request.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The node took the connection, but sent no response in time. `process` is that of a local
    /// node.
    #[error(
        "the node has not answered for {timeout:.0?}{}",
        if *is_change { "; the change may still take effect" } else { "" }
    )]
    Unanswered { timeout: Duration, is_change: bool, process: Option<ProcessId> },
    /// The body is not the expected JSON document.
    #[error("failed to parse the node's response: {0}")]
    Json(#[source] serde_json::Error),
    /// The node answered a request for a stream with an ordinary response.
    #[error("the node did not upgrade the connection to a stream")]
    NotUpgraded,
    /// The connection ended or timed out between two reports of progress, or during a handover.
    #[error("the node stopped answering before it had finished")]
    Unfinished,
}

impl ClientError {
    /// Returns the status code if the node refused the request.
    pub fn status(&self) -> Option<u16> {
        if let Self::Refused { status, .. } = self { Some(*status) } else { None }
    }

    /// Returns the way to continue a local node that has not answered because it is suspended.
    pub fn resume_hint(&self) -> Option<String> {
        let Self::Unanswered { process: Some(process), .. } = self else { return None };
        process.is_stopped().then(|| format!("its process is suspended; continue it: kill -CONT {}", process.pid))
    }

    /// Reads a problem document. Its own status applies if the response has none.
    fn refused(status: Option<u16>, document: &[u8]) -> Self {
        let problem: serde_json::Value = serde_json::from_slice(document).unwrap_or_default();
        let status = status.or_else(|| problem["status"].as_u64()?.try_into().ok()).unwrap_or(500);
        Self::Refused { status, detail: problem["detail"].as_str().unwrap_or("the node gave no reason").to_owned() }
    }
}

/// The read half of an upgraded connection.
pub type UpgradeReader = BufReader<Chain<Cursor<Vec<u8>>, UnixStream>>;

/// A client for one node's API. It blocks, and must not be called from an async task.
#[derive(Debug, Clone)]
pub struct Client {
    address: Address,
    timeout: Duration,
}

#[derive(Debug, Clone)]
enum Address {
    Socket(PathBuf),
    /// With a user's name, the target's token is that user's password.
    Tls(Target, Option<String>),
    /// A program and its arguments. Its stdin and stdout lead to the socket of a node.
    Program(String, Vec<String>),
}

/// A stream of server-sent events. It ends when the connection closes.
#[derive(Debug)]
pub struct Events {
    lines: Body,
    /// The id of the last event received, from which a new stream can resume.
    pub last_id: String,
}

/// A server-sent event.
#[derive(Debug)]
pub struct Event {
    /// The event's name, such as `row`.
    pub kind: String,
    /// The event's JSON text.
    pub data: String,
}

impl Client {
    /// Creates a client for the node that listens on `socket`.
    pub fn new(socket: PathBuf) -> Self {
        Self { address: Address::Socket(socket), timeout: TIMEOUT }
    }

    /// Creates a client for a node's TLS listener.
    pub fn remote(target: Target) -> Self {
        Self { address: Address::Tls(target, None), timeout: TIMEOUT }
    }

    /// Creates a client that sends a user's password instead of the target's token. Only the
    /// endpoints that begin a session or change the password accept it.
    pub fn with_password(target: Target, user: String, password: String) -> Self {
        Self { address: Address::Tls(Target { token: password, ..target }, Some(user)), timeout: TIMEOUT }
    }

    /// Creates a client that starts `program` for each request, and speaks on its stdin and stdout.
    pub fn through(program: String, arguments: Vec<String>) -> Self {
        Self { address: Address::Program(program, arguments), timeout: TIMEOUT }
    }

    /// Creates a client for the node whose run directory is `run`.
    pub fn local(run: &std::path::Path) -> Self {
        Self::new(run.join("node.sock"))
    }

    /// Sets the time after which a read or write on the socket fails.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sends a request and returns its response.
    pub fn call<R: Request>(&self, request: &R) -> Result<R::Response, ClientError> {
        self.call_as(request)
    }

    /// Like [`Self::call`], for a request that waits until a node has handed its duties over.
    pub fn call_with_handover<R: Request>(&self, request: &R) -> Result<R::Response, ClientError> {
        match self.clone().with_timeout(HANDOVER_TIMEOUT).call(request) {
            Err(ClientError::Io(_)) => Err(ClientError::Unfinished),
            answer => answer,
        }
    }

    /// Like [`Self::call`], but parses the response as `T`. A JSON value keeps the fields that only
    /// a newer node knows.
    pub fn call_as<T: Payload>(&self, request: &impl Request) -> Result<T, ClientError> {
        T::from_response(read::<T>(self.send(self.connect()?, request.to_http()?)?)?).map_err(ClientError::Json)
    }

    /// Opens a stream of server-sent events. Unless `last_id` is empty, the stream begins after the
    /// event with that id.
    pub fn events(&self, request: &impl Request, last_id: &str) -> Result<Events, ClientError> {
        let mut request = request.to_http()?;
        if !last_id.is_empty() {
            request.headers_mut().insert("last-event-id", last_id.parse().map_err(std::io::Error::other)?);
        }
        let mut lines = self.send(self.connect()?, request)?.into_body();
        lines.set_timeout(None);
        Ok(Events { lines, last_id: last_id.to_owned() })
    }

    /// Sends a request whose parameter `progress` is set, passes each of the node's reports to
    /// `on_progress`, and returns the response. The timeout applies to each report, and the node
    /// sends keep-alives while it works.
    pub fn call_with_progress<R: Request<Response: DeserializeOwned>>(
        &self,
        request: &R,
        mut on_progress: impl FnMut(R::Response),
    ) -> Result<R::Response, ClientError> {
        let lines = self.send(self.connect()?, request.to_http()?)?.into_body();
        for Event { kind, data } in (Events { lines, last_id: String::new() }) {
            match kind.as_str() {
                "progress" => on_progress(serde_json::from_str(&data).map_err(ClientError::Json)?),
                "done" => return serde_json::from_str(&data).map_err(ClientError::Json),
                "failed" => return Err(ClientError::refused(None, data.as_bytes())),
                _ => {}
            }
        }
        Err(ClientError::Unfinished)
    }

    /// Upgrades a request to its protocol, and returns the read and write halves of the connection.
    pub fn upgrade(&self, request: &impl Request) -> Result<(UpgradeReader, UnixStream), ClientError> {
        let socket = self.connect()?;
        let response = self.send(socket.try_clone()?, request.to_http()?)?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(ClientError::NotUpgraded);
        }
        let read_ahead = Cursor::new(serve::blocking::upgrade(response, &socket)?);
        Ok((BufReader::new(read_ahead.chain(socket.try_clone()?)), socket))
    }

    /// Sends a request, and converts an error status to an error.
    fn send(&self, socket: UnixStream, mut request: hyper::Request<Vec<u8>>) -> Result<Response<Body>, ClientError> {
        if let Address::Tls(target, user) = &self.address {
            target.address(&mut request, user.as_deref()).map_err(std::io::Error::other)?;
        }
        let is_change = !request.method().is_safe();
        let is_local = matches!(self.address, Address::Socket(_));
        let peer = getsockopt(&socket, sockopt::PeerCredentials).ok().filter(|_| is_local);
        let response = match serve::blocking::send(socket, request, Some(self.timeout)) {
            Err(error) if error.kind() == std::io::ErrorKind::TimedOut => {
                let process = peer.and_then(|peer| ProcessId::of(peer.pid()));
                return Err(ClientError::Unanswered { timeout: self.timeout, is_change, process });
            }
            sent => sent?,
        };
        let status = response.status();
        if status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        Err(ClientError::refused(Some(status.as_u16()), &read::<serde_json::Value>(response)?))
    }

    /// Reads a service, applies `change` to its spec and stores the result. Begins again if another
    /// request changed the service meanwhile.
    pub fn change_service<E: From<ClientError>>(
        &self,
        name: &str,
        dry_run: bool,
        resolve: Option<bool>,
        change: &dyn Fn(&mut ServiceSpec) -> Result<(), E>,
    ) -> Result<ServiceView, E> {
        let mut attempts = 1;
        loop {
            let ServiceRow { spec: mut body, generation, .. } =
                self.call(&request::ServiceGet { name: name.to_owned() })?.service;
            change(&mut body)?;
            let name = body.name.clone();
            match self.call(&request::ServiceUpdate { name, generation: Some(generation), dry_run, resolve, body }) {
                Err(error) if error.status() == Some(409) && attempts < CHANGES_MAX => attempts += 1,
                result => return Ok(result?),
            }
            std::thread::sleep(CHANGE_AGAIN);
        }
    }

    /// Lists the secrets or the configs.
    pub fn list_files(&self, kind: FileKind) -> Result<Vec<FileView>, ClientError> {
        match kind {
            FileKind::Secret => self.call(&request::SecretList),
            FileKind::Config => self.call(&request::ConfigList),
        }
    }

    /// Returns a secret or config, without its value.
    pub fn get_file(&self, kind: FileKind, name: &str) -> Result<FileView, ClientError> {
        let name = name.to_owned();
        match kind {
            FileKind::Secret => self.call(&request::SecretGet { name }),
            FileKind::Config => self.call(&request::ConfigGet { name }),
        }
    }

    /// Creates a secret or config.
    pub fn create_file(&self, kind: FileKind, body: FileCreate, dry_run: bool) -> Result<FileChange, ClientError> {
        match kind {
            FileKind::Secret => self.call(&request::SecretCreate { dry_run, body }),
            FileKind::Config => self.call(&request::ConfigCreate { dry_run, body }),
        }
    }

    /// Changes a secret or config. Both take the same parameters.
    pub fn update_file(&self, kind: FileKind, update: request::SecretUpdate) -> Result<FileChange, ClientError> {
        let request::SecretUpdate { name, generation, dry_run, body } = update;
        match kind {
            FileKind::Secret => self.call(&request::SecretUpdate { name, generation, dry_run, body }),
            FileKind::Config => self.call(&request::ConfigUpdate { name, generation, dry_run, body }),
        }
    }

    /// Removes a secret or config.
    pub fn remove_file(&self, kind: FileKind, name: &str, dry_run: bool) -> Result<Done, ClientError> {
        let name = name.to_owned();
        match kind {
            FileKind::Secret => self.call(&request::SecretRemove { name, dry_run }),
            FileKind::Config => self.call(&request::ConfigRemove { name, dry_run }),
        }
    }

    /// Tells the mesh that a volume was removed from this host. Services that used the volume are
    /// then no longer tied to this host and start with a new, empty volume.
    pub fn forget_volume(&self, name: &str) -> Result<(), ClientError> {
        self.call(&request::HomeForget { volume: name.to_owned(), node: Some("self".to_owned()) }).map(drop)
    }

    /// Returns true if the node's socket exists. A node that was killed leaves it behind.
    pub fn has_socket(&self) -> bool {
        matches!(&self.address, Address::Socket(path) if path.exists())
    }

    /// Opens a connection to the node without sending anything.
    pub fn connect(&self) -> Result<UnixStream, ClientError> {
        match &self.address {
            Address::Socket(path) => {
                socket::connect(path).map_err(|source| ClientError::Connect { socket: path.clone(), source })
            }
            Address::Tls(target, _) => Ok(remote::tunnel(target)?),
            Address::Program(program, arguments) => {
                let (near, far) = UnixStream::pair()?;
                let mut command = std::process::Command::new(program);
                command.args(arguments).stdin(OwnedFd::from(far.try_clone()?)).stdout(OwnedFd::from(far));
                let mut child = command.spawn()?;
                // The program ends once `near` is closed.
                std::thread::Builder::new().spawn(move || child.wait())?;
                Ok(near)
            }
        }
    }
}

impl Iterator for Events {
    type Item = Event;

    fn next(&mut self) -> Option<Event> {
        let mut kind = String::new();
        let mut data = String::new();
        loop {
            let mut line = String::new();
            // Treat a read error, such as a truncated chunk, as a closed connection.
            if !matches!((&mut self.lines).take(LINE_BYTES_MAX).read_line(&mut line), Ok(1..)) {
                return None;
            }
            let line = line.trim_end_matches(['\r', '\n']);
            if let Some(value) = line.strip_prefix("event: ") {
                value.clone_into(&mut kind);
            } else if let Some(value) = line.strip_prefix("id: ") {
                value.clone_into(&mut self.last_id);
            } else if let Some(value) = line.strip_prefix("data: ") {
                data.push_str(value);
            } else if line.is_empty() && !data.is_empty() {
                return Some(Event { kind, data });
            }
        }
    }
}

fn read<T: Payload>(response: Response<Body>) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    response.into_body().take(T::RESPONSE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_falls_silent_between_two_steps_fails_the_call() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("node.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let node = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let answer = "HTTP/1.1 200 OK\r\n\r\nevent: progress\ndata: {\"steps\": [], \"warnings\": []}\n\n";
            std::io::Write::write_all(&mut stream, answer.as_bytes()).unwrap();
            stream
        });
        let client = Client::new(socket).with_timeout(Duration::from_secs(1));
        let mut reports = 0;
        let result = client.call_with_progress(&request::StackRemove::default(), |_| reports += 1);
        assert!(matches!(result, Err(ClientError::Unfinished)), "{result:?}");
        assert_eq!(reports, 1);
        drop(node.join());
    }

    #[test]
    fn a_node_that_never_answers_is_named_and_may_still_make_the_change() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("node.sock");
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let client = Client::new(socket).with_timeout(Duration::from_millis(50));
        let error = client.call(&request::NetworkRemove { name: "back".to_owned() }).unwrap_err();
        assert_eq!(error.to_string(), "the node has not answered for 50ms; the change may still take effect");
        assert!(matches!(error, ClientError::Unanswered { process: Some(node), .. } if node == ProcessId::own()));
    }

    #[test]
    fn a_backup_may_be_larger_than_other_answers() {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("node.sock");
        let listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        let length = serde_json::Value::RESPONSE_BYTES_MAX + 1;
        let node = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n");
            std::io::copy(&mut head.as_bytes().chain(std::io::repeat(0).take(length)), &mut stream).map(|_| stream)
        });
        assert_eq!(Client::new(socket).call(&request::Backup).unwrap().0.len() as u64, length);
        drop(node.join());
    }

    #[test]
    fn paths_and_queries_are_encoded() {
        let key = request::KvGet { key: "a b/ü".to_owned() };
        assert_eq!(key.to_http().unwrap().uri(), "/v1/kv/a%20b/%C3%BC");
        let logs = request::ServiceLogs {
            name: "a/b".to_owned(),
            tail: Some(1),
            after: Some("i=1&+".to_owned()),
            ..Default::default()
        };
        assert_eq!(logs.to_http().unwrap().uri(), "/v1/services/a%2Fb/logs?tail=1&after=i%3D1%26%2B");
    }
}
