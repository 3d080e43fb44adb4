//! Configures and starts the proxies of the benchmark and their backend.

use super::load::{BODY, Client};
use crate::shell::{self, Result};
use serde_json::{Value, json};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// The backend answers on both ports. Only the route changes use the second one.
pub(super) const BACKEND_PORTS: [u16; 2] = [9000, 9001];
const ROUTES: usize = 100;
const START: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Program {
    Shoal,
    Haproxy,
    Nginx,
    Traefik,
    Caddy,
}

impl Program {
    pub(super) const ALL: [Self; 5] = [Self::Shoal, Self::Haproxy, Self::Nginx, Self::Traefik, Self::Caddy];

    pub(super) fn name(self) -> &'static str {
        ["shoal", "haproxy", "nginx", "traefik", "caddy"][self as usize]
    }

    pub(super) fn port(self) -> u16 {
        8000 + self as u16
    }
}

/// A process that is killed on drop.
pub(super) struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running proxy.
pub(super) struct Server {
    pub(super) program: Program,
    process: Process,
    access_log: PathBuf,
}

impl Server {
    fn proc(&self, file: &str) -> Result<String> {
        let path = format!("/proc/{}/{file}", self.process.0.id());
        fs::read_to_string(&path).map_err(|error| format!("failed to read {path}: {error}"))
    }

    /// Returns the user and system time of all threads. The kernel counts it in ticks of 10 ms.
    pub(super) fn cpu_us(&self) -> Result<f64> {
        let stat = self.proc("stat")?;
        let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
        Ok(fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() * 1e4)
    }

    pub(super) fn resident_mb(&self) -> Result<f64> {
        let status = self.proc("status")?;
        let kb =
            status.lines().find_map(|line| line.strip_prefix("VmRSS:")?.split_whitespace().next()?.parse::<f64>().ok());
        kb.map(|kb| kb / 1024.0).ok_or_else(|| format!("{} has exited", self.program.name()))
    }

    /// Fails unless the proxy really writes an access log.
    pub(super) fn check_access_log(&self) -> Result<()> {
        let rotated = self.access_log.with_extension("log.1");
        let is_written =
            [&self.access_log, &rotated].iter().any(|log| fs::metadata(log).is_ok_and(|log| log.len() > 10_000));
        is_written.then_some(()).ok_or_else(|| format!("{} wrote no access log", self.program.name()))
    }
}

/// The programs, and a directory for their files that is deleted on drop.
pub(super) struct Setup {
    folder: PathBuf,
    /// In the order of [`Program::ALL`].
    paths: [PathBuf; 5],
}

impl Drop for Setup {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.folder);
    }
}

impl Setup {
    /// Finds or installs the programs, and prints their versions.
    pub(super) fn new() -> Result<Self> {
        let debian = |name| shell::find(name).ok_or_else(|| format!("{name} is missing; run: apt-get install {name}"));
        let [traefik, caddy] = crate::clients::proxies()?;
        let paths = [shell::bin_dir().join("shoal-edge"), debian("haproxy")?, debian("nginx")?, traefik, caddy];
        for ((program, path), flag) in Program::ALL.iter().zip(&paths).zip(["-V", "-v", "-v", "version", "version"]) {
            let output = Command::new(path).arg(flag).output();
            let output = output.map_err(|error| format!("failed to run {}: {error}", path.display()))?;
            let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
            println!("version {} {}", program.name(), text.lines().next().unwrap_or_default());
        }
        Ok(Self { folder: std::env::temp_dir().join(format!("shoal-bench-proxy-{}", std::process::id())), paths })
    }

    /// Replaces a file atomically, and returns its path.
    fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.folder.join(name);
        let fresh = path.with_extension("new");
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(&self.folder))?;
            fs::write(&fresh, text)?;
            fs::rename(&fresh, &path)
        };
        write().map_err(|error| format!("failed to write {}: {error}", path.display()))?;
        Ok(path.to_string_lossy().into_owned())
    }

    /// Starts nginx with a fixed answer.
    pub(super) fn backend(&self) -> Result<Process> {
        let [first, second] = BACKEND_PORTS;
        let server = format!("access_log off; server {{ listen {first}; listen {second}; return 200 \"{BODY}\"; }}");
        let config = self.write("backend/config", &self.nginx("backend", &server))?;
        spawn(Command::new(&self.paths[Program::Nginx as usize]).args(["-c", &config]), first)
    }

    pub(super) fn start_each(&self, programs: &[Program]) -> Result<Vec<Server>> {
        programs.iter().map(|program| self.start(*program)).collect()
    }

    /// Starts a proxy on CPU 0, and waits until it passes a request on.
    pub(super) fn start(&self, program: Program) -> Result<Server> {
        let folder = self.folder.join(program.name());
        let access_log = folder.join("access.log");
        let config = |name: &str, text: String| self.write(&format!("{}/{name}", program.name()), &text);
        let port = program.port();
        let log = access_log.display();
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", "0"]).arg(&self.paths[program as usize]).stdout(Stdio::null());
        match program {
            Program::Shoal => {
                config("snapshot.json", snapshot(0, BACKEND_PORTS[0]).to_string())?;
                command.arg("--dir").arg(&folder)
            }
            Program::Haproxy => {
                let hosts: String = hosts().map(|(name, host)| format!("{host} {name}\n")).collect();
                let config = config("config", haproxy(port, &config("hosts.map", hosts)?))?;
                let log = fs::File::create(&access_log).map_err(|error| format!("failed to create {log}: {error}"))?;
                command.args(["-f", &config]).stdout(log)
            }
            Program::Nginx => {
                command.args(["-c", &config("config", self.nginx("nginx", &nginx(port, &log.to_string())))?])
            }
            Program::Traefik => command.args([
                format!("--providers.file.filename={}", config("routes.yaml", traefik().to_string())?),
                format!("--entrypoints.web.address=:{port}"),
                format!("--accesslog.filepath={log}"),
                "--accesslog.bufferingsize=100".to_owned(),
                "--metrics.prometheus=true".to_owned(),
                "--global.checknewversion=false".to_owned(),
            ]),
            Program::Caddy => {
                let config = config("config.json", caddy(port, &log.to_string()).to_string())?;
                command.env("XDG_DATA_HOME", &folder).env("XDG_CONFIG_HOME", &folder);
                command.args(["run", "--config", &config]).stderr(Stdio::null())
            }
        };
        Ok(Server { program, process: spawn(&mut command, port)?, access_log })
    }

    /// Gives shoal `more` routes than usual and another backend, and waits until it serves them.
    pub(super) fn change_routes(&self, more: usize, backend: u16) -> Result<()> {
        self.write("shoal/snapshot.json", &snapshot(more, backend).to_string())?;
        let status = status(&self.folder.join("shoal"))?;
        (status["generation"] == more).then_some(()).ok_or_else(|| format!("the routes did not change: {status}"))
    }

    fn nginx(&self, name: &str, http: &str) -> String {
        let folder = self.folder.join(name);
        let folder = folder.display();
        format!(
            "daemon off; master_process off; pid {folder}/pid; error_log stderr; events {{ worker_connections 4096; }}
             http {{ keepalive_requests 100000000; keepalive_timeout 600s;
             client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; {http} }}"
        )
    }
}

/// Returns the status of the `shoal-edge` that serves `folder`.
pub(super) fn status(folder: &Path) -> Result<Value> {
    let ask = || {
        let mut stream = std::os::unix::net::UnixStream::connect(folder.join("control.sock"))?;
        stream.write_all(b"{\"version\":1,\"request\":\"status\"}\n")?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer)?;
        std::io::Result::Ok(serde_json::from_slice::<Value>(&answer)?["Ok"].take())
    };
    ask().map_err(|error| format!("failed to ask shoal-edge for its status: {error}"))
}

fn spawn(command: &mut Command, port: u16) -> Result<Process> {
    let line = shell::line(command);
    let process =
        Process(command.stdin(Stdio::null()).spawn().map_err(|error| format!("failed to run {line}: {error}"))?);
    let began = Instant::now();
    while let Err(error) = Client::connect(port).and_then(|mut client| client.request()) {
        if began.elapsed() > START {
            return Err(format!("{line} does not answer: {error}"));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(process)
}

/// Returns the name and host of each route.
pub(super) fn hosts() -> impl Iterator<Item = (String, String)> {
    (0..ROUTES).map(|number| (format!("app{number}"), format!("app{number}.example.com")))
}

fn snapshot(more: usize, backend: u16) -> Value {
    let extra = (0..more).map(|number| (format!("extra{number}"), format!("extra{number}.example.com")));
    let describe = |(name, host): (String, String)| {
        let endpoint = json!({"service": name, "port": 80});
        let backends = json!([{"name": format!("{name}.{backend}"), "address": format!("127.0.0.1:{backend}")}]);
        let targets = json!([{"endpoint": endpoint, "weight": 1}]);
        let route =
            json!({"name": name, "rule": format!("Host(`{host}`)"), "entry_points": ["web"], "targets": targets});
        (route, json!({"endpoint": endpoint, "backends": backends}))
    };
    let (routes, pools): (Vec<_>, Vec<_>) = hosts().chain(extra).map(describe).unzip();
    let entry_points = json!([{"names": ["web", "http"], "port": Program::Shoal.port()}]);
    json!({"version": 1, "generation": more, "entry_points": entry_points, "routes": routes, "pools": pools})
}

fn haproxy(port: u16, map: &str) -> String {
    let backend = |(name, _)| format!("backend {name}\n server one 127.0.0.1:{}\n", BACKEND_PORTS[0]);
    let backends: String = hosts().map(backend).collect();
    format!(
        "global\n nbthread 1\n maxconn 2000\n log stdout format raw local0\n\
         defaults\n mode http\n log global\n option httplog\n option forwardfor\n http-reuse always\n\
         timeout connect 5s\n timeout client 180s\n timeout server 60s\n\
         frontend metrics\n bind :8404\n http-request use-service prometheus-exporter\n\
         frontend web\n bind :{port}\n use_backend %[req.hdr(host),lower,map({map})]\n{backends}"
    )
}

fn nginx(port: u16, log: &str) -> String {
    let server = |(name, host)| {
        format!(
            "upstream {name} {{ server 127.0.0.1:{}; keepalive 128; keepalive_requests 100000000; }}
             server {{ listen {port}; server_name {host}; location / {{ proxy_pass http://{name}; }} }}\n",
            BACKEND_PORTS[0]
        )
    };
    let servers: String = hosts().map(server).collect();
    format!(
        "access_log {log} combined buffer=64k flush=1s; proxy_http_version 1.1; proxy_set_header Connection \"\";
         proxy_set_header Host $host; proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
         server {{ listen 8405; stub_status; }} {servers}"
    )
}

fn traefik() -> Value {
    let service = json!({"loadBalancer": {"servers": [{"url": format!("http://127.0.0.1:{}", BACKEND_PORTS[0])}]}});
    let router =
        |(name, host): (String, String)| (name.clone(), json!({"rule": format!("Host(`{host}`)"), "service": name}));
    let routers: serde_json::Map<_, _> = hosts().map(router).collect();
    let services: serde_json::Map<_, _> = hosts().map(|(name, _)| (name, service.clone())).collect();
    json!({"http": {"routers": routers, "services": services}})
}

fn caddy(port: u16, log: &str) -> Value {
    let handler = json!({
        "handler": "reverse_proxy",
        "upstreams": [{"dial": format!("127.0.0.1:{}", BACKEND_PORTS[0])}],
        "transport": {"protocol": "http", "keep_alive": {"max_idle_conns_per_host": 128}},
    });
    let route = |(_, host)| json!({"match": [{"host": [host]}], "handle": [handler], "terminal": true});
    let routes: Vec<Value> = hosts().map(route).collect();
    let server =
        json!({"listen": [format!(":{port}")], "routes": routes, "automatic_https": {"disable": true}, "logs": {}});
    json!({
        "logging": {"logs": {"default": {"writer": {"output": "file", "filename": log, "roll": false}}}},
        "apps": {"http": {"metrics": {}, "servers": {"web": server}}},
    })
}
