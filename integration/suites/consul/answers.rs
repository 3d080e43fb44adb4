//! Sends the same requests to shoal as to the real Consul, and compares the answers.
//!
//! Each file in `answers/` has requests as `> METHOD TARGET [BODY]`, each followed by a line with
//! Consul's answer. The files run in the order of their names, against one node. In a request,
//! `{id1}`, `{id2}` and so on are the ids that the file's PUT requests have returned, and `{index}`
//! is the last `X-Consul-Index`.
//!
//! After adding a request, record the answers with `cargo xtask soak consul`.

use super::rig::{self, Api, Reply};
use integration::{Host, soon};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// If this variable is set, the real Consul's answers replace those in the files.
const RECORD: &str = "SHOAL_RECORD_CONSUL";
const HEADING: &str = "# Answers of ";
/// The time in which a registration must reach the catalog.
const SETTLED_WITHIN: Duration = Duration::from_secs(3);

/// The state of one file's requests.
struct Dialogue<'a> {
    api: &'a Api,
    /// The address of the node, which differs between runs.
    address: String,
    ids: Vec<String>,
    index: String,
}

impl<'a> Dialogue<'a> {
    fn new(api: &'a Api) -> Self {
        Self { api, address: api.address.ip().to_string(), ids: Vec::new(), index: String::new() }
    }

    /// Sends a request, and returns the answer as one line.
    fn send(&mut self, line: &str) -> String {
        let numbered = self.ids.iter().zip(1..);
        let line = numbered.fold(line.to_owned(), |line, (id, number)| line.replace(&format!("{{id{number}}}"), id));
        let line = line.replace("{index}", &self.index);
        let mut words = line.splitn(3, ' ');
        let [method, target, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let Reply { status, headers, body } = self.api.send(method, target, body);
        let index = headers.get("x-consul-index").filter(|_| status < 500);
        if let Some(index) = index {
            self.index.clone_from(index);
        }
        let is_json = headers.get("content-type").is_some_and(|kind| kind == "application/json");
        let text = match serde_json::from_str::<Value>(&body).ok().filter(|_| is_json) {
            Some(mut value) => {
                self.ids.extend(value["ID"].as_str().filter(|_| method == "PUT").map(str::to_owned));
                self.normalize(&mut value);
                value.to_string()
            }
            // Clients look only at the first words of an error.
            None if status >= 400 => Vec::from_iter(body.split([' ', ':', '(']).take(2)).join(" "),
            None => body.escape_debug().to_string(),
        };
        let text = text.replace(&self.address, "NODE");
        format!("{status}{} {text}", if index.is_some() { " indexed" } else { "" }).trim_end().to_owned()
    }

    /// Replaces ids and indexes, and removes what docs/reference/consul.md lists as different.
    fn normalize(&self, value: &mut Value) {
        match value {
            Value::String(text) if text.len() == 36 && text.matches('-').count() == 4 => {
                let known = self.ids.iter().position(|id| id == text);
                *text = known.map_or_else(|| "UUID".to_owned(), |at| format!("{{id{}}}", at + 1));
            }
            Value::Array(items) => {
                items.retain(|item| item["Service"] != "consul");
                items.iter_mut().for_each(|item| self.normalize(item));
            }
            Value::Object(fields) => {
                fields.retain(|name, _| !["consul", "consul-network-segment"].contains(&name.as_str()));
                fields.sort_keys();
                for (name, field) in fields {
                    match name.as_str() {
                        "CreateIndex" | "ModifyIndex" => *field = field.is_u64().into(),
                        _ => self.normalize(field),
                    }
                }
            }
            _ => {}
        }
    }
}

fn files() -> Vec<PathBuf> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/consul/answers");
    let mut files = Vec::from_iter(std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()));
    files.sort();
    files
}

fn record() {
    let host = Host::new("consul");
    let (_consul, api) = rig::real_consul(&host);
    let version = api.cli(&host, ["version"]).ok();
    for file in files() {
        let mut dialogue = Dialogue::new(&api);
        let mut lines = vec![format!("{HEADING}{}", version.lines().next().unwrap_or_default())];
        for line in std::fs::read_to_string(&file).unwrap().lines() {
            if let Some(request) = line.strip_prefix("> ") {
                lines.extend([line.to_owned(), dialogue.send(request)]);
            } else if line.is_empty() || (line.starts_with('#') && !line.starts_with(HEADING)) {
                lines.push(line.to_owned());
            }
        }
        std::fs::write(file, lines.join("\n") + "\n").unwrap();
    }
}

#[test]
fn the_same_requests_get_the_same_answers_as_from_consul() {
    if std::env::var_os(RECORD).is_some() {
        record();
    }
    let mesh = rig::mesh(1);
    let api = Api::of(&mesh, &mesh.nodes[0]);
    let mut differences = Vec::new();
    for file in files() {
        let mut dialogue = Dialogue::new(&api);
        let text = std::fs::read_to_string(&file).unwrap();
        for (request, expected) in text.lines().zip(text.lines().skip(1).chain([""])) {
            let Some(request) = request.strip_prefix("> ") else { continue };
            let mut answer = dialogue.send(request);
            if answer != expected && request.starts_with("GET ") && differences.is_empty() {
                answer = soon(SETTLED_WITHIN, || Some(dialogue.send(request)).filter(|again| again == expected))
                    .unwrap_or(answer);
            }
            if answer != expected {
                differences.push(format!("{request}\n  Consul: {expected}\n  shoal:  {answer}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
