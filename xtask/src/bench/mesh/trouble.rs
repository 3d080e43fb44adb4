//! Injects faults into a mesh: saturated links, packet loss, stalled hosts and a partition.
//! Measures false failure reports and recovery time.

use super::rig::{Rig, until};
use super::{LONGEST, ms, number, verdict};
use crate::bench::figure::Figures;
use crate::shell::{Result, output};
use nix::sched::{CloneFlags, setns};
use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Duration of each fault.
const LASTS: Duration = Duration::from_secs(20);
/// Bandwidth limit of a saturated link.
const RATE: &str = "20mbit";
/// Destination port of the bulk traffic.
const BULK: u16 = 9_999;
/// Number of hosts stalled at once, and number of rounds.
const STALLED: (usize, usize) = (4, 3);

/// Runs all fault scenarios in sequence.
pub(super) fn all(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    let events = rig.listen("/v1/events", verdict)?;
    let downs = || events.count(|(_, event)| event.ends_with(" down"));
    events.forget();
    let carried = full_links(rig)?;
    figures.bound(&format!("g2_false_downs_while_links_are_full_{count}"), "", number(downs()), 0.0);
    println!(
        "note saturated links carried {:.0} Mbit/s on average",
        number(carried) * 8.0 / 1e6 / LASTS.as_secs_f64() / number(count as u64)
    );
    for (loss, goal) in [(10, 0.0), (50, 1.0)] {
        events.forget();
        let rule = format!("numgen random mod 1000 < {loss} drop");
        rules(rig, &rule)?;
        std::thread::sleep(LASTS);
        rules(rig, "")?;
        figures.bound(&format!("g2_false_downs_at_{}_percent_loss_{count}", loss / 10), "", number(downs()), goal);
    }
    let mut wrong = 0;
    for round in 0..STALLED.1 {
        events.forget();
        let victims: Vec<_> = (0..STALLED.0).map(|n| &rig.nodes[(1 + round * 7 + n * 11) % count]).collect();
        victims.iter().for_each(|node| node.signal(nix::sys::signal::Signal::SIGSTOP));
        std::thread::sleep(Duration::from_secs(3));
        victims.iter().for_each(|node| node.signal(nix::sys::signal::Signal::SIGCONT));
        std::thread::sleep(Duration::from_secs(3));
        let mut verdicts: Vec<String> = events.words(|(_, event)| event.ends_with(" down"));
        verdicts.sort();
        verdicts.dedup();
        wrong += verdicts.len();
    }
    let stalls = STALLED.0 * STALLED.1;
    figures.bound(
        &format!("g2_stalls_of_3_s_called_down_percent_of_{stalls}"),
        "%",
        number(wrong as u64) * 100.0 / number(stalls as u64),
        3.0,
    );
    halves(rig, figures)
}

/// Replaces the rules of the router's forward chain, which all traffic between hosts passes.
fn rules(rig: &Rig, rules: &str) -> Result<()> {
    let text = format!(
        "table ip trouble {{}}\ndelete table ip trouble\ntable ip trouble {{\n chain passing {{\n type filter hook forward priority 0;\n {rules}\n }}\n}}\n"
    );
    let file = rig.folder.join("trouble.nft");
    std::fs::write(&file, text).map_err(|error| format!("{}: {error}", file.display()))?;
    output("ip", &["netns", "exec", &rig.switch, "nft", "-f", &file.to_string_lossy()]).map(drop)
}

/// Partitions the mesh in half, writes on both sides, and measures how long the nodes take to
/// converge after the partition heals.
fn halves(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    let one: Vec<&str> = rig.nodes[..count / 2].iter().map(|node| node.address.as_str()).collect();
    let one = one.join(", ");
    rules(
        rig,
        &format!(
            "ip saddr {{ {one} }} ip daddr != {{ {one} }} drop\n ip saddr != {{ {one} }} ip daddr {{ {one} }} drop"
        ),
    )?;
    std::thread::sleep(LASTS);
    for (at, side) in [(0, "one"), (count - 1, "other")] {
        rig.nodes[at].put(&format!("halves/{side}"))?;
    }
    rules(rig, "")?;
    let began = Instant::now();
    let equal = until(LONGEST, || {
        let first = rig.nodes[0].root();
        first.is_some() && rig.nodes.iter().all(|node| node.root() == first)
    });
    let took = if equal { began.elapsed() } else { LONGEST };
    figures.bound(&format!("g13_equal_after_a_heal_ms_{count}"), "ms", ms(took), 5_000.0);
    if !until(LONGEST, || rig.nodes.iter().all(|node| node.alive() == Some(count))) {
        return Err("the nodes did not reconnect after the partition healed".into());
    }
    Ok(())
}

/// Saturates all links by having each host send to the next. Returns the number of bytes received.
fn full_links(rig: &Rig) -> Result<u64> {
    let stop = Arc::new(AtomicBool::new(false));
    let carried = Arc::new(AtomicU64::new(0));
    for number in 1..=rig.nodes.len() {
        let shape =
            format!("-n {} qdisc replace dev p{number} root tbf rate {RATE} burst 32k latency 50ms", rig.switch);
        output("tc", &shape.split(' ').collect::<Vec<_>>())?;
    }
    let mut workers = Vec::new();
    for (at, node) in rig.nodes.iter().enumerate() {
        let netns = format!("/run/netns/{}", node.netns);
        let next = (rig.nodes[(at + 1) % rig.nodes.len()].address.clone(), BULK);
        let stop = Arc::clone(&stop);
        let carried = Arc::clone(&carried);
        workers.push(std::thread::spawn(move || -> Result<()> {
            let file = File::open(&netns).map_err(|error| format!("{netns}: {error}"))?;
            setns(file, CloneFlags::CLONE_NEWNET).map_err(|error| format!("{netns}: {error}"))?;
            let listener = TcpListener::bind(("0.0.0.0", BULK)).map_err(|error| format!("{netns}: {error}"))?;
            std::thread::spawn(move || {
                let Ok((mut stream, _)) = listener.accept() else { return };
                let mut buffer = vec![0; 64 << 10];
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    carried.fetch_add(length as u64, Ordering::Relaxed);
                }
            });
            let mut stream = None;
            until(Duration::from_secs(10), || {
                stream = TcpStream::connect((next.0.as_str(), next.1)).ok();
                stream.is_some()
            });
            let mut stream = stream.ok_or("failed to connect to the next host's bulk port")?;
            let piece = vec![0; 64 << 10];
            while !stop.load(Ordering::Relaxed) && stream.write_all(&piece).is_ok() {}
            Ok(())
        }));
    }
    std::thread::sleep(LASTS);
    stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.join().map_err(|_| "a bulk sender thread panicked")??;
    }
    for number in 1..=rig.nodes.len() {
        let shape = format!("-n {} qdisc del dev p{number} root", rig.switch);
        output("tc", &shape.split(' ').collect::<Vec<_>>())?;
    }
    Ok(carried.load(Ordering::Relaxed))
}
