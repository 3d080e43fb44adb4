//! Runs the web page in Debian's Chromium. This file sets up the hosts, and the scripts in
//! `browser/` drive the page. `cargo xtask clients` installs Node.js and the scripts' packages.
//!
//! With `SHOAL_SCREENSHOTS=FOLDER`, the mesh test also writes the screenshots for `docs/images`.

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, SERVE, archive};
use integration::{Cmd, Host, binaries, eventually};
use std::fs;
use std::path::Path;
use std::process::Child;
use std::time::Duration;

/// Time limit of a whole script. Each of its steps has a shorter one, which finds a hang. The 22
/// steps of `mesh.mjs` take nine minutes on two busy cores.
const SCRIPT_PATIENCE: Duration = Duration::from_secs(1_800);
/// The ports of `shoal ui` and of the API over TLS.
const UI_PORT: &str = "4780";
const TLS_PORT: &str = "4443";

/// Writes JSON log lines and uses some CPU and network, as a small web application does.
const API: &str = r#"n=0; while :; do n=$((n+1)); level=info status=200 path=/cart
    case $((RANDOM%9)) in 0) level=error status=502 path=/checkout;; 1) level=warn status=429;; 2|3|4) path=/items;; esac
    wget -q -O /dev/null -T 1 http://web:8000/ 2>/dev/null
    echo "{\"level\":\"$level\",\"method\":\"GET\",\"path\":\"$path\",\"status\":$status,\"ms\":$((RANDOM%90+4))}"
    sleep 0.$((RANDOM%6+4)); done"#;

#[test]
fn the_page_shows_and_changes_a_mesh_and_reports_the_loss_of_its_node() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    let tls = format!("0.0.0.0:{TLS_PORT}");
    let mesh = Mesh::of(vec![(host(), &["--api", &tls]), (host(), &["--api", &tls]), (host(), &[])]);
    let first = &mesh.nodes[0];
    create(first, &[&["--name", "web", "--global", "-p", "8080:8000", IMAGE], &SERVE[..]].concat());
    create(first, &["--name", "api", "--replicas", "2", IMAGE, "sh", "-c", API]);
    let token = first.shoal(["mesh", "token", "create", "--api"]).ok();
    let page = Page::open(&first.host, &mesh.client);
    let script = |name: &str| {
        page.script(name)
            .env("TLS_ADDRESS", format!("https://{}:{TLS_PORT}/", first.address))
            .env("SECOND_TLS_ADDRESS", format!("https://{}:{TLS_PORT}/", mesh.nodes[1].address))
            .env("READER_TOKEN", token.split_whitespace().last().expect("the command prints a token"))
            .env("NODE_PID", first.agent().to_string())
    };
    if let Some(folder) = std::env::var_os("SHOAL_SCREENSHOTS") {
        let _ = script("screenshots.mjs").arg(folder).ok();
    }
    print!("{}", script("mesh.mjs").ok());
}

#[test]
fn the_page_works_on_a_host_without_a_node() {
    if !integration::binaries::has_client("node") {
        return integration::skip("node");
    }
    let host = host();
    let client = Host::new("client");
    let _ = host.shoal(["load", "-i"]).arg(archive()).ok();
    print!("{}", Page::open(&host, &client).script("host.mjs").ok());
}

/// Returns a host that takes a sample every second.
pub(crate) fn host() -> Host {
    let host = Host::new("page");
    fs::write(host.root().join("config.toml"), "version = 1\n[observe]\ninterval = \"1s\"\n")
        .expect("the folder is writable");
    host
}

fn create(node: &Node, args: &[&str]) {
    let _ = node.shoal(["service", "create", "--detach", "--stop-grace-period", "0s"]).args(args).ok();
}

/// `shoal ui` on one host, forwarded to a client as `ssh -L` would do.
///
/// The browser needs a host of its own, because Chromium cancels its requests whenever a network
/// interface changes, and each new container adds one.
struct Page<'a> {
    server: &'a Host,
    client: &'a Host,
    processes: Vec<Child>,
}

impl<'a> Page<'a> {
    fn open(server: &'a Host, client: &'a Host) -> Self {
        let socket = server.root().join("forward.sock").display().to_string();
        let listen = format!("TCP-LISTEN:{UI_PORT},bind=127.0.0.1,fork,reuseaddr,backlog=64");
        let commands = [
            server.shoal(["ui", "--no-open", "--port", UI_PORT]),
            server
                .cmd("socat")
                .arg(format!("UNIX-LISTEN:{socket},fork,backlog=64"))
                .arg(format!("TCP:127.0.0.1:{UI_PORT}")),
            client.cmd("socat").arg(listen).arg(format!("UNIX-CONNECT:{socket}")),
        ];
        let processes = commands.iter().map(|command| command.command().spawn().expect("the program starts")).collect();
        let page = Self { server, client, processes };
        let fetch = client.cmd("curl").args(["--fail", "--noproxy", "*", &format!("http://127.0.0.1:{UI_PORT}/")]);
        eventually("the client reaches the page", PATIENCE, || fetch.run().status.success().then_some(()));
        page
    }

    fn script(&self, name: &str) -> Cmd {
        script(self.server, self.client, name)
    }
}

/// Returns the command that runs a script of `browser/` on `client`.
pub(crate) fn script(server: &Host, client: &Host, name: &str) -> Cmd {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let clients = integration::binaries::clients_folder();
    let packages = clients.join("page/node_modules");
    assert!(packages.exists(), "the packages for the browser are not installed; run: cargo xtask clients");
    (client.cmd(clients.join("bin/node")).arg(top.join("integration/suites/page/browser").join(name)))
        .env("PACKAGES", packages)
        .env("IMAGE", IMAGE)
        .env("BINARIES", binaries::folder())
        .env("SERVER_ROOT", server.root())
        .env("SERVER_NETNS", server.netns_path())
        .env("SCRATCH", client.root())
        .deadline(SCRIPT_PATIENCE)
}

impl Drop for Page<'_> {
    fn drop(&mut self) {
        for process in &mut self.processes {
            // A process that has ended already needs nothing more.
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}
