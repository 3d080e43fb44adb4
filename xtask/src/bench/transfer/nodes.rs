//! Times the way of an image to the nodes of another site, beside curl and libtorrent.
//!
//! The layer is random, so that neither compression nor deltas help. Our time runs from the start
//! of `service create` until each store has the image, and so includes the scheduling.

use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, Rig, ip, until};
use crate::shell::{self, Result, output};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

const LIBTORRENT: &str = "libtorrent==2.1.1";
const WITHIN: Duration = Duration::from_secs(300);
const IMAGE: &str = "localhost/bench:1";

#[derive(Clone, Copy)]
enum Link {
    /// The rate of each host in each direction, and its burst, as `tc` takes them.
    Rate(&'static str, &'static str),
    /// The delay of the first host in each direction, in milliseconds.
    Delay(u32),
}

/// The name, the number of receivers, the bytes of the layer, the link, and the goal against curl.
const CASES: [(&str, usize, u64, Link, f64); 4] = [
    ("nodes/3-receivers", 3, 32_000_000, Link::Rate("40mbit", "64kb"), 1.5),
    ("nodes/8-receivers", 8, 32_000_000, Link::Rate("40mbit", "64kb"), 1.5),
    ("nodes/round-trip-100ms", 1, 32_000_000, Link::Delay(50), 1.3),
    ("nodes/128kbit", 1, 1_000_000, Link::Rate("128kbit", "4kb"), 1.2),
];

pub(super) fn run(is_wanted: impl Fn(&str) -> bool, figures: &mut Figures) -> Result<()> {
    for (name, receivers, bytes, link, goal) in CASES.into_iter().filter(|(name, ..)| is_wanted(name)) {
        let mut rig = Rig::on_lan(receivers + 1)?;
        rig.nodes.iter_mut().try_for_each(Node::unshare_mounts)?;
        shape(&rig, link)?;
        let script = r#"cd "$0" && head -c "$1" /dev/urandom > blob && tar -cf layer.tar blob"#;
        output("sh", &["-c", script, &rig.folder.to_string_lossy(), &bytes.to_string()])?;
        let [curl, copy] = curl(&rig)?;
        let torrent = (receivers > 1).then(|| torrent(&rig)).transpose()?;
        let [ours, crossed] = ours(&rig)?;
        figures.ratio(name, "s", ours, "curl", curl, Some(goal));
        if let Some(torrent) = torrent {
            figures.ratio(name, "s", ours, "libtorrent", torrent, Some(1.0));
            figures.ratio(&format!("{name}/crossed"), "MB", crossed / 1e6, "curl", copy / 1e6, Some(1.1));
        }
    }
    Ok(())
}

fn shape(rig: &Rig, link: Link) -> Result<()> {
    match link {
        Link::Rate(rate, burst) => (0..rig.nodes.len()).try_for_each(|at| rig.limit(at, rate, burst)),
        Link::Delay(ms) => rig.delay_first(ms),
    }
}

/// Runs `work`, and returns its seconds and the bytes that the first host has sent meanwhile.
fn measured(rig: &Rig, work: impl FnOnce() -> Result<()>) -> Result<[f64; 2]> {
    let sent = || {
        let text = ip(&format!("-n {} -s -j link show dev eth0", rig.nodes[0].netns))?;
        let links: serde_json::Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        links[0]["stats64"]["tx"]["bytes"].as_f64().ok_or_else(|| "ip has no count of bytes".to_owned())
    };
    let before = sent()?;
    let began = Instant::now();
    work()?;
    Ok([began.elapsed().as_secs_f64(), sent()? - before])
}

fn curl(rig: &Rig) -> Result<[f64; 2]> {
    let mut server = rig.nodes[0].inside("python3");
    server.args(["-m", "http.server", "--directory"]).arg(&rig.folder).stdout(Stdio::null()).stderr(Stdio::null());
    let mut server = server.spawn().map_err(|error| format!("python3: {error}"))?;
    let url = format!("http://{}:8000/blob", rig.nodes[0].address);
    let get = |flags: &str| {
        let status = rig.nodes[1].inside("curl").args([flags, "--noproxy", "*", "-o", "/dev/null", &url]).status();
        status.is_ok_and(|status| status.success())
    };
    until(WITHIN, || get("-sfI"));
    let figures = measured(rig, || get("-sf").then_some(()).ok_or_else(|| "curl failed".to_owned()));
    let _ = (server.kill(), server.wait());
    figures
}

fn torrent(rig: &Rig) -> Result<f64> {
    let library = shell::target().join("bench/libtorrent");
    if !library.exists() {
        output("pip", &["install", "-q", "--target", &library.to_string_lossy(), LIBTORRENT])?;
    }
    let failed = |error: std::io::Error| format!("libtorrent: {error}");
    let line = |child: &mut Child| {
        let line = BufReader::new(child.stdout.as_mut().expect("it is piped")).lines().next();
        line.ok_or("libtorrent has ended")?.map(drop).map_err(failed)
    };
    let mut children = Vec::new();
    for (at, node) in rig.nodes.iter().enumerate() {
        let folder = if at == 0 { rig.folder.clone() } else { rig.folder.join(format!("torrent{at}")) };
        let mut command = node.inside("python3");
        command.env("PYTHONPATH", &library).args(["-W", "ignore", "-c", include_str!("torrent.py")]);
        command.args([rig.folder.join("blob.torrent"), folder]).args(rig.nodes[..at].iter().map(|node| &node.address));
        children.push(command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(failed)?);
        line(&mut children[at])?;
    }
    let [seconds, _] = measured(rig, || {
        children
            .iter_mut()
            .try_for_each(|child| writeln!(child.stdin.as_mut().expect("it is piped")))
            .map_err(failed)?;
        children.iter_mut().try_for_each(line)
    })?;
    children.iter_mut().try_for_each(|child| child.kill().and_then(|()| child.wait().map(drop))).map_err(failed)?;
    Ok(seconds)
}

fn ours(rig: &Rig) -> Result<[f64; 2]> {
    let (holder, receivers) = rig.nodes.split_first().expect("the rig has nodes");
    holder.shoal(&["import", &rig.folder.join("layer.tar").to_string_lossy(), IMAGE])?;
    holder.up_at(None, Some("a"))?;
    let token = holder.shoal(&["mesh", "token", "create", "--role", "member"])?;
    receivers.iter().try_for_each(|node| node.up_at(token.split_whitespace().last(), Some("b")))?;
    if !until(WITHIN, || rig.nodes.iter().all(|node| node.alive() == Some(rig.nodes.len()))) {
        return Err("the mesh did not form".to_owned());
    }
    // The image has no program, so the instances fail once it has arrived.
    let create = ["service", "create", "-d", "--name", "bench", "--mode", "global", "--restart-condition", "none"];
    let has_image = |node: &Node| {
        std::fs::read_to_string(node.root.join("data/images/index.json")).is_ok_and(|index| index.contains("/bench"))
    };
    measured(rig, || {
        holder.shoal(&[&create[..], &["--constraint", "node.name != n1", IMAGE, "/none"]].concat())?;
        until(WITHIN, || receivers.iter().all(has_image))
            .then_some(())
            .ok_or_else(|| "the image did not arrive".to_owned())
    })
}
