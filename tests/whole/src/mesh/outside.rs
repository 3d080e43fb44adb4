//! The host that is no member. It has a registry, a receiver of alerts and a project's robot.

use super::{API_PORT, Command, IMAGE, load_image};
use crate::os;
use client::Client;
use client::remote::{Target, Trust};
use kernel::sync::locked;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// The name of the file that lets all hosts use the registry without TLS.
pub(crate) const REGISTRIES: &str = "registries.conf";
pub(crate) const MESH_REGISTRY: &str = "registry.example.com";
/// The port to which a member's proxy would pass the requests for that registry.
const MESH_REGISTRY_PORT: u16 = 601;
const REGISTRY_PORT: u16 = 5_000;
const RECEIVER_PORT: u16 = 8_080;
/// The time in which the registry begins to listen.
const START_TIME: Duration = Duration::from_millis(500);
/// The time after which the robot stops reading an answer, which may be a stream.
const READ_FOR: Duration = Duration::from_millis(200);

pub(crate) struct Outside {
    host: usize,
    roots: engine::Roots,
    has_registry: bool,
    /// The token that may push to the mesh's registry, if that has the application's image.
    pub(crate) push_token: Option<String>,
    /// True during an outage of the registry.
    is_out: bool,
    /// The bodies of all requests to the receiver.
    messages: Arc<Mutex<Vec<String>>>,
    /// The number of those that [`Self::take_notices`] has read.
    read: usize,
}

impl Outside {
    pub(super) fn new(top: &Path, host: usize) -> Self {
        let roots = engine::Roots::below(&os::folder(top, host));
        let outside = Self {
            host,
            roots,
            has_registry: false,
            push_token: None,
            is_out: false,
            messages: Arc::default(),
            read: 0,
        };
        let settings = format!("[[registry]]\nlocation = \"{}\"\ninsecure = true\n", outside.address(REGISTRY_PORT));
        std::fs::write(top.join(REGISTRIES), settings).expect("the machine has space");
        outside
    }

    fn address(&self, port: u16) -> String {
        format!("{}:{port}", os::address(self.host))
    }

    /// Returns the name of the application's image.
    pub(crate) fn image(&self) -> String {
        match self.push_token {
            Some(_) => format!("{MESH_REGISTRY}/images/app:prod"),
            None if self.has_registry => format!("{}/app:prod", self.address(REGISTRY_PORT)),
            None => IMAGE.to_owned(),
        }
    }

    fn shoal(&self, line: &str) -> Command {
        Command::start(Some(self.host), &self.roots, line)
    }

    /// Returns the command that pushes the image, if there is a registry. That of the mesh is asked
    /// on `member`.
    fn push_line(&self, member: usize) -> Option<String> {
        let target = match &self.push_token {
            Some(token) => {
                let address = format!("{}:{MESH_REGISTRY_PORT}", os::address(member));
                format!("--tls-verify=false --creds ci:{token} {IMAGE} {address}/images/app:prod")
            }
            None if self.has_registry && !self.is_out => format!("{IMAGE} {}", self.image()),
            None => return None,
        };
        Some(format!("push --compression none {target}"))
    }

    /// Pushes a new version of the image. Returns the digest, and the output of a failure.
    pub(crate) fn push(&self, number: u32, member: usize) -> Option<(String, Result<(), String>)> {
        let line = self.push_line(member)?;
        let digest = load_image(&self.roots, number).expect("the disk works").to_string();
        let (code, output) = self.shoal(&line).wait();
        let has_succeeded = code == 0 && output.contains(&digest);
        Some((digest, if has_succeeded { Ok(()) } else { Err(output) }))
    }

    pub(crate) fn start_registry(&mut self) {
        let server = self.shoal(&format!("image serve --listen {}", self.address(REGISTRY_PORT)));
        std::thread::sleep(START_TIME);
        assert!(!server.has_ended(), "the registry has ended: {:?}", server.wait());
        self.has_registry = true;
    }

    pub(crate) fn set_outage(&mut self, is_out: bool) {
        self.is_out = is_out;
        os::set_port(self.host, REGISTRY_PORT, !is_out);
    }

    /// Starts a webhook, and returns its URL.
    pub(crate) fn start_receiver(&self) -> String {
        let address = self.address(RECEIVER_PORT);
        let url = format!("http://{address}/alerts");
        let messages = Arc::clone(&self.messages);
        os::spawn(Some(self.host), move || {
            for stream in TcpListener::bind(address).expect("the port is free").incoming().flatten() {
                let messages = Arc::clone(&messages);
                // The sender may lose its power in the middle of a request.
                std::thread::spawn(move || receive(&stream).map(|body| locked(&messages).push(body)));
            }
        });
        url
    }

    pub(crate) fn has_received(&self, text: &str) -> bool {
        locked(&self.messages).iter().any(|message| message.contains(text))
    }

    /// Returns the notices of one alert in the messages since the last call.
    pub(crate) fn take_notices(&mut self, alert: &str) -> Vec<serde_json::Value> {
        let messages = locked(&self.messages);
        let new = &messages[std::mem::replace(&mut self.read, messages.len())..];
        let bodies = new.iter().filter_map(|body| serde_json::from_str::<serde_json::Value>(body).ok());
        let notices = bodies.flat_map(|body| body["alerts"].as_array().cloned().unwrap_or_default());
        notices.filter(|notice| notice["labels"]["alertname"] == alert).collect()
    }

    /// Sends `GET path` to the TLS API of a host, and returns the answer with its head.
    pub(crate) fn get(&self, host: usize, pin: &str, token: &str, path: &str) -> String {
        let host = os::address(host).to_string();
        let request = format!(
            "GET {path} HTTP/1.1\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\nConnection: close\r\n\r\n"
        );
        let target = Target { host, port: API_PORT, trust: Trust::Pin(pin.to_owned()), token: token.to_owned() };
        let (_, thread) = os::spawn(Some(self.host), move || {
            let mut answer = Vec::new();
            let _ = Client::remote(target).connect().map(|mut stream| {
                stream.set_read_timeout(Some(READ_FOR))?;
                stream.write_all(request.as_bytes())?;
                stream.read_to_end(&mut answer)
            });
            String::from_utf8_lossy(&answer).into_owned()
        });
        thread.join().expect("a panic ends the run")
    }
}

/// Answers one HTTP request, and returns its body.
fn receive(mut stream: &TcpStream) -> std::io::Result<String> {
    let mut reader = BufReader::new(stream);
    let mut length = 0;
    for line in reader.by_ref().lines() {
        match line?.to_lowercase().as_str() {
            "" => break,
            line => length += line.strip_prefix("content-length: ").and_then(|text| text.parse().ok()).unwrap_or(0),
        }
    }
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")?;
    Ok(body)
}
