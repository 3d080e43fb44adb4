//! Benchmarks a mesh of real processes, with one node per network namespace and a router between
//! them.
//!
//! The benchmark runs first without added latency, then with WAN latency, and finally with `serf`
//! agents for comparison. For each of the project's numbered performance goals (G1, G2, …), it
//! prints a result or the reason why there is none. Results for 1,000 nodes come from the
//! simulator.

pub(super) mod far;
pub(super) mod rig;
mod serf;
mod trouble;

use super::figure::Figures;
use crate::shell::Result;
use rig::{Node, Rig};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of nodes to kill, one at a time, when measuring failure detection. Each surviving node
/// contributes one detection time per kill.
const DEATHS: usize = 4;
/// Number of writes whose propagation is timed.
const CHANGES: usize = 8;
/// The mesh counts as idle after this long without replication traffic. The value exceeds the 30 s
/// interval between a node's load reports.
const QUIET: Duration = Duration::from_secs(35);
/// Maximum time to wait for the mesh to become idle. Nodes keep publishing load reports for about
/// 90 s after any activity.
const SETTLES: Duration = Duration::from_secs(180);
/// Duration over which the resource usage of an idle mesh is measured.
const REST: Duration = Duration::from_secs(20);
/// Maximum number of attempts to measure an idle mesh. An attempt is repeated if any data was
/// replicated during it.
const RESTS_MAX: usize = 3;
/// Per-packet size of the Ethernet, IP and TCP headers, including TCP timestamps.
const PACKET_OVERHEAD: u64 = 14 + 20 + 32;
/// Timeout for each step of the benchmark. A step that times out is reported with this duration.
const LONGEST: Duration = Duration::from_secs(90);

/// Number of entries in the mesh's key-value store while idle resource usage is measured.
const KEYS: usize = 5_000;
/// Number of concurrent clients that write the keys.
const WRITERS: usize = 64;
/// The project's numbered performance goals that this benchmark does not measure, each with a note
/// on where it is covered instead.
const ELSEWHERE: [(&str, &str); 6] = [
    ("g9_reservations_a_second", "needs containers; `cargo xtask sim --figures` measures placement alone"),
    ("g11_duplicates", "needs containers; checked by `cargo xtask sim --services --seeds N`"),
    ("g12_node_killed_to_routed", "needs containers; measured by `cargo xtask soak kills`"),
    ("g13_names_and_replicas_after_a_heal", "needs containers; measured by the `mesh` test suite"),
    ("g17_messages_of_a_new_table", "see the test older_nodes_forward_rows_of_a_newer_version_unchanged"),
    ("g20_bytes_of_an_operation", "see the simulator test a_single_operation_causes_no_message_storm"),
];

/// Runs the benchmark on `--nodes N` nodes (default 50).
///
/// `--no-serf` skips the comparison and `--no-sim` skips the simulation. `--json FILE` saves the
/// results of the real processes.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let mut figures = Figures::default();
    let measured = measure(args, &mut figures);
    if let Some(path) = super::value(args, "--json") {
        std::fs::write(path, figures.json()?).map_err(|error| format!("write {path}: {error}"))?;
    }
    measured
}

fn measure(args: &[String], figures: &mut Figures) -> Result<()> {
    let count = super::value(args, "--nodes");
    let count: usize = count.map_or(Ok(50), |text| text.parse().map_err(|_| format!("--nodes {text:?}")))?;
    if !(5..=200).contains(&count) {
        return Err("--nodes must be between 5 and 200".into());
    }
    let has = |flag: &str| args.iter().any(|arg| arg == flag);
    let began = Instant::now();
    let mut rig = Rig::new(count)?;
    joins(&mut rig, figures)?;
    fill(&rig)?;
    rest(&rig, figures);
    changes(&rig, "lan", figures)?;
    trouble::all(&rig, figures)?;
    poison(&rig, figures)?;
    let ours = deaths(&mut rig, "lan", DEATHS, 4_000.0, figures)?;
    apart(&mut rig, figures)?;
    eviction(&rig, figures)?;
    rig.end_nodes();
    let name = format!("g1_death_known_p99_ms_{count}");
    match if has("--no-serf") { Err("skipped (--no-serf)".into()) } else { serf::deaths(&rig, DEATHS) } {
        Ok(mut theirs) => figures.ratio(&name, "ms", ours, "serf", p99(&mut theirs), Some(1.0)),
        Err(reason) => figures.unmeasured(&name, &reason),
    }
    drop(rig);
    println!("note the benchmark with real nodes took {:.0} s", began.elapsed().as_secs_f64());
    for (name, reason) in ELSEWHERE {
        figures.unmeasured(name, reason);
    }
    simulated(!has("--no-sim"), figures)
}

/// Runs the simulator, which prints its results for a mesh of 1,000 nodes.
fn simulated(wanted: bool, figures: &mut Figures) -> Result<()> {
    let program = crate::shell::target().join("release/sim");
    let reason = match (wanted, program.exists()) {
        (true, true) => {
            let mut command = std::process::Command::new(program);
            command.arg("--figures");
            return crate::shell::status(command);
        }
        (true, false) => "the simulator is not built; run: cargo xtask sim --figures",
        (false, _) => "skipped (--no-sim)",
    };
    figures.unmeasured("simulated_figures_1000", reason);
    Ok(())
}

/// Writes keys through many nodes concurrently, so that idle nodes hold a realistic amount of data.
fn fill(rig: &Rig) -> Result<()> {
    let began = Instant::now();
    std::thread::scope(|scope| {
        let write = |writer: usize| {
            move || {
                (writer..KEYS).step_by(WRITERS).try_for_each(|key| {
                    rig.nodes[writer % rig.nodes.len()]
                        .put_now(&format!("rest/{key}"), "a value of some thirty characters")
                })
            }
        };
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(write(writer))).collect();
        writers.into_iter().try_for_each(|writer| writer.join().map_err(|_| "a writer thread panicked")?)
    })?;
    println!("note {KEYS} keys were written in {:.1} s", began.elapsed().as_secs_f64());
    let all = |node: &Node| node.json("/v1/status").is_some_and(|status| status["rows"].as_u64() > Some(KEYS as u64));
    if rig::until(LONGEST, || rig.nodes.iter().all(all)) { Ok(()) } else { Err("not every node has every key".into()) }
}

/// Injects a malformed service record into the state that the mesh replicates. Measures the time
/// until all nodes have set the record aside as invalid, and counts the nodes that crashed.
fn poison(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    let first = &rig.nodes[0];
    first.put_now("poison", "no service at all")?;
    let mut backup = first.json("/v1/backup").ok_or("the first node returned no backup")?;
    // Turn the key-value entry into an invalid service record by changing its table id from 0x12
    // (kv) to 0x06 (service). The hex prefix is one byte each for format, table id and key length,
    // followed by the key "poison".
    let kv = format!("121206{}", "706f69736f6e");
    let service = format!("120606{}", "706f69736f6e");
    let rows = backup["rows"].as_array_mut().ok_or("the backup has no rows")?;
    rows.retain(|row| row.as_str().is_some_and(|row| row.starts_with(&kv)));
    let row = rows.first_mut().ok_or("the key is not in the backup")?;
    *row = row.as_str().unwrap_or_default().replacen(&kv, &service, 1).into();
    backup.as_object_mut().ok_or("the backup is no object")?.remove("checksum");
    let began = Instant::now();
    first.post("/v1/restore", &backup.to_string())?;
    let names = |node: &Node| {
        node.json("/v1/status").is_some_and(|status| status["quarantined"].to_string().contains("service/poison"))
    };
    rig::until(LONGEST, || rig.nodes.iter().all(names));
    figures.bound(&format!("g18_poisoned_row_named_everywhere_ms_{count}"), "ms", ms(began.elapsed()), 5_000.0);
    let dead = rig.nodes.iter().filter(|node| node.alive().is_none()).count();
    figures.bound(&format!("g18_processes_dead_of_it_{count}"), "", number(dead as u64), 0.0);
    Ok(())
}

/// Restarts all nodes with WAN latency between sites, then measures how quickly writes propagate
/// and failed nodes are detected.
fn apart(rig: &mut Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    rig.nodes.iter().try_for_each(Node::kill)?;
    far::apart(rig)?;
    let began = Instant::now();
    std::thread::scope(|scope| {
        let start =
            |(number, node): (usize, &'_ Node)| node.up_at(None, Some(&format!("site-{}", number % rig::SITES)));
        let starting: Vec<_> = rig.nodes.iter().enumerate().map(|it| scope.spawn(move || start(it))).collect();
        starting.into_iter().try_for_each(|start| start.join().map_err(|_| "a startup thread panicked")?)
    })?;
    if !rig::until(LONGEST, || rig.nodes.iter().all(|node| node.alive() == Some(count))) {
        return Err("some nodes did not rejoin after all nodes were restarted".into());
    }
    println!(
        "note all {count} nodes were restarted at once and reconnected after {:.1} s",
        began.elapsed().as_secs_f64()
    );
    // After the restart, the nodes are still connecting and announcing themselves. Wait until the
    // mesh is idle, so that this traffic does not affect the measurements below.
    settle(rig);
    changes(rig, "wan", figures)?;
    deaths(rig, "wan", DEATHS / 2, 7_000.0, figures).map(drop)
}

fn p99(values: &mut [f64]) -> f64 {
    percentile(values, 99)
}

fn percentile(values: &mut [f64], of_hundred: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    let at = (values.len() * of_hundred).div_ceil(100).saturating_sub(1);
    values.get(at).copied().unwrap_or(f64::NAN)
}

#[expect(clippy::cast_precision_loss, reason = "milliseconds of a benchmark are far below 2^52")]
fn ms(time: Duration) -> f64 {
    time.as_micros() as f64 / 1_000.0
}

#[expect(clippy::cast_precision_loss, reason = "counts of a benchmark are far below 2^52")]
fn number(count: u64) -> f64 {
    count as f64
}

/// Measures the time for one node to join the mesh, then for all remaining nodes to join at once.
fn joins(rig: &mut Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    rig.nodes[0].up(None)?;
    let token = rig.nodes[0].shoal(&["mesh", "token", "create"])?;
    let token = token.split_whitespace().last().ok_or("no token was printed")?.to_owned();
    let began = Instant::now();
    rig.nodes[1].up(Some(&token))?;
    rig::until(LONGEST, || rig.nodes[0].count("/v1/nodes", "arch") >= 2);
    figures.bound(&format!("g15_token_to_placeable_ms_{count}"), "ms", ms(began.elapsed()), 3_000.0);
    let began = Instant::now();
    let starting: Vec<_> = rig.nodes[2..].iter().map(|node| node.up_command(Some(&token)).spawn()).collect();
    for child in starting {
        let mut child = child.map_err(|error| format!("start a node: {error}"))?;
        let status = child.wait().map_err(|error| format!("wait for a node: {error}"))?;
        if !status.success() {
            return Err("a node did not join; see the log in its root directory".into());
        }
    }
    let placeable = rig::until(LONGEST, || rig.nodes[0].count("/v1/nodes", "arch") >= count);
    let all = rig::until(LONGEST, || rig.nodes.iter().all(|node| node.alive() == Some(count)));
    if !placeable || !all {
        let seen: Vec<_> = rig.nodes.iter().map(|node| node.alive().unwrap_or(0)).collect();
        let placeable = rig.nodes[0].count("/v1/nodes", "arch");
        return Err(format!(
            "{count} nodes did not find each other in {LONGEST:?}: each sees {seen:?}, {placeable} placeable"
        ));
    }
    figures.bound(&format!("g15_joins_at_once_ms_{}", count - 2), "ms", ms(began.elapsed()), 10_000.0);
    Ok(())
}

/// Returns the total number of replicated records that all nodes have sent to their peers.
fn sends(rig: &Rig) -> u64 {
    rig.nodes.iter().map(|node| node.counter("payload_sends")).sum()
}

/// Waits until the mesh is idle, meaning that no data has been replicated for the duration `QUIET`.
/// Gives up after the timeout `SETTLES`.
fn settle(rig: &Rig) {
    let began = Instant::now();
    let mut rows_sent = sends(rig);
    let mut since = Instant::now();
    while since.elapsed() < QUIET && began.elapsed() < SETTLES {
        std::thread::sleep(Duration::from_secs(1));
        let now = sends(rig);
        if now != rows_sent {
            (rows_sent, since) = (now, Instant::now());
        }
    }
    let last = since.duration_since(began).as_secs_f64();
    let rests = if since.elapsed() < QUIET { "the mesh did NOT become idle: " } else { "" };
    println!("note {rests}the last row was sent after {last:.0} s");
}

/// Measures the network traffic, CPU time and memory of an idle node.
fn rest(rig: &Rig, figures: &mut Figures) {
    let count = rig.nodes.len();
    settle(rig);
    // Measure up to `RESTS_MAX` times and keep the attempt with the least replication traffic. A
    // single attempt may not catch the mesh idle. All nodes run on this machine, so any unrelated
    // CPU activity makes every node broadcast its new CPU load.
    let mut watched: Option<(u64, Vec<rig::Cost>, Vec<rig::Cost>, f64)> = None;
    for _ in 0..RESTS_MAX {
        let rows_sent = sends(rig);
        let before: Vec<_> = rig.nodes.iter().map(Node::cost).collect();
        let began = Instant::now();
        std::thread::sleep(REST);
        let seconds = began.elapsed().as_secs_f64();
        let after: Vec<_> = rig.nodes.iter().map(Node::cost).collect();
        let rows_sent = sends(rig).saturating_sub(rows_sent);
        println!("note rows were sent {rows_sent} times during the idle measurement");
        if watched.as_ref().is_none_or(|(least, ..)| rows_sent < *least) {
            watched = Some((rows_sent, before, after, seconds));
        }
        if rows_sent == 0 {
            break;
        }
    }
    let (_, before, after, seconds) = watched.expect("RESTS_MAX is at least 1");
    let mean = |of: &dyn Fn(&rig::Cost) -> u64| {
        let sum: u64 = after.iter().zip(&before).map(|(after, before)| of(after).saturating_sub(of(before))).sum();
        number(sum) / (number(count as u64) * seconds)
    };
    let socket = mean(&|cost| cost.wire_bytes.saturating_sub(cost.wire_packets * PACKET_OVERHEAD));
    figures.bound(&format!("g3_socket_bytes_a_second_{count}"), "B", socket, 450.0);
    println!(
        "note an idle node sends and receives {:.0} bytes in {:.1} packets per second, including headers",
        mean(&|cost| cost.wire_bytes),
        mean(&|cost| cost.wire_packets)
    );
    let frames = mean(&|cost| cost.frames);
    if frames > 0.0 {
        figures.bound(&format!("g3_messages_a_second_{count}"), "", frames, 5.0);
    } else {
        figures.unmeasured(&format!("g3_messages_a_second_{count}"), "this build does not count its frames");
    }
    // Nodes report only the bytes of anti-entropy (repair) traffic that they send. Double that to
    // include received bytes, because the simulator's figure counts both directions.
    let repair = 2.0 * mean(&|cost| cost.repair_bytes);
    figures.bound(&format!("g6_repair_bytes_a_second_{count}"), "B", repair, 60.0);
    figures.bound(&format!("g14_cpu_percent_of_a_core_{count}"), "%", mean(&|cost| cost.cpu_us) / 10_000.0, 0.5);
    let mut resident: Vec<f64> = after.iter().map(|cost| number(cost.resident_bytes) / 1e6).collect();
    figures.bound(&format!("g14_resident_mb_{count}"), "MB", percentile(&mut resident, 50), 40.0);
}

/// Measures the time for a written key to reach watchers on all nodes, and the number of
/// transmissions needed.
fn changes(rig: &Rig, net: &str, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    let events = rig.listen("/v1/kv?watch=1&prefix=bench/", |data| Some(data["key"].as_str()?.to_owned()))?;
    let mut delays = Vec::new();
    let before = sends(rig);
    for change in 0..CHANGES {
        let key = format!("bench/{net}-{change}");
        let began = Instant::now();
        rig.nodes[change * 7 % count].put(&key)?;
        let got = events.until(LONGEST, count, |(_, event)| *event == key);
        delays.extend(got.values().map(|at| ms(at.saturating_duration_since(began))));
        delays.extend(std::iter::repeat_n(ms(LONGEST), count - got.len()));
        std::thread::sleep(Duration::from_millis(500));
    }
    // Compute the minimum possible number of transmissions. Each write creates two replicated
    // records, the key and an audit log entry, and both must reach every other node.
    let rows = number((2 * CHANGES * (count - 1)) as u64);
    figures.bound(&format!("g5_sends_a_change_{net}_{count}"), "", number(sends(rig) - before) / rows, 1.6);
    figures.bound(&format!("g4_change_to_p99_ms_{net}_{count}"), "ms", p99(&mut delays), 500.0);
    figures.bound(&format!("g4_change_to_last_ms_{net}_{count}"), "ms", percentile(&mut delays, 100), 3_000.0);
    Ok(())
}

/// Formats a membership event as `SUBJECT MESSAGE`.
pub(super) fn verdict(data: &serde_json::Value) -> Option<String> {
    Some(format!("{} {}", data["subject"].as_str()?, data["message"].as_str()?))
}

/// Kills and restarts nodes one at a time. Measures how quickly the other nodes detect each
/// failure, and how often a live node is wrongly reported as down.
fn deaths(rig: &mut Rig, net: &str, deaths: usize, goal: f64, figures: &mut Figures) -> Result<f64> {
    let count = rig.nodes.len();
    let events = rig.listen("/v1/events", verdict)?;
    let mut delays = Vec::new();
    let mut wrong = 0u64;
    for death in 0..deaths {
        let victim = 1 + death * 5 % (count - 1);
        let id = rig.nodes[victim].id()?;
        let down = format!("{id} down");
        events.forget();
        let began = Instant::now();
        rig.nodes[victim].kill()?;
        let got = events.until(LONGEST, count - 1, |(at, event)| *at != victim && *event == down);
        delays.extend(got.values().map(|at| ms(at.saturating_duration_since(began))));
        delays.extend(std::iter::repeat_n(ms(LONGEST), (count - 1).saturating_sub(got.len())));
        wrong += events.count(|(_, event)| event.ends_with(" down") && *event != down);
        rig.nodes[victim].up(None)?;
        events.add(rig, victim, "/v1/events", verdict)?;
        rig::until(LONGEST, || rig.nodes.iter().all(|node| node.alive() == Some(count)));
    }
    let p99 = p99(&mut delays);
    figures.bound(&format!("g1_death_known_p99_ms_{net}_{count}"), "ms", p99, goal);
    figures.bound(&format!("g1_death_known_last_ms_{net}_{count}"), "ms", percentile(&mut delays, 100), 15_000.0);
    figures.bound(&format!("g2_false_downs_around_{deaths}_deaths_{net}_{count}"), "", number(wrong), 0.0);
    Ok(p99)
}

/// Measures the time until all nodes have dropped an evicted node.
fn eviction(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let count = rig.nodes.len();
    let events = rig.listen("/v1/events", verdict)?;
    let victim = count - 1;
    let id = rig.nodes[victim].id()?;
    let left = format!("{id} left");
    let began = Instant::now();
    let _ = rig.nodes[0].shoal(&["mesh", "evict", &id, "--yes"])?;
    let got: BTreeMap<usize, Instant> = events.until(LONGEST, count - 1, |(at, event)| *at != victim && *event == left);
    let mut delays: Vec<f64> = got.values().map(|at| ms(at.saturating_duration_since(began))).collect();
    delays.extend(std::iter::repeat_n(ms(LONGEST), (count - 1).saturating_sub(got.len())));
    figures.bound(&format!("g16_eviction_effective_p99_ms_{count}"), "ms", p99(&mut delays), 2_000.0);
    Ok(())
}
