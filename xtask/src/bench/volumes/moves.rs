//! Measures the downtime and the duration of `node drain --move-volumes`.
//!
//! The downtime runs from the last answer of the old replica to the first answer of the new one.
//! The client asks the published port of a node that is not drained.

use super::Options;
use crate::bench::figure::Figures;
use crate::bench::mesh::rig::{Node, until};
use crate::bench::observe::rig::{IMAGE, median};
use crate::bench::services::cluster::{Cluster, Contender};
use crate::shell::{self, Result};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The highest downtime in seconds. It is a tenth of the time that it took to stop the replica and
/// then copy the default data set.
const GOAL: f64 = 1.5;
const PORT: u16 = 20_000;
const PATIENCE: Duration = Duration::from_secs(600);
const ASK_EVERY: Duration = Duration::from_millis(5);
/// The client's timeout. A downtime appears longer by up to twice this.
const ANSWER_WITHIN: Duration = Duration::from_millis(50);
/// The time for which the service writes before the drain.
const REST: Duration = Duration::from_secs(3);

/// Serves an id that is new with each start. Ten times a second, it rewrites the next 64 KiB of
/// two files, which have `$0` such blocks.
const SERVICE: &str = r#"trap exit TERM; mkdir /www; cat /proc/sys/kernel/random/uuid > /www/id; httpd -h /www
while :; do
    for name in /data/file-0 /data/file-1; do
        [ -e /data/filled ] && dd if=/dev/urandom of=$name bs=64k count=1 seek=$((n % $0)) conv=notrunc 2>/dev/null
    done
    n=$((n + 1)); sleep 0.1 & wait $!
done"#;

pub(super) fn run(options: &Options, figures: &mut Figures) -> Result<()> {
    let program = std::path::absolute(shell::bin_dir().join("shoal"));
    let mesh = Contender::Mesh(program.map_err(|error| format!("failed to find a program: {error}"))?);
    let mut downtimes = Vec::new();
    let mut totals = Vec::new();
    for _ in 0..options.rounds {
        let (downtime, total) = measure(options, &Cluster::new(&mesh, 3)?)?;
        println!("move: the service was down for {downtime:.3} s of {total:.3} s");
        downtimes.push(downtime);
        totals.push(total);
    }
    figures.bound("move-downtime", "s", median(&downtimes), GOAL);
    figures.value("move-duration", "s", median(&totals));
    Ok(())
}

/// Moves the service once. Returns its downtime, and the time from the command to its end.
fn measure(options: &Options, cluster: &Cluster<'_>) -> Result<(f64, f64)> {
    let nodes = cluster.nodes();
    let create = format!("service create --name db -p {PORT}:80 --mount type=volume,source=data,target=/data");
    let blocks = (options.file_bytes() >> 16).max(1).to_string();
    nodes[0].shoal(&create.split(' ').chain([IMAGE, "sh", "-c", SERVICE, &blocks]).collect::<Vec<_>>())?;
    let folder = |node: &Node| node.root.join("data/volumes/data/_data");
    until(PATIENCE, || nodes.iter().any(|node| folder(node).exists()));
    let home = nodes.iter().find(|node| folder(node).exists()).ok_or("failed to start the service")?;
    let other = nodes.iter().find(|node| node.name != home.name).expect("there are three nodes");
    options.fill(&folder(home))?;
    std::fs::write(folder(home).join("filled"), "").map_err(|error| format!("failed to start the writer: {error}"))?;
    std::thread::sleep(REST);
    let has_failed = AtomicBool::new(false);
    let began = Instant::now();
    let (downtime, ended) = std::thread::scope(|scope| {
        let client = scope.spawn(|| cluster.rig.nodes[0].enter().and_then(|()| watch(other, &has_failed)));
        let drained = other.shoal(&["node", "drain", "--move-volumes", &home.name]);
        drained.inspect_err(|_| has_failed.store(true, Ordering::Relaxed))?;
        client.join().expect("the client does not panic")
    })?;
    // The old copy must equal the new one, apart from the files that the service goes on writing.
    let new = nodes.iter().find(|node| folder(node).exists()).ok_or("the volume is on no node")?;
    let compare = r#"diff -r -x file-0 -x file-1 "$0"/data/volumes/data.moved-*/_data "$1""#;
    shell::output("sh", &["-c", compare, &home.root.to_string_lossy(), &folder(new).to_string_lossy()])?;
    Ok((downtime.as_secs_f64(), (ended - began).as_secs_f64()))
}

/// Asks until another replica answers. Returns the gap between the two, and its end.
fn watch(node: &Node, has_failed: &AtomicBool) -> Result<(Duration, Instant)> {
    let began = Instant::now();
    let mut last = None::<(String, Instant)>;
    while began.elapsed() < PATIENCE && !has_failed.load(Ordering::Relaxed) {
        match (ask(node), &last) {
            (Some(id), Some((old, at))) if id != *old => return Ok((at.elapsed(), Instant::now())),
            (Some(id), _) => last = Some((id, Instant::now())),
            (None, _) => {}
        }
        std::thread::sleep(ASK_EVERY);
    }
    Err("failed to measure a move: no new replica has answered".to_owned())
}

/// Returns the id of the replica that answers.
fn ask(node: &Node) -> Option<String> {
    let mut stream =
        TcpStream::connect_timeout(&SocketAddr::new(node.address.parse().ok()?, PORT), ANSWER_WITHIN).ok()?;
    stream.set_read_timeout(Some(ANSWER_WITHIN)).ok()?;
    stream.write_all(b"GET /id HTTP/1.0\r\n\r\n").ok()?;
    let mut text = String::new();
    stream.read_to_string(&mut text).ok()?;
    let (head, id) = text.split_once("\r\n\r\n")?;
    (head.contains(" 200 ") && id.ends_with('\n')).then(|| id.to_owned())
}
