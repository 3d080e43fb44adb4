//! Runs sequences on dockerd or on shoal. Both are prepared and observed through Docker's API.

use super::generate::{BASE, IMAGE, Step};
use super::observe::{Facts, Observer};
use crate::compose::app::PATIENCE;
use integration::{Cmd, Dockerd, Host, binaries, eventually};
use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Stdio};

/// A host that runs one sequence at a time, as the project `p`.
pub(super) struct Engine {
    server: Server,
    host: Host,
}

enum Server {
    Docker(Box<Dockerd>),
    Shoal(Child),
}

impl Engine {
    pub(super) fn docker() -> Self {
        let host = Host::new("sequence");
        Self { server: Server::Docker(Box::new(Dockerd::start(&host))), host }.with_images()
    }

    pub(super) fn shoal() -> Self {
        let host = Host::new("sequence");
        let socket = host.root().join("docker.sock");
        let mut service =
            host.shoal(["system", "service", "--listen", &format!("unix://{}", socket.display())]).command();
        let server = Server::Shoal(service.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("shoal starts"));
        eventually("the server listens", PATIENCE, || UnixStream::connect(&socket).ok());
        Self { server, host }.with_images()
    }

    fn with_images(self) -> Self {
        let busybox = binaries::tool("busybox", "busybox-static");
        let archive = self.host.root().join("base.tar");
        let _ = Cmd::new("tar").args(["--transform=s,.*/,,", "-chf"]).arg(&archive).arg(busybox).ok();
        for tag in [1, 2] {
            let import = self.cmd("import -c").arg(format!("LABEL version=base{tag}"));
            let _ = import.arg(&archive).arg(format!("{BASE}:{tag}")).ok();
        }
        self
    }

    /// Returns the facts after each step, and removes the project.
    pub(super) fn run(&self, steps: &[Step]) -> Vec<Facts> {
        let folder = self.host.root().join("p");
        let mut observer = Observer::default();
        std::fs::create_dir_all(&folder).expect("the scratch folder is writable");
        let run = |Step { project, command }: &Step| {
            for (name, text) in [("compose.yaml", project.file()), ("Dockerfile", project.dockerfile())] {
                std::fs::write(folder.join(name), text).expect("the scratch folder is writable");
            }
            self.request("POST", &format!("/images/{BASE}:{}/tag?repo={IMAGE}&tag=latest", project.base));
            let (exit, stderr) = match self.cmd(&format!("compose {command}")).folder(&folder).attempt() {
                Ok(outcome) => (outcome.status.code().unwrap_or(-1).to_string(), outcome.stderr),
                Err(error) => ("never".to_owned(), error),
            };
            let mut facts = observer.facts(self);
            if exit != "0" {
                let messages = stderr.lines().filter(|line| line.starts_with(char::is_alphabetic));
                facts.insert("stderr".to_owned(), messages.collect::<Vec<_>>().join(" | "));
            }
            facts.insert("exit".to_owned(), exit);
            facts
        };
        let results = steps.iter().map(run).collect();
        eventually("the project is removed", PATIENCE, || self.clear().then_some(()));
        results
    }

    /// Removes everything but the base images. Returns true if nothing else is left.
    fn clear(&self) -> bool {
        for container in items(&self.get("/containers/json?all=1")) {
            self.request("DELETE", &format!("/containers/{}?force=1", text(&container["Id"])));
        }
        for volume in items(&self.get("/volumes")["Volumes"]) {
            self.request("DELETE", &format!("/volumes/{}", text(&volume["Name"])));
        }
        self.request("POST", "/networks/prune");
        self.request("DELETE", &format!("/images/{IMAGE}"));
        for image in items(&self.get("/images/json")).filter(|image| !image["RepoTags"].to_string().contains(BASE)) {
            self.request("DELETE", &format!("/images/{}?force=1", text(&image["Id"])));
        }
        Observer::default().facts(self).is_empty()
    }

    fn cmd(&self, line: &str) -> Cmd {
        match &self.server {
            Server::Docker(dockerd) => dockerd.docker(line.split(' ')),
            Server::Shoal(_) => self.host.shoal(line.split(' ')),
        }
        .deadline(PATIENCE)
    }

    pub(super) fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.request("GET", path)).expect("the answer is JSON")
    }

    /// Returns the body of the answer. A run sends too many requests to start curl for each.
    fn request(&self, method: &str, path: &str) -> String {
        let mut stream = UnixStream::connect(self.host.root().join("docker.sock")).expect("the server listens");
        let head = format!("{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Length: 0\r\n\r\n");
        let mut answer = String::new();
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("the timeout is not zero");
        stream
            .write_all(head.as_bytes())
            .and_then(|()| stream.read_to_string(&mut answer))
            .expect("the server answers");
        answer.split_once("\r\n\r\n").expect("the answer has a head").1.to_owned()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Self::Shoal(service) = self {
            let _ = service.kill().and_then(|()| service.wait());
        }
    }
}

/// Returns the items of a JSON array. `null` has none.
pub(super) fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns a JSON string. `null` counts as empty.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
