//! `shoal image serve` with users and projects, as docker, podman, crane, oras and cosign see it.

use crate::registry::place::{Process, SOON, busybox, noise};
use integration::{Cmd, Dockerd, Host, binaries, eventually};
use std::process::Stdio;

const AT: &str = "127.0.0.1:5000";
const PASSWORD: &str = "correct-horse-battery";

/// A webhook that fails once, and then appends each correctly signed event to a file.
const RECEIVER: &str = r#"
import hmac, http.server, sys
class Handler(http.server.BaseHTTPRequestHandler):
    status = 500
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        signature = "sha256=" + hmac.new(sys.argv[1].encode(), body, "sha256").hexdigest()
        if Handler.status == 200 and signature == self.headers["x-shoal-signature"]:
            with open(sys.argv[2], "ab") as events:
                events.write(body + b"\n")
        self.send_response(Handler.status)
        self.end_headers()
        Handler.status = 200
http.server.HTTPServer(("127.0.0.2", 8000), Handler).serve_forever()
"#;

struct Site {
    _processes: [Process; 2],
    host: Host,
    /// The token of a robot that pushes to `test`.
    robot: String,
}

fn spawn(command: &Cmd) -> Process {
    Process(command.command().stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
}

/// Splits a line into arguments, and puts the registry's address in place of `@/` and `@@`.
fn words(line: &str) -> Vec<String> {
    line.split(' ').map(|word| word.replace("@/", "@@/").replace("@@", AT)).collect()
}

#[track_caller]
fn has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in:\n{text}");
}

#[track_caller]
fn refused(command: &Cmd, cause: &str) {
    has(&command.run().expect_failure().stderr, cause);
}

impl Site {
    /// Creates the private projects `test` and `prod` and the public `open`. `anna` develops in
    /// `test` and `open`, `paul` in `prod`.
    fn new() -> Self {
        let host = Host::new("acct");
        let server = spawn(&host.shoal(words("image serve --listen @@ --webhook-allow 127.0.0.2")));
        let status = || host.cmd("curl").args(words("-so /dev/null -w %{http_code} @/v2/")).run().stdout;
        eventually("the registry is open without accounts", SOON, || (status() == "200").then_some(()));
        let shoal = |line: &str| host.shoal(words(line)).input(PASSWORD).ok();
        for line in [
            "user create anna --password-stdin",
            "user create paul --password-stdin",
            "project create test",
            "project create prod --storage 1m",
            "project create open --public",
            "project member add test anna --role developer",
            "project member add open anna --role developer",
            "project member add prod paul --role developer",
            "project immutable test v*",
            "project webhook add test inner http://localhost:5000/ --events push",
        ] {
            shoal(line);
        }
        assert_eq!(status(), "401");
        let secret = shoal("project webhook add test ci http://127.0.0.2:8000/");
        let events = host.root().join("events");
        let receiver = spawn(&host.cmd("python3").args(["-c", RECEIVER, secret.trim()]).arg(events));
        let robot = shoal("robot create test/ci --role developer").trim().to_owned();
        Self { _processes: [server, receiver], host, robot }
    }

    fn shoal(&self, line: &str) -> Cmd {
        self.host.shoal(words(line)).env("HOME", self.host.root())
    }

    /// Returns a command of crane, oras or cosign with the logins of `user`.
    fn client(&self, user: &str, line: &str) -> Cmd {
        let home = self.host.root().join(user);
        std::fs::create_dir_all(&home).unwrap();
        let words = words(line);
        let command = self.host.cmd(binaries::clients().join("bin").join(&words[0])).args(&words[1..]);
        command.folder(&home).env("HOME", &home).env("DOCKER_CONFIG", &home).env("COSIGN_PASSWORD", "")
    }

    fn docker(&self) {
        let dockerd = Dockerd::start_system(&self.host);
        let docker = |line: &str| dockerd.docker(words(line));
        let folder = self.host.root().join("large");
        std::fs::create_dir_all(&folder).unwrap();
        let (archive, _) = noise(&folder, 3, 700_000);
        let loadable = folder.join("docker.tar");
        let convert =
            Cmd::new(binaries::tool("skopeo", "skopeo")).args(["copy", &format!("oci-archive:{}", archive.display())]);
        convert.arg(format!("docker-archive:{}:noise:1", loadable.display())).ok();
        docker("load -q -i").arg(loadable).ok();
        for name in ["open/noise:1", "prod/noise:1"] {
            docker(&format!("tag noise:1 @/{name}")).ok();
        }
        refused(&docker("push @/open/noise:1"), "unauthorized");
        refused(&docker("login -u anna -p wrong @@"), "unauthorized");
        docker(&format!("login -u paul -p {PASSWORD} @@")).ok();
        refused(&docker("push @/prod/noise:1"), "exceeds the storage quota of project prod");
        docker(&format!("login -u anna -p {PASSWORD} @@")).ok();
        docker("push @/open/noise:1").ok();
        refused(&docker("push @/prod/noise:1"), "anna may not");
        has(&docker("search @/noise").ok(), "open/noise");
        docker("logout @@").ok();
        docker("rmi @/open/noise:1").ok();
        docker("pull -q @/open/noise:1").ok();
    }

    fn podman(&self) {
        let folder = self.host.root().join("podman");
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::write(folder.join("conf"), "[engine]\ncgroup_manager = \"cgroupfs\"\nevents_logger = \"file\"\n")
            .unwrap();
        let podman = |line: &str| {
            let podman = self.host.cmd(binaries::tool("podman", "podman")).env("CONTAINERS_CONF", folder.join("conf"));
            let podman =
                podman.arg("--root").arg(folder.join("storage")).arg("--runroot").arg(self.host.root().join("r"));
            podman
                .env("REGISTRY_AUTH_FILE", folder.join("auth.json"))
                .args(["--storage-driver", "vfs"])
                .args(words(line))
        };
        let loaded = podman("load -q -i").arg(busybox(&folder).0).ok();
        podman(&format!("login --tls-verify=false -u robot -p {} @@", self.robot)).ok();
        podman(&format!("push -q --tls-verify=false {} @/test/box:1", loaded.trim().rsplit(' ').next().unwrap())).ok();
        podman("pull -q --tls-verify=false @/test/box:1").ok();
        has(&podman("search --tls-verify=false @/box").ok(), "test/box");
        self.shoal("robot rm test/ci").ok();
        let _ = podman("pull -q --tls-verify=false @/test/box:1").run().expect_failure();
    }

    /// Pushes `test/api` with the tags `old`, `used`, `v1` and `new`, and signs or annotates them.
    fn crane_oras_and_cosign(&self) {
        let anna = |line: &str| self.client("anna", line);
        anna(&format!("crane auth login @@ -u anna -p {PASSWORD}")).ok();
        anna("cosign generate-key-pair").ok();
        let (archive, _) = busybox(&self.host.root().join("anna"));
        self.shoal("load -i").arg(archive).ok();
        refused(&self.shoal("push -q box:1 @/test/api:used"), "none are stored");
        self.shoal(&format!("push -q --creds anna:{PASSWORD} box:1 @/test/api:used")).ok();
        for tag in ["old", "v1", "new"] {
            anna(&format!("crane mutate @/test/api:used -l tag={tag} -t @/test/api:{tag}")).ok();
        }
        refused(&anna("crane tag @/test/api:new v1"), "immutable");
        let immutable = anna("crane digest @/test/api:v1").ok();
        refused(&anna(&format!("crane delete @/test/api@{}", immutable.trim())), "immutable");
        let sign = "cosign sign -y --key cosign.key --use-signing-config=false --tlog-upload=false";
        anna(&format!("{sign} @/test/api:used")).ok();
        anna(&format!("{sign} --new-bundle-format=false @/test/api:v1")).ok();
        for tag in ["old", "new"] {
            anna(&format!("oras attach --plain-http --artifact-type x/sbom @/test/api:{tag} cosign.pub")).ok();
        }
        self.client("paul", &format!("oras login --plain-http -u paul -p {PASSWORD} @@")).ok();
        refused(&self.client("paul", "oras discover --plain-http @/test/api:new"), "403");
        refused(&self.client("paul", "crane copy @/test/api:new @/prod/api:1"), "DENIED");
    }

    fn retention(&self) {
        let anna = |line: &str| self.client("anna", line);
        self.shoal(&format!("pull -q --creds anna:{PASSWORD} @/test/api:used")).ok();
        self.shoal("create --network none @/test/api:used").ok();
        has(&self.shoal("project retention test --keep-last [no]*=1").ok(), "the last 1 of [no]*");
        let tags = || anna("crane ls --omit-digest-tags @/test/api").ok().replace('\n', " ");
        let planned = self.shoal("registry retention --dry-run test").ok();
        assert!(planned.contains("old") && !planned.contains("used"), "{planned}");
        assert_eq!(tags(), "new old used v1 ");
        self.shoal("project retention test --keep-last 1 --every 1h").ok();
        eventually("scheduled retention deletes one tag", SOON, || (tags() == "new used v1 ").then_some(()));
        anna("cosign verify --key cosign.pub --insecure-ignore-tlog @/test/api:used").ok();
        anna("cosign verify --key cosign.pub --insecure-ignore-tlog --new-bundle-format=false @/test/api:v1").ok();
        has(&anna("oras discover --plain-http @/test/api:new").ok(), "x/sbom");
    }

    fn metrics(&self) -> String {
        let reports = std::fs::read_dir(self.host.root().join("run/reports")).unwrap();
        reports.flatten().filter_map(|report| std::fs::read_to_string(report.path()).ok()).collect()
    }
}

#[test]
fn real_clients_use_accounts_quotas_immutable_tags_retention_and_webhooks() {
    if !integration::binaries::has_client("cosign") {
        return integration::skip("cosign");
    }
    let site = Site::new();
    std::thread::scope(|scope| {
        scope.spawn(|| site.docker());
        scope.spawn(|| site.podman());
        site.crane_oras_and_cosign();
        site.retention();
    });
    let search = |flags: &str| site.shoal(&format!("search {flags} @/")).ok().replace(AT, "").replace('\n', " ");
    assert_eq!(search("-q"), "/open/noise ");
    assert_eq!(search(&format!("-q --creds anna:{PASSWORD}")), "/open/noise /test/api /test/box ");
    let left = || search(&format!("-q --creds paul:{PASSWORD}"));
    eventually("the refused push has left nothing", SOON, || (left() == "/open/noise ").then_some(()));

    let events = || std::fs::read_to_string(site.host.root().join("events")).ok();
    let events = eventually("the webhook gets the deletion", SOON, || {
        events().filter(|all| all.contains("\"old\"],") && all.contains("\"delete\""))
    });
    has(&events, r#""user":"user anna","project":"test","repository":"test/api","tags":["used"]"#);
    let failing = format!(r#"shoal_registry_webhook_failing{{listen="{AT}",project="test",webhook="inner"}} 1"#);
    eventually("the webhook to the host itself is reported", SOON, || site.metrics().contains(&failing).then_some(()));
    let entries = || site.shoal("events --filter type=audit --since 1h --until 0s").ok();
    let audit = entries();
    std::fs::remove_file(site.host.root().join("run/events.jsonl")).unwrap();
    assert_eq!(entries().lines().count(), audit.lines().count(), "a reboot keeps the audit entries");
    for entry in ["push image test/api:new@sha256:", "delete image test/api:old", "exceed the quota", "who=retention"] {
        has(&audit, entry);
    }
}
