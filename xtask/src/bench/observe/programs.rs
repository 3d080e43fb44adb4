//! Starts Netdata, Prometheus and node_exporter, and sends HTTP requests.

use super::rig::{Host, Rig, debian, wait_for};
use crate::shell::{self, Result};
use serde_json::Value;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// A server on a port of 127.0.0.1. It is killed on drop.
pub(super) struct Server {
    child: Child,
    port: u16,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Server {
    /// Runs `line` and waits until it answers a request for `path`.
    fn start(line: &[&str], port: u16, path: &str) -> Result<Self> {
        let mut command = Command::new(line[0]);
        command.args(&line[1..]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let server =
            Self { child: command.spawn().map_err(|error| format!("failed to run {}: {error}", line[0]))?, port };
        wait_for(line[0], || server.get(path, &[]))?;
        Ok(server)
    }

    /// Starts Netdata with no plugin but that for cgroups, which watches the children of `cgroup`.
    /// Alerts and machine learning are off.
    pub(super) fn netdata(rig: &Rig, port: u16, cgroup: &Path, interval_seconds: u32) -> Result<Self> {
        let name = format!("netdata-{port}");
        let place = |key: &&str| {
            rig.write(&format!("{name}/{key}/.keep"), "").map(|_| format!("{key} = {}/{key}\n", rig.path(&name)))
        };
        let places: String =
            ["config", "cache", "lib", "log", "home", "lock", "registry"].iter().map(place).collect::<Result<_>>()?;
        let plugins = [
            "timex",
            "idlejitter",
            "netdata monitoring",
            "tc",
            "diskspace",
            "proc",
            "statsd",
            "enable running new plugins",
        ];
        let plugins: String = plugins.iter().map(|plugin| format!("{plugin} = no\n")).collect();
        let ancestors: String = cgroup.ancestors().map(|path| format!("{} ", path.display())).collect();
        // A host with both cgroup versions has its controllers in version 1.
        let is_unified = if Path::new("/sys/fs/cgroup/cpuacct").exists() { "no" } else { "yes" };
        // Ten intervals are the default.
        let search_seconds = if rig.is_quick { 10 } else { 10 * interval_seconds };
        let config = format!(
            "[global]\nrun as user = root\n[db]\nupdate every = {interval_seconds}\n[directories]\n{places}\
             [web]\nbind to = 127.0.0.1:{port}\n[health]\nenabled = no\n[ml]\nenabled = no\n[plugins]\n{plugins}\
             [plugin:cgroups]\nuse unified cgroups = {is_unified}\nenable systemd services = no\n\
             enable cpuacct stat (total CPU) = yes\ncheck for new cgroups every = {search_seconds}\n\
             run script to rename cgroups matching = !*\n\
             script to get cgroup network interfaces = /bin/true\n\
             search for cgroups in subpaths matching = {ancestors}\nenable by default cgroups matching = {}/*\n",
            cgroup.display()
        );
        let config = rig.write(&format!("{name}/netdata.conf"), &config)?;
        Self::start(&[&debian("netdata", "netdata")?, "-D", "-c", &config], port, "/api/v1/info")
    }

    /// Starts Prometheus with its data in the directory `data`.
    pub(super) fn prometheus(rig: &Rig, data: &str, config: &str) -> Result<Self> {
        Self::prometheus_of(&debian("prometheus", "prometheus")?, rig, data, config)
    }

    /// Like [`Self::prometheus`], for the version at the path `program`.
    pub(super) fn prometheus_of(program: &str, rig: &Rig, data: &str, config: &str) -> Result<Self> {
        let config = format!("--config.file={}", rig.write("prometheus.yml", config)?);
        let data = format!("--storage.tsdb.path={}", rig.path(data));
        Self::start(&[program, &config, &data, "--web.listen-address=127.0.0.1:9090"], 9090, "/-/ready")
    }

    pub(super) fn alertmanager(program: &str, rig: &Rig) -> Result<Self> {
        let config = rig.write("alertmanager/config.yml", "{route: {receiver: none}, receivers: [{name: none}]}")?;
        let files = [format!("--config.file={config}"), format!("--storage.path={}", rig.path("alertmanager"))];
        // Debian's build reads its templates from a fixed folder.
        let script = r#"mount --bind "${0%/bin/*}/share" /usr/share && exec "$0" --cluster.listen-address= "$@""#;
        let listen = "--web.listen-address=127.0.0.1:9093";
        Self::start(&["unshare", "-m", "sh", "-c", script, program, &files[0], &files[1], listen], 9093, "/-/ready")
    }

    pub(super) fn node_exporter() -> Result<Self> {
        let program = debian("prometheus-node-exporter", "prometheus-node-exporter")?;
        Self::start(&[&program, "--web.listen-address=127.0.0.1:9100"], 9100, "/metrics")
    }

    /// Starts `shoal ui`, which serves `/metrics` on port 4780.
    pub(super) fn ui(host: &Host) -> Result<Self> {
        Self::start(&host.line(&["ui", "--port", "4780"]), 4780, "/metrics")
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(super) fn get(&self, path: &str, parameters: &[&str]) -> Result<Answer> {
        get(&[&format!("http://127.0.0.1:{}{path}", self.port)], parameters)
    }
}

/// A successful HTTP response.
pub(super) struct Answer {
    pub(super) body: String,
    /// The time from connecting to the last byte.
    pub(super) ms: f64,
}

impl Answer {
    pub(super) fn json(&self) -> Result<Value> {
        serde_json::from_str(&self.body).map_err(|error| format!("the answer is not JSON: {error}"))
    }

    /// Returns the length of the array at the JSON pointer.
    pub(super) fn count(&self, pointer: &str) -> Result<usize> {
        Ok(self.json()?.pointer(pointer).and_then(Value::as_array).map_or(0, Vec::len))
    }
}

/// Sends a GET request to the node of `host`.
pub(super) fn ask_node(host: &Host, path: &str, parameters: &[&str]) -> Result<Answer> {
    get(&["--unix-socket", &host.path("run/node.sock"), &format!("http://localhost{path}")], parameters)
}

/// Sends a GET request with curl. `target` holds its URL and flags, and each parameter is
/// `NAME=VALUE`.
fn get(target: &[&str], parameters: &[&str]) -> Result<Answer> {
    let mut args = [&["-sSf", "--noproxy", "*", "--get", "--write-out", "\n%{time_total}"], target].concat();
    args.extend(parameters.iter().flat_map(|parameter| ["--data-urlencode", parameter]));
    let text = shell::output("curl", &args)?;
    let (body, seconds) = text.rsplit_once('\n').ok_or("curl printed no time")?;
    let seconds: f64 = seconds.parse().map_err(|error| format!("curl printed the time {seconds}: {error}"))?;
    Ok(Answer { body: body.to_owned(), ms: seconds * 1e3 })
}

/// Prints the first line of a program's version.
pub(super) fn print_version(name: &str, package: &str, flag: &str) -> Result<()> {
    let text = shell::output("sh", &["-c", "\"$0\" \"$1\" 2>&1", &debian(name, package)?, flag])?;
    println!("version {}", text.lines().next().unwrap_or(name));
    Ok(())
}
