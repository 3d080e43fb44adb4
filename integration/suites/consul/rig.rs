//! A mesh whose nodes serve Consul's API, a client of that API, and the real Consul.

use crate::mesh::rig::{Mesh, Node, PATIENCE, at};
use crate::observe::programs::Server;
use integration::{Cmd, Host, binaries, eventually};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::PathBuf;

pub(crate) const PORT: u16 = 8500;
/// The flags of `mesh up` for an API that needs no token. The site has the name of Consul's default
/// data centre.
pub(crate) const OPEN: [&str; 6] = ["--site", "dc1", "--consul", "0.0.0.0:8500", "--consul-anonymous", "write"];

/// Starts a mesh of `count` nodes with [`OPEN`].
pub(crate) fn mesh(count: usize) -> Mesh {
    Mesh::with(&vec![&OPEN[..]; count])
}

/// Returns the path of a program below `target/clients`, such as `bin/consul`.
pub(crate) fn program(name: &str) -> PathBuf {
    let path = binaries::clients_folder().join(name);
    assert!(path.exists(), "{} is missing; run `cargo xtask clients`", path.display());
    path
}

/// Starts the real Consul as the node `n1` on `host`, and waits until it has a leader.
pub(crate) fn real_consul(host: &Host) -> (Server, Api) {
    let words = "agent -dev -bind 127.0.0.1 -node n1 -hcl disable_update_check=true";
    let server = Server::start(&host.cmd(program("bin/consul")).args(words.split(' ')));
    let api = Api::at(host, Ipv4Addr::LOCALHOST);
    eventually("Consul lists its node", PATIENCE, || {
        api.attempt("GET", "/v1/health/node/n1", "").ok().filter(|reply| reply.body.contains("passing"))
    });
    (server, api)
}

/// A client of one address of the API.
#[derive(Debug, Clone)]
pub(crate) struct Api {
    netns: PathBuf,
    pub(crate) address: SocketAddr,
    /// Further header lines, such as `X-Consul-Token: …`.
    headers: Vec<String>,
}

/// A response.
#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The headers, with names in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: String,
}

impl Reply {
    #[track_caller]
    pub(crate) fn json(&self) -> Value {
        assert_eq!(self.status, 200, "{self:?}");
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    #[track_caller]
    pub(crate) fn index(&self) -> u64 {
        self.headers.get("x-consul-index").and_then(|text| text.parse().ok()).expect("the reply has an index")
    }
}

impl Api {
    /// Returns a client on the mesh's client host that asks `node`.
    pub(crate) fn of(mesh: &Mesh, node: &Node) -> Self {
        Self::at(&mesh.client, node.address)
    }

    /// Returns a client on `host` that asks `address`.
    pub(crate) fn at(host: &Host, address: Ipv4Addr) -> Self {
        Self::in_namespace(host.netns_path(), address)
    }

    /// Returns a client in the network namespace `netns`, such as a container's.
    pub(crate) fn in_namespace(netns: PathBuf, address: Ipv4Addr) -> Self {
        Self { netns, address: (address, PORT).into(), headers: Vec::new() }
    }

    pub(crate) fn with_header(&self, line: &str) -> Self {
        Self { headers: [&self.headers[..], &[line.to_owned()]].concat(), ..self.clone() }
    }

    /// Returns the real `consul` command on `host`, directed at this address.
    pub(crate) fn cli<'a>(&self, host: &Host, args: impl IntoIterator<Item = &'a str>) -> Cmd {
        host.cmd(program("bin/consul")).args(args).env("CONSUL_HTTP_ADDR", self.address.to_string()).deadline(PATIENCE)
    }

    #[track_caller]
    pub(crate) fn get(&self, target: &str) -> Reply {
        self.send("GET", target, "")
    }

    #[track_caller]
    pub(crate) fn put(&self, target: &str, body: &str) -> Reply {
        self.send("PUT", target, body)
    }

    /// Sends a request. `target` is a path with its query, such as `/v1/kv/a?raw`.
    #[track_caller]
    pub(crate) fn send(&self, method: &str, target: &str, body: &str) -> Reply {
        self.attempt(method, target, body).unwrap_or_else(|error| panic!("{method} {target}: {error}"))
    }

    pub(crate) fn attempt(&self, method: &str, target: &str, body: &str) -> std::io::Result<Reply> {
        Self::finish(self.begin(method, target, body)?)
    }

    /// Sends a request without waiting for the response.
    pub(crate) fn begin(&self, method: &str, target: &str, body: &str) -> std::io::Result<TcpStream> {
        let address = self.address;
        let mut stream = at(&self.netns, move || TcpStream::connect_timeout(&address, PATIENCE))?;
        let mut lines = self.headers.clone();
        if !lines.iter().any(|line| line.starts_with("Host:")) {
            lines.push(format!("Host: {address}"));
        }
        let headers = lines.join("\r\n");
        // With HTTP/1.0, the body of the response is not chunked.
        let request =
            format!("{method} {target} HTTP/1.0\r\n{headers}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes())?;
        Ok(stream)
    }

    /// Reads the response to a request of [`Self::begin`].
    pub(crate) fn finish(mut stream: TcpStream) -> std::io::Result<Reply> {
        stream.set_read_timeout(Some(integration::scaled(PATIENCE)))?;
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let (head, body) = text.split_once("\r\n\r\n").ok_or(std::io::ErrorKind::UnexpectedEof)?;
        let status =
            head.split(' ').nth(1).and_then(|code| code.parse().ok()).ok_or(std::io::ErrorKind::InvalidData)?;
        let headers = head.lines().filter_map(|line| line.split_once(": "));
        let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned())).collect();
        Ok(Reply { status, headers, body: body.to_owned() })
    }
}
