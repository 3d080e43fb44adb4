//! Compares the CPU time and the memory of dashboard queries with Prometheus 3, on 10,000 series.
//!
//! A hundred containers run with the default settings, and each has a scraped program. Their
//! series get a generated hour of history, so that a query reads blocks, rings and head files.
//! Prometheus gets the same samples as blocks and scrapes nothing. It has no rules either, while
//! the node evaluates its built-in ones.

use super::programs::{Answer, Server, ask_node};
use super::rig::{Host, IMAGE, Rig, at_least, median, megabytes, read, wait_for};
use crate::bench::figure::Figures;
use crate::shell::{self, Result};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::time::SystemTime;

const CPU_GOAL: f64 = 0.5;
const MEMORY_GOAL: f64 = 0.25;
const INTERVAL_SECONDS: u32 = 10;
const STEP_SECONDS: u32 = 15;
/// The queries of a dashboard's graphs. They were chosen before the first measurement.
const GRAPHS: [&str; 9] = [
    "sum by (service) (rate(container_cpu_usage_seconds_total[1m]))",
    r#"rate(container_cpu_user_seconds_total{image!=""}[5m]) * 100"#,
    r#"container_memory_usage_bytes{image!=""}"#,
    r#"sum by (name) (irate(container_network_receive_bytes_total{image!=""}[5m]))"#,
    "max by (service) (avg_over_time(container_memory_working_set_bytes[5m]))",
    r#"rate(container_cpu_usage_seconds_total{name="app-1"}[1m])"#,
    "sum by (code) (rate(http_requests_total[1m]))",
    r#"sum by (service) (rate(http_requests_total{code=~"5.."}[5m])) / sum by (service) (rate(http_requests_total[5m]))"#,
    r#"histogram_quantile(0.95, sum by (le) (rate(http_request_seconds_bucket{service="s1"}[1m])))"#,
];
/// The queries of its single numbers and tables.
const NUMBERS: [&str; 3] = [
    r#"sum(container_memory_usage_bytes{image!=""})"#,
    "topk(5, sum by (name) (rate(container_cpu_usage_seconds_total[5m])))",
    r#"count by (service) (up{id!=""})"#,
];

/// A series in the answer to a range selector.
#[derive(Deserialize)]
struct Series {
    metric: BTreeMap<String, String>,
    values: Vec<(f64, String)>,
}

pub(super) fn run(rig: &Rig, figures: &mut Figures) -> Result<()> {
    let programs = crate::clients::monitoring()?.join("usr/bin");
    let program = |name: &str| programs.join(name).to_string_lossy().into_owned();
    println!("version {}", shell::output(&program("prometheus"), &["--version"])?.lines().next().unwrap_or_default());
    let (history_seconds, rounds) = if rig.is_quick { (600, 2) } else { (3600, 30) };
    let idle = rig.host("idle", "enabled = false")?;
    let before = memory(idle.start_node()?)?;
    drop(idle);

    let host = rig.host("queries", "")?;
    let node = start_programs(rig, &host)?;
    let end = load(rig, &host, history_seconds, &program("promtool"))?;
    // The export has used memory that no dashboard needs.
    host.shoal(&["mesh", "down"])?;
    wait_for("the node to end", || {
        read(&format!("/proc/{node}/smaps_rollup")).map_or(Ok(()), |_| Err("it runs".into()))
    })?;
    let node = host.start_node()?;
    let prometheus = Server::prometheus_of(&program("prometheus"), rig, "queried", "")?;
    let alertmanager = Server::alertmanager(&program("prometheus-alertmanager"), rig)?;

    let range =
        [format!("start={}", end - u64::from(history_seconds)), format!("end={end}"), format!("step={STEP_SECONDS}")];
    let instant = [format!("time={end}")];
    let graphs = GRAPHS.iter().map(|query| ("query_range", *query, &range[..]));
    let requests: Vec<_> = graphs.chain(NUMBERS.iter().map(|query| ("query", *query, &instant[..]))).collect();
    let ask = |(path, query, times): (&str, &str, &[String])| -> Result<[Answer; 2]> {
        let query = format!("query={query}");
        let parameters: Vec<&str> = times.iter().chain([&query]).map(String::as_str).collect();
        let ours = ask_node(&host, &format!("/prometheus/api/v1/{path}"), &parameters)?;
        Ok([ours, prometheus.get(&format!("/api/v1/{path}"), &parameters)?])
    };
    requests.iter().try_for_each(|request| compare(request.1, &ask(*request)?))?;

    let cpu = || Ok::<_, String>([cpu_ms(node)?, cpu_ms(prometheus.pid())?]);
    let began = cpu()?;
    let mut times = vec![[Vec::new(), Vec::new()]; requests.len()];
    for _ in 0..rounds {
        for (request, times) in requests.iter().zip(&mut times) {
            times.iter_mut().zip(ask(*request)?).for_each(|(times, answer)| times.push(answer.ms));
        }
    }
    let ended = cpu()?;
    for ((_, query, _), [ours, theirs]) in requests.iter().zip(&times) {
        println!("{:7.1} ms against {:7.1} ms: {query}", median(ours), median(theirs));
    }
    let [ours, theirs] = [0, 1].map(|side| (ended[side] - began[side]) / f64::from(rounds));
    figures.ratio("cpu-of-a-dashboard", "ms", ours, "prometheus", theirs, Some(CPU_GOAL));
    let [ours, server, manager] = [memory(node)?, memory(prometheus.pid())?, memory(alertmanager.pid())?];
    for (at, name) in
        ["memory-added-by-queries-and-alerts", "peak-memory-added-by-queries-and-alerts"].iter().enumerate()
    {
        let theirs = server[at] + manager[at];
        figures.ratio(name, "MB", ours[at] - before[at], "prometheus+alertmanager", theirs, Some(MEMORY_GOAL));
    }
    Ok(())
}

/// Starts the containers and then a node, and waits until all programs have been scraped three
/// times. Returns the node's process.
fn start_programs(rig: &Rig, host: &Host) -> Result<u32> {
    let mut page = String::new();
    for path in ["/", "/cart", "/search", "/login"] {
        for code in [200, 302, 404, 500, 503] {
            let _ = writeln!(page, "http_requests_total{{path=\"{path}\",code=\"{code}\"}} 7");
        }
        for le in "0.005 0.01 0.025 0.05 0.1 0.25 0.5 1.5 2.5 7.5 +Inf".split(' ') {
            let _ = writeln!(page, "http_request_seconds_bucket{{path=\"{path}\",le=\"{le}\"}} 7");
        }
    }
    page.extend((0..6).map(|number| format!("runtime_gauge_{number} 7\n")));
    rig.write("program/metrics", &page)?;
    let volume = format!("{}:/program:ro", rig.path("program"));
    host.shoal(&["network", "create", "shop"])?;
    for number in 0..rig.containers() {
        let name = format!("app-{number}");
        let service = format!("com.docker.compose.service=s{}", number % 10);
        let labels = ["prometheus.io/scrape=true", "prometheus.io/port=80", &service].map(|label| ["--label", label]);
        let run = ["run", "-d", "--network", "shop", "--name", &name, "-v", &volume];
        host.shoal(&[&run[..], labels.as_flattened(), &[IMAGE, "httpd", "-f", "-h", "/program"]].concat())?;
    }
    let node = host.start_node()?;
    wait_for("three scrapes of each program", || {
        let answer = ask_node(host, "/prometheus/api/v1/query", &["query=count_over_time(runtime_gauge_0[5m]) >= 3"])?;
        at_least(answer.count("/data/result")?, rig.containers(), "programs")
    })?;
    Ok(node)
}

/// Adds a history to the series of the containers, and gives all their samples to Prometheus.
/// Returns the time up to which both have the same samples.
fn load(rig: &Rig, host: &Host, history_seconds: u32, promtool: &str) -> Result<u64> {
    // A scrape of this moment may not be stored yet.
    let end = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() - 2;
    let parameters = [r#"query={id!="",__name__!="container_last_seen"}[1h]"#, &format!("time={end}")];
    let mut answer = ask_node(host, "/prometheus/api/v1/query", &parameters)?.json()?;
    let all: Vec<Series> =
        serde_json::from_value(answer["data"]["result"].take()).map_err(|error| error.to_string())?;
    at_least(all.len(), 95 * rig.containers(), "series are stored")?;
    let count = history_seconds / INTERVAL_SECONDS;
    println!("{} series, each with {count} generated samples before its real ones", all.len());

    let path = rig.path("samples.txt");
    let failed = |error| format!("failed to write {path}: {error}");
    let mut file = BufWriter::with_capacity(1 << 20, File::create(&path).map_err(failed)?);
    for (seed, series) in (1..).zip(&all) {
        file.write_all(series.history(count, seed).as_bytes()).map_err(failed)?;
    }
    file.flush().map_err(failed)?;
    host.shoal(&["system", "import-metrics", &path])?;
    for series in &all {
        let name = series.text();
        series.values.iter().try_for_each(|(time, value)| writeln!(file, "{name} {value} {time}")).map_err(failed)?;
    }
    writeln!(file, "# EOF").and_then(|()| file.flush()).map_err(failed)?;
    shell::output(promtool, &["tsdb", "create-blocks-from", "openmetrics", &path, &rig.path("queried")])?;
    std::fs::remove_file(&path).map_err(failed)?;
    Ok(end)
}

impl Series {
    /// Returns the name and the stored labels. A query adds the others.
    fn text(&self) -> String {
        let stored =
            self.metric.iter().filter(|(label, _)| !["__name__", "node", "instance", "job"].contains(&label.as_str()));
        let stored = stored.filter(|(label, _)| !label.starts_with("container_label_com_docker_"));
        let pair = |(label, value): (&String, &String)| format!("{label}=\"{}\"", value.trim_start_matches("/docker/"));
        let pairs: Vec<String> = stored.map(pair).collect();
        format!("{}{{{}}}", self.metric["__name__"], pairs.join(","))
    }

    /// Returns `count` lines with random values, which end before the first real sample.
    fn history(&self, count: u32, seed: u64) -> String {
        let metric = &self.metric["__name__"];
        let bound = self.metric.get("le").and_then(|le| le.parse::<f64>().ok());
        // The buckets of a histogram must grow together.
        let mut state = if bound.is_some() { 0 } else { seed };
        let interval = f64::from(INTERVAL_SECONDS);
        let end = (self.values[0].0 / interval).floor() * interval;
        let name = self.text();
        let mut lines = String::new();
        let mut total = 0.0;
        for at in 0..count {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let random = (state >> 54) as f64;
            total += bound.map_or(random, |le| (random * (1.0 - 0.003 / le)).floor());
            let value = match metric {
                _ if metric.ends_with("_seconds_total") => total / 1000.0,
                _ if metric.ends_with("_total") || bound.is_some() => total,
                _ => (10_000.0 + random) * 4096.0,
            };
            let _ = writeln!(lines, "{name} {value} {}", end - f64::from(count - at) * interval);
        }
        lines
    }
}

/// Fails unless both answers have the same number of points, with the same sum.
fn compare(query: &str, answers: &[Answer; 2]) -> Result<()> {
    let summary = |answer: &Answer| -> Result<(usize, f64)> {
        let json = answer.json()?;
        let series = json["data"]["result"].as_array().into_iter().flatten();
        let points =
            series.flat_map(|one| one["values"].as_array().map_or_else(|| vec![&one["value"]], Vec::from_iter));
        let values: Vec<f64> = points.filter_map(|point| point[1].as_str()?.parse().ok()).collect();
        Ok((values.len(), values.iter().filter(|value| value.is_finite()).sum()))
    };
    let ours = summary(&answers[0])?;
    let theirs = summary(&answers[1])?;
    if ours.0 == 0 || ours.0 != theirs.0 || (ours.1 - theirs.1).abs() > 1e-6 * theirs.1.abs() {
        return Err(format!(
            "the number and the sum of the points of {query} are {ours:?}, and {theirs:?} in Prometheus"
        ));
    }
    Ok(())
}

/// Returns the resident memory of a process and its peak.
fn memory(pid: u32) -> Result<[f64; 2]> {
    Ok([megabytes(pid, "VmRSS")?, megabytes(pid, "VmHWM")?])
}

/// Returns `utime` plus `stime`, which include ended threads and count ticks of 10 ms.
fn cpu_ms(pid: u32) -> Result<f64> {
    let stat = read(&format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default().split(' ');
    Ok(fields.skip(11).take(2).filter_map(|ticks| ticks.parse::<f64>().ok()).sum::<f64>() * 10.0)
}
