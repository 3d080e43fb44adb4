//! Sends generated PromQL queries to Prometheus and to `shoal ui`, which hold the same samples.

mod queries;
mod samples;

use crate::mesh::rig::at;
use crate::observe::programs::{Server, monitoring};
use integration::{Cmd, Host, Random, Scratch, eventually};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(90);
const PROMETHEUS: Api = Api { port: 9090, prefix: "" };
const SHOAL: Api = Api { port: 4780, prefix: "/prometheus" };
/// The largest difference between two values, relative to the larger of them and 1.
/// Prometheus's own tests allow as much. Its `stddev` of timestamps varies by 1e-8 between runs.
const TOLERANCE: f64 = 1e-6;
/// The most differences that a failure prints.
const SHOWN_MAX: usize = 10;

struct Api {
    port: u16,
    prefix: &'static str,
}

impl Api {
    fn post(&self, path: &str, form: &str) -> Option<Value> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        let Self { port, prefix } = self;
        let request = format!(
            "POST {prefix}/api/v1/{path} HTTP/1.0\r\nHost: 127.0.0.1:{port}\r\nContent-Length: {}\r\n\
             Content-Type: application/x-www-form-urlencoded\r\n\r\n{form}",
            form.len()
        );
        stream.write_all(request.as_bytes()).ok()?;
        let mut response = String::new();
        stream.read_to_string(&mut response).ok()?;
        serde_json::from_str(response.split_once("\r\n\r\n")?.1).ok()
    }
}

#[test]
fn generated_queries_get_the_answers_of_prometheus() {
    let count = std::env::var("SHOAL_PROMQL_QUERIES").map_or(300, |count| count.parse().unwrap());
    let seed = std::env::var("SHOAL_PROMQL_SEED").unwrap_or_else(|_| "1".to_owned());
    let scratch = Scratch::new("promql");
    let host = Host::new("promql");

    std::fs::write(scratch.join("theirs"), samples::text(&seed, "")).unwrap();
    std::fs::write(scratch.join("prometheus.yml"), "").unwrap();
    let promtool = Cmd::new(monitoring("promtool")).folder(scratch.path());
    let _ = promtool.args(["tsdb", "create-blocks-from", "openmetrics", "theirs", "data"]).ok();
    let prometheus = host.cmd(monitoring("prometheus")).folder(scratch.path());
    let _prometheus = Server::start(&prometheus.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]));

    // This label keeps shoal from adding the labels of the node.
    std::fs::write(scratch.join("ours"), samples::text(&seed, r#"__mesh__="1","#)).unwrap();
    let _ = host.shoal(["system", "import-metrics"]).arg(scratch.join("ours")).ok();
    let _ui = Server::start(&host.shoal(["ui", "--port", "4780"]));

    at(&host.netns_path(), move || {
        for api in [PROMETHEUS, SHOAL] {
            eventually("the API answers", PATIENCE, || api.post("query", "query=1"));
        }
        compare_all(&seed, count);
    });
}

fn compare_all(seed: &str, count: usize) {
    let mut random = Random::new(seed);
    let mut outcomes: BTreeMap<String, usize> = BTreeMap::new();
    let mut differences = Vec::new();
    for _ in 0..count {
        let [time, fixed] = [(); 2].map(|()| samples::START + 15 * random.below(220) as u64);
        let query = queries::query(&mut random, fixed);
        let (path, times) = match random.pick(&[0, 0, 0, 15, 37, 120]) {
            0 => ("query", format!("time={time}")),
            step => ("query_range", format!("start={time}&end={}&step={step}", time + step * random.below(12) as u64)),
        };
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let form = format!("{times}&query={encoded}");
        let [theirs, ours] = [PROMETHEUS, SHOAL].map(|api| api.post(path, &form).expect(&query));
        let is_empty = theirs["data"]["result"] == json!([]);
        let outcome = theirs["errorType"].as_str().unwrap_or(if is_empty { "empty" } else { "values" });
        *outcomes.entry(outcome.to_owned()).or_default() += 1;
        let is_sorted = query.ends_with(queries::SORTED);
        if !is_close(&essence(&theirs, is_sorted), &essence(&ours, is_sorted)) {
            differences.push(format!(
                "{query}\n  {times}\n  Prometheus: {:.600}\n  shoal: {:.600}",
                theirs.to_string(),
                ours.to_string()
            ));
        }
    }
    println!("{} of {count} answers are equal; Prometheus answered {outcomes:?}", count - differences.len());
    differences.sort_by_key(|difference| difference.find('\n'));
    differences.truncate(SHOWN_MAX);
    let repeat = format!("cargo xtask soak promql --seed {seed} --count {count}");
    assert!(differences.is_empty(), "{}\nrepeat with: {repeat}", differences.join("\n"));
    assert!(3 * outcomes["values"] > count, "most queries have no values");
}

/// Returns the parts of an answer that must be equal: all but the wording of messages, and the
/// order of an instant vector that the query leaves open.
fn essence(answer: &Value, is_sorted: bool) -> Value {
    let mut data = answer["data"].clone();
    let mut order = Vec::new();
    if data["resultType"] == "vector" {
        let series = data["result"].as_array_mut().unwrap();
        order.extend(series.iter().filter(|_| is_sorted).map(|one| one["value"].clone()));
        series.sort_by_cached_key(|one| serde_json::from_value::<BTreeMap<String, String>>(one["metric"].clone()).ok());
    }
    json!([answer["status"], answer["errorType"], answer["warnings"].is_null(), answer["infos"].is_null(), data, order])
}

fn is_close(theirs: &Value, ours: &Value) -> bool {
    match (theirs, ours) {
        (Value::Array(theirs), Value::Array(ours)) => match (theirs.as_slice(), ours.as_slice()) {
            ([Value::Number(time), Value::String(a)], [Value::Number(our_time), Value::String(b)]) => {
                let numbers = a.parse::<f64>().ok().zip(b.parse::<f64>().ok());
                let is_near = |(a, b): (f64, f64)| (a - b).abs() / a.abs().max(b.abs()).max(1.0) <= TOLERANCE;
                time.as_f64() == our_time.as_f64() && (a == b || numbers.is_some_and(is_near))
            }
            _ => theirs.len() == ours.len() && theirs.iter().zip(ours).all(|(a, b)| is_close(a, b)),
        },
        (Value::Object(theirs), Value::Object(ours)) => {
            theirs.len() == ours.len() && theirs.iter().all(|(key, a)| ours.get(key).is_some_and(|b| is_close(a, b)))
        }
        _ => theirs == ours,
    }
}
