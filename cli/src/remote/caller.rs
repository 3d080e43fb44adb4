//! The files, variables and directory of the user who typed the command.
//!
//! For a local command they are those of this process. For a command that a remote client sent,
//! they come from its request. Commands must use this module for everything that is the client's.

use client::remote::protocol::Request;
use kernel::file::FileError;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// The variable that names the private directory of a remote command. Child processes inherit it.
pub(crate) const SESSION_VARIABLE: &str = "SHOAL_REMOTE_SESSION";
/// The variable with the PID of the process that carries the connection: a node, or a part of sshd.
pub(super) const CARRIER_VARIABLE: &str = "SHOAL_REMOTE_CARRIER";
/// The request, in the private directory.
pub(super) const REQUEST_FILE: &str = "request.json";
/// The client's registry logins, in the private directory.
pub(super) const LOGINS_FILE: &str = "auth.json";
/// The file that stands for `--cidfile` or `--digestfile`, in the private directory.
pub(super) const ID_FILE: &str = "id";

/// A command that a remote client sent.
pub(crate) struct Session {
    /// A private directory that is removed when the command ends.
    pub(crate) folder: PathBuf,
    pub(crate) request: Request,
}

/// Returns the session if this process runs for a remote client.
pub(crate) fn session() -> Option<&'static Session> {
    static SESSION: OnceLock<Option<Session>> = OnceLock::new();
    let load = || {
        let folder = PathBuf::from(std::env::var_os(SESSION_VARIABLE)?);
        let request = serde_json::from_slice(&std::fs::read(folder.join(REQUEST_FILE)).ok()?).ok()?;
        Some(Session { folder, request })
    };
    SESSION.get_or_init(load).as_ref()
}

/// Returns true if the connection to the remote client ends with the process `pid`.
pub(crate) fn is_carried_by(pid: i32) -> bool {
    is_remote() && std::env::var(CARRIER_VARIABLE).is_ok_and(|carrier| carrier.parse() == Ok(pid))
}

/// Returns true if this process runs for a remote client.
pub(crate) fn is_remote() -> bool {
    session().is_some()
}

/// Opens one of the user's files.
pub(crate) fn open(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    let Some(Session { request, .. }) = session() else { return Ok(Box::new(File::open(path)?)) };
    match request.files.get(path) {
        Some(file) => Ok(Box::new(io::Cursor::new(file.content()?))),
        None if request.streamed.as_deref() == Some(path) => Ok(Box::new(io::stdin())),
        // The client sends a result for every file that it names, so this path comes from a default
        // in the server's `config.toml`.
        None if path.is_absolute() => Ok(Box::new(File::open(path)?)),
        None => Err(io::Error::new(io::ErrorKind::NotFound, "the client did not send this file")),
    }
}

/// Reads one of the user's files. Fails if it has more than `limit` bytes.
pub(crate) fn read(path: &Path, limit: u64) -> Result<Vec<u8>, FileError> {
    let mut bytes = Vec::new();
    let file = open(path).map_err(FileError::io("open", path))?;
    if file.take(limit + 1).read_to_end(&mut bytes).map_err(FileError::io("read", path))? as u64 > limit {
        return Err(FileError::io("read", path)(io::Error::other("file exceeds the size limit")));
    }
    Ok(bytes)
}

/// Returns one of the user's environment variables.
pub(crate) fn variable(name: &str) -> Option<String> {
    match session() {
        Some(session) => session.request.variables.get(name).cloned(),
        None => std::env::var(name).ok(),
    }
}

/// Returns the user's environment variables, except those that are not UTF-8.
pub(crate) fn variables() -> BTreeMap<String, String> {
    match session() {
        Some(session) => session.request.variables.clone(),
        None => std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect(),
    }
}

/// Returns the user's current directory.
pub(crate) fn directory() -> io::Result<PathBuf> {
    session().map_or_else(std::env::current_dir, |session| Ok(session.request.directory.clone()))
}

/// Returns the path at which to write the user's `--cidfile` or `--digestfile`.
pub(crate) fn id_file(path: &Path) -> PathBuf {
    session().map_or_else(|| path.to_owned(), |session| session.folder.join(ID_FILE))
}

/// Returns the file with the registry logins of a remote client.
pub(crate) fn logins() -> Option<PathBuf> {
    session().map(|session| session.folder.join(LOGINS_FILE))
}

/// Like [`open`], but `-` stands for stdin.
pub(crate) fn open_or_stdin(path: &Path) -> io::Result<Box<dyn Read + Send>> {
    if path.as_os_str() == "-" { Ok(Box::new(io::stdin())) } else { open(path) }
}

/// Completes a bare `NAME` to `NAME=VALUE`. Returns `None` if the user has no such variable.
pub(crate) fn assignment(entry: &str) -> Option<String> {
    if entry.contains('=') { Some(entry.to_owned()) } else { variable(entry).map(|value| format!("{entry}={value}")) }
}
