//! A mail server and a webhook that keep what they get.

use super::programs::{Server, mail_path};
use crate::mesh::rig::{Mesh, PATIENCE};
use integration::soon;
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

/// The receivers on the client host of a mesh.
pub(crate) struct Inbox {
    pub(crate) folder: PathBuf,
    _server: Server,
}

impl Inbox {
    pub(crate) fn start(mesh: &Mesh) -> Self {
        let folder = mesh.client.root().to_owned();
        let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout server.key \
                      -out ca.pem -subj /CN=inbox -addext subjectAltName=IP:$0";
        let _ = mesh.client.cmd("sh").args(["-c", script]).arg(mesh.client_address.to_string()).folder(&folder).ok();
        let python = mesh.client.cmd("python3").env("PYTHONPATH", mail_path());
        let inbox =
            Self { _server: Server::start(&python.args(["-c", include_str!("inbox.py")]).arg(&folder)), folder };
        inbox.wait("ready", "");
        inbox
    }

    /// Returns the messages to a mail address or a path that contain `text`.
    pub(crate) fn find(&self, to: &str, text: &str) -> Vec<Value> {
        let lines = fs::read_to_string(self.folder.join("inbox")).unwrap_or_default();
        let messages = lines.lines().filter(|line| line.contains(text)).filter_map(|line| line.parse::<Value>().ok());
        messages.filter(|message| message["to"] == to).collect()
    }

    pub(crate) fn wait(&self, to: &str, text: &str) -> Value {
        let found = soon(2 * PATIENCE, || self.find(to, text).into_iter().next());
        found.unwrap_or_else(|| panic!("{to} got no {text:?}, but {:#?}", self.find(to, "")))
    }

    pub(crate) fn subjects(&self, to: &str) -> Vec<String> {
        self.find(to, "").iter().map(|mail| mail["subject"].as_str().unwrap_or_default().to_owned()).collect()
    }
}
