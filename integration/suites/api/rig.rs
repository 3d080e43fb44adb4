//! Starts a server of the Docker API on a simulated host, and sends requests to it.

use integration::image::Builder;
use integration::{Cmd, Dockerd, Host, binaries, eventually};
use serde_json::Value;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::Duration;

/// The image that every server has.
pub(crate) const IMAGE: &str = "busybox:latest";
/// The longest wait for anything.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Returns true if the tests run against dockerd. Tests of shoal's own behaviour then do nothing.
pub(crate) fn is_dockerd() -> bool {
    std::env::var("SHOAL_API_SERVER").is_ok_and(|server| server == "dockerd")
}

/// A host on which a server listens.
pub(crate) struct Api {
    /// Comes first, so that it is dropped before its host.
    server: Server,
    pub(crate) host: Host,
    pub(crate) socket: PathBuf,
}

enum Server {
    Shoal(Child),
    Docker(Box<Dockerd>),
}

/// A response.
#[derive(Debug)]
pub(crate) struct Answer {
    pub(crate) status: u16,
    pub(crate) body: String,
}

impl Answer {
    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the status code.
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", self.body);
        self
    }
}

impl Api {
    /// Starts a server that has [`IMAGE`].
    pub(crate) fn start() -> Self {
        Self::start_server(|host| {
            if is_dockerd() { Server::Docker(Box::new(Dockerd::start(host))) } else { Server::Shoal(spawn(host)) }
        })
    }

    /// Like [`Self::start`], but the server is always the machine's dockerd.
    pub(crate) fn start_dockerd() -> Self {
        Self::start_server(|host| Server::Docker(Box::new(Dockerd::start_system(host))))
    }

    fn start_server(start: impl FnOnce(&Host) -> Server) -> Self {
        let host = Host::new("api");
        let socket = host.root().join("docker.sock");
        let api = Self { server: start(&host), host, socket };
        api.wait_until_ready();
        let archive = Builder::busybox(IMAGE).archive_in(api.host.root());
        let _ = api.host.shoal(["load", "-i"]).arg(&archive).deadline(PATIENCE).ok();
        if matches!(api.server, Server::Docker(_)) {
            // dockerd 20.10 cannot read OCI archives, so shoal converts the image.
            let _ = api.host.shoal(["save", IMAGE, "-o"]).arg(&archive).ok();
            let _ = api.docker(["load", "-i"]).arg(&archive).ok();
        }
        api
    }

    /// Kills the server with SIGKILL and starts a new one.
    pub(crate) fn kill_and_restart(&mut self) {
        let Server::Shoal(server) = &mut self.server else { panic!("only shoal's server can be restarted") };
        server.kill().and_then(|()| server.wait()).expect("the server is our child");
        *server = spawn(&self.host);
        self.wait_until_ready();
    }

    /// Returns the server's process id.
    pub(crate) fn pid(&self) -> u32 {
        match &self.server {
            Server::Shoal(server) => server.id(),
            Server::Docker(server) => server.pid(),
        }
    }

    fn wait_until_ready(&self) {
        eventually("the server answers", 3 * PATIENCE, || {
            let is_listening = UnixStream::connect(&self.socket).is_ok();
            (is_listening && self.curl("GET", "/_ping").run().status.success()).then_some(())
        });
    }

    /// Returns a command that runs on the host, with `DOCKER_HOST` set to the server.
    pub(crate) fn client(&self, program: impl AsRef<std::ffi::OsStr>) -> Cmd {
        let command = self.host.cmd(program).env("DOCKER_HOST", format!("unix://{}", self.socket.display()));
        command.env("DOCKER_CONFIG", self.host.root().join("docker-config")).deadline(PATIENCE)
    }

    /// Returns a command of the docker CLI.
    pub(crate) fn docker<S: AsRef<std::ffi::OsStr>>(&self, args: impl IntoIterator<Item = S>) -> Cmd {
        self.client(binaries::tool("docker", "docker.io")).args(args)
    }

    /// Opens a raw connection, on which reads time out after [`PATIENCE`].
    pub(crate) fn connect(&self) -> UnixStream {
        let connection = UnixStream::connect(&self.socket).expect("the server listens");
        connection.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("the timeout is not zero");
        connection
    }

    fn curl(&self, method: &str, path: &str) -> Cmd {
        let command = Cmd::new("curl").args(["-sSg", "--noproxy", "*", "-w", "%{http_code}", "--unix-socket"]);
        command.arg(&self.socket).args(["-X", method, &format!("http://docker{path}")]).deadline(PATIENCE)
    }

    /// Sends a request with an optional JSON body. `path` includes the version prefix, if any.
    pub(crate) fn request(&self, method: &str, path: &str, body: Option<&str>) -> Answer {
        let mut command = self.curl(method, path);
        if let Some(body) = body {
            command = command.args(["-H", "Content-Type: application/json", "--data-binary", "@-"]).input(body);
        }
        let mut body = command.ok();
        let status = body.split_off(body.len() - 3).parse().expect("curl prints the status code last");
        Answer { status, body }
    }

    pub(crate) fn get(&self, path: &str) -> Answer {
        self.request("GET", path, None)
    }

    /// Sends a POST request. `Value::Null` stands for no body.
    pub(crate) fn post(&self, path: &str, body: &Value) -> Answer {
        self.request("POST", path, (!body.is_null()).then(|| body.to_string()).as_deref())
    }
}

fn spawn(host: &Host) -> Child {
    let address = format!("unix://{}", host.root().join("docker.sock").display());
    let command = host.shoal(["system", "service", "--listen", &address]);
    let log = std::fs::File::options().create(true).append(true).open(host.root().join("server.log"));
    let log = log.expect("the scratch folder is writable");
    command.command().stdin(Stdio::null()).stdout(Stdio::null()).stderr(log).spawn().expect("the server starts")
}

impl Drop for Api {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", std::fs::read_to_string(self.host.root().join("server.log")).unwrap_or_default());
        }
        if let Server::Shoal(server) = &mut self.server {
            let _ = server.kill();
            let _ = server.wait();
        }
    }
}
