//! Tests continuous image mirroring from one registry to another during a node failure, a network
//! outage and a full destination disk. A tag must never appear in the destination before all of its
//! blobs.

use crate::mesh::rig::{Mesh, Node, PATIENCE, noise};
use integration::{Cmd, Host, Scratch, eventually, unchanged};
use std::net::Ipv4Addr;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const SLOW: Duration = Duration::from_secs(60);

const ACCEPT: &str = "Accept: application/vnd.oci.image.manifest.v1+json";

/// A registry on a host of its own.
struct Registry {
    host: Host,
    address: Ipv4Addr,
    process: Child,
}

impl Registry {
    /// Starts shoal's registry on a new host, with a tmpfs of `mebibytes` MiB as storage.
    fn new(mesh: &Mesh, mebibytes: u32) -> Self {
        let host = Host::new("registry");
        let address = mesh.lan.plug(&host);
        let data = host.root().join("data");
        std::fs::create_dir_all(&data).expect("writable");
        let size = format!("size={mebibytes}m");
        let _ = Cmd::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(&data).ok();
        let listen = format!("{address}:5000");
        let serve = host.shoal(["image", "serve", "--listen", &listen]);
        let process = serve.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("shoal starts");
        let registry = Self { host, address, process };
        eventually("the registry answers", PATIENCE, || {
            mesh.nodes[0].host.cmd("curl").args(["-sf", &registry.url("")]).run().status.success().then_some(())
        });
        registry
    }

    fn url(&self, path: &str) -> String {
        format!("http://{}:5000/v2/{path}", self.address)
    }

    fn name(&self) -> String {
        format!("{}:5000/shop/web", self.address)
    }

    /// Returns the digest of a tag, queried from the registry's own host.
    fn digest(&self, tag: &str) -> Option<String> {
        let url = self.url(&format!("shop/web/manifests/{tag}"));
        let out = self.host.cmd("curl").args(["-sfI", "-H", ACCEPT, &url]).run();
        let line = out.stdout.lines().find(|line| line.to_ascii_lowercase().starts_with("docker-content-digest:"))?;
        Some(line.split_once(':')?.1.trim().to_owned())
    }

    fn sent(&self) -> u64 {
        let text = self.host.cmd("ip").args(["-s", "-j", "link", "show", "dev", "eth0"]).ok();
        let links: serde_json::Value = serde_json::from_str(&text).expect("ip prints JSON");
        links[0]["stats64"]["tx"]["bytes"].as_u64().expect("a count")
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        let _ = Cmd::new("umount").arg("-l").arg(self.host.root().join("data")).attempt();
    }
}

/// A registry process on a node's host, killed on drop.
struct Served(Child);

impl Served {
    fn end(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        self.end();
    }
}

/// Pushes an image of `mebibytes` MiB and returns its digest.
fn push(node: &Node, registry: &Registry, tag: &str, mebibytes: usize) -> String {
    let scratch = Scratch::new("pushed");
    let name = format!("{}:{tag}", registry.name());
    let archive = noise(scratch.path(), &name, mebibytes);
    let _ = node.shoal(["load", "-i"]).arg(archive).ok();
    let _ = node.shoal(["push", "-q", &name]).deadline(SLOW).ok();
    registry.digest(tag).expect("it was pushed")
}

fn status(node: &Node) -> serde_json::Value {
    node.json(&["image", "mirror", "status", "web"])[0].clone()
}

#[test]
fn mirror_survives_node_failure_network_outage_and_full_disk() {
    let mesh = Mesh::with(&[&["--site", "a"], &["--site", "b"], &["--site", "b"]]);
    let near = Registry::new(&mesh, 256);
    let far = Registry::new(&mesh, 72);
    let first = &mesh.nodes[0];
    let equal = |tag: &str, digest: &str| {
        eventually(&format!("{tag} is at the far site"), SLOW, || {
            (far.digest(tag).as_deref() == Some(digest)).then_some(())
        });
    };

    // Check that the mirror copies both the tags that already exist and those pushed later.
    let one = push(first, &near, "v1", 1);
    let from = near.name();
    let to = far.name();
    let add = ["image", "mirror", "add", "web", &from, &to, "--every", "1s", "--site", "b"];
    let _ = first.shoal(add).ok();
    let again = first.shoal(add).run().expect_code(5);
    assert!(again.stderr.contains("mirror web exists"), "{}", again.stderr);
    equal("v1", &one);
    let pushed = Instant::now();
    let two = push(first, &near, "v2", 1);
    equal("v2", &two);
    println!("a push was at the far site {:?} after it began", pushed.elapsed());
    for node in &mesh.nodes {
        let listed = eventually("the mirror is listed as equal", PATIENCE, || {
            let listed = node.shoal(["image", "mirror", "ls"]).ok();
            listed.contains(" equal ").then_some(listed)
        });
        assert!(listed.contains(&from) && listed.contains(&to), "{listed}");
    }

    // Kill the node that is mirroring the image in the middle of the transfer. Another node must
    // finish the copy, and must write the tag only after all blobs.
    let limit = ["qdisc", "add", "dev", "eth0", "root", "tbf", "rate", "6mbit", "burst", "64kb", "latency", "100ms"];
    // This closure removes the `tc` bandwidth limit again. The limit makes an image transfer last
    // long enough for the test to interrupt it.
    let full_speed = || {
        let _ = near.host.cmd("tc").args(["qdisc", "del", "dev", "eth0", "root"]).ok();
    };
    let _ = near.host.cmd("tc").args(limit).ok();
    let before = near.sent();
    let three = push(first, &near, "v3", 12);
    let begun = |before: u64| {
        eventually("some of it has been sent", SLOW, || (near.sent() > before + (2 << 20)).then_some(()));
    };
    begun(before);
    let name = eventually("the status names the copying node", PATIENCE, || {
        let status = status(first);
        status["state"]["running"].as_bool()?.then(|| status["node_name"].as_str().map(str::to_owned))?
    });
    eventually("the status shows the progress", PATIENCE, || {
        first.shoal(["image", "mirror", "status", "web"]).ok().contains(" left)").then_some(())
    });
    let steward = mesh.nodes.iter().find(|node| node.name == name).expect("a node of the mesh");
    assert_ne!(steward.name, "n1", "only the far site's nodes do it");
    assert_eq!(far.digest("v3"), None, "the tag must be written last");
    mesh.lan.cable(steward.plug, false);
    steward.kill();
    let killed = Instant::now();
    full_speed();
    equal("v3", &three);
    println!("the copying node was killed: equal after {:?}", killed.elapsed());
    let _ = near.host.cmd("tc").args(limit).ok();
    mesh.lan.cable(steward.plug, true);
    steward.up(None);

    // Disconnect the source mid-transfer, then reconnect it.
    let before = near.sent();
    let four = push(first, &near, "v4", 12);
    begun(before);
    mesh.lan.cable(5, false);
    unchanged("the tag on the destination", Duration::from_secs(3), || far.digest("v4"));
    assert_eq!(far.digest("v4"), None);
    mesh.lan.cable(5, true);
    full_speed();
    equal("v4", &four);

    // Push an image that does not fit on the destination registry's disk. The mirror must report
    // the error and must not write the tag. Once there is space, it must finish the copy.
    let five = push(first, &near, "v5", 48);
    eventually("the mirror says what is wrong", SLOW, || {
        let status = status(first);
        let text = status["state"]["report"]["reasons"].to_string() + &status["state"]["error"].to_string();
        (text.contains("v5") && text.contains("full")).then_some(())
    });
    assert_eq!(far.digest("v5"), None);
    let _ = Cmd::new("mount").args(["-o", "remount,size=128m"]).arg(far.host.root().join("data")).ok();
    equal("v5", &five);

    // A registry that runs on a mesh node notifies the node of each push. The image must therefore
    // be mirrored promptly, even though this mirror polls only once an hour.
    let source = format!("{}:5000", first.address);
    let serve = first.shoal(["image", "serve", "--listen", &source]);
    let mut own = Served(serve.command().stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("shoal starts"));
    let listed = first.host.cmd("curl");
    let listed = listed.args([
        "-sf",
        "--retry",
        "50",
        "--retry-connrefused",
        "--retry-delay",
        "1",
        &format!("http://{source}/v2/"),
    ]);
    let _ = listed.deadline(PATIENCE).ok();
    let reads = format!("{source}/shop/web");
    let writes = format!("{}:5000/shop/told", near.address);
    let add = ["image", "mirror", "add", "told", &reads, &writes, "--every", "1h", "--tls-verify=false"];
    let _ = first.shoal(add).ok();
    let report = |tag: &str| {
        let scratch = Scratch::new("told");
        let name = format!("{reads}:{tag}");
        let _ = first.shoal(["load", "-i"]).arg(noise(scratch.path(), &name, 1)).ok();
        let _ = first.shoal(["push", "-q", "--tls-verify=false", &name]).deadline(SLOW).ok();
        let pushed = Instant::now();
        let url = near.url(&format!("shop/told/manifests/{tag}"));
        eventually(&format!("{tag} is at the other registry"), SLOW, || {
            near.host.cmd("curl").args(["-sfI", "-H", ACCEPT, &url]).run().status.success().then_some(())
        });
        println!("a push that was told of was at the other registry after {:?}", pushed.elapsed());
    };
    report("one");
    report("two");
    own.end();
    let _ = first.shoal(["image", "mirror", "rm", "told"]).ok();

    let _ = mesh.nodes[2].shoal(["image", "mirror", "rm", "web"]).ok();
    let gone = first.shoal(["image", "mirror", "status", "web"]).run().expect_failure();
    assert!(gone.stderr.contains("no mirror web"), "{}", gone.stderr);
    assert_eq!(far.digest("v1").as_deref(), Some(one.as_str()), "mirrored tags must remain");
}
