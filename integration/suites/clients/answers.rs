//! Compares raw answers at versions 1.41 and 1.50 with dockerd's: status codes, error messages,
//! and the keys and types of JSON documents.
//!
//! An answer is reduced to facts, one per line, such as `.State.Pid: number`. Every fact of
//! dockerd's answer must hold for shoal's. shoal may send more keys, because clients ignore them.

use crate::api::rig::{self, Api};
use crate::clients::snapshot;
use integration::Cmd;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::time::SystemTime;

/// Members that depend on the machine. They are not compared.
const MACHINE_DEPENDENT: &[&str] = &[
    ".SecurityOptions",
    ".blkio_stats",
    ".memory_stats.stats",
    ".memory_stats.max_usage",
    ".cpu_stats.cpu_usage.percpu_usage",
];

#[test]
fn answers_have_the_status_message_and_shape_of_dockerd() {
    let mut expected = String::new();
    let mut observed = String::new();
    for version in ["1.41", "1.50"] {
        let api = Api::start();
        let answers = send_requests(&api, version);
        expected += &snapshot::expected(&api, &format!("answers-{version}"), &answers);
        observed += &answers;
    }
    let expected = sections(&expected);
    let observed = sections(&observed);
    assert!(expected.iter().map(|(request, _)| request).eq(observed.iter().map(|(request, _)| request)));

    let known = fs::read_to_string(snapshot::suite_file("files/differences.txt")).expect("the file exists");
    let known = if rig::is_dockerd() { Vec::new() } else { sections(&known) };
    let mut unused: BTreeSet<_> =
        known.iter().flat_map(|(request, facts)| facts.iter().map(move |fact| (*request, *fact))).collect();
    let excuses = unused.clone();
    let mut report = String::new();
    for ((request, theirs), (_, ours)) in expected.iter().zip(&observed) {
        for fact in theirs.iter().filter(|fact| !holds(fact, ours)) {
            match excuses.iter().find(|(start, key)| request.starts_with(start) && fact.starts_with(key)) {
                Some(excuse) => drop(unused.remove(excuse)),
                None => report += &format!("{request}\n  dockerd  {fact}\n  this run {}\n", counterpart(fact, ours)),
            }
        }
    }
    assert!(report.is_empty(), "fix these differences, or explain them in differences.txt:\n{report}");
    assert!(unused.is_empty(), "remove these lines from differences.txt: {unused:#?}");
}

/// Returns true if `facts` include `fact`. Go writes an empty list or map as `null`, so a list or
/// map may stand in for `null`, but not the reverse.
fn holds(fact: &str, facts: &[&str]) -> bool {
    let stands_in = |key| ["array", "object"].iter().any(|kind| facts.contains(&format!("{key}: {kind}").as_str()));
    facts.contains(&fact) || fact.strip_suffix(": null").is_some_and(stands_in)
}

/// Returns the line of `facts` that has the same key as `fact`.
fn counterpart<'a>(fact: &str, facts: &[&'a str]) -> &'a str {
    let key = fact.split_inclusive(": ").next().unwrap_or(fact);
    facts.iter().find(|other| other.starts_with(key)).copied().unwrap_or("(absent)")
}

/// Splits a text into headings and the indented lines below each. Skips comments and empty lines.
pub(crate) fn sections(text: &str) -> Vec<(&str, Vec<&str>)> {
    let mut sections: Vec<(&str, Vec<&str>)> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.trim_start().starts_with('#')) {
        match line.strip_prefix("  ") {
            Some(fact) => sections.last_mut().expect("a heading comes first").1.push(fact),
            None => sections.push((line, Vec::new())),
        }
    }
    sections
}

/// Sends each request of `requests.txt`, and returns the requests with the facts of their answers.
fn send_requests(api: &Api, version: &str) -> String {
    let folder = api.host.root();
    fs::write(folder.join("note"), "text").expect("the scratch folder is writable");
    let _ = Cmd::new("tar").args(["-cf", "note.tar", "note"]).folder(folder).ok();
    let requests = fs::read_to_string(snapshot::suite_file("files/requests.txt")).expect("the file exists");
    let mut text = String::new();
    let mut id = String::new();
    for (request, _) in sections(&requests) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("the clock is set");
        let now = format!("{}.{:09}", now.as_secs(), now.subsec_nanos());
        let (status, content_type, body) = send(api, version, &request.replace("{id}", &id).replace("{now}", &now));
        if let (201, Ok(answer)) = (status, serde_json::from_str::<Value>(&body)) {
            id = answer["Id"].as_str().unwrap_or_default().to_owned();
        }
        text += &format!("{request} ({version})\n  status: {status}\n");
        text.extend(facts(&content_type, &body).iter().map(|fact| format!("  {fact}\n")));
    }
    snapshot::without_ids(&text)
}

/// Sends `METHOD PATH [BODY]`, and returns the answer's status, content type and body.
pub(crate) fn send(api: &Api, version: &str, request: &str) -> (u16, String, String) {
    let mut words = request.splitn(3, ' ');
    let (method, path) = words.next().zip(words.next()).expect("a request has a method and a path");
    let url = format!("http://docker/v{version}{}", path.replace('"', "%22"));
    let mut curl = api.client("curl").folder(api.host.root()).arg("--unix-socket").arg(&api.socket);
    curl = curl.args(["-sSg", "--noproxy", "*", "-w", "%{stderr}%{http_code} %{content_type}", "-X", method, &url]);
    if let Some(body) = words.next() {
        let kind = if body.starts_with('@') { "x-tar" } else { "json" };
        curl = curl.args(["-H", &format!("Content-Type: application/{kind}"), "--data-binary", body]);
    }
    let outcome = curl.run().expect_success();
    let (status, content_type) = outcome.stderr.split_once(' ').expect("curl prints both");
    (status.parse().expect("the status is a number"), content_type.to_owned(), outcome.stdout)
}

fn facts(content_type: &str, body: &str) -> BTreeSet<String> {
    let mut facts = BTreeSet::new();
    match content_type {
        "application/json" => {
            // Events and progress messages are sequences of documents.
            for document in serde_json::Deserializer::from_str(body).into_iter::<Value>() {
                let document = document.unwrap_or_else(|error| panic!("{error}: {body}"));
                match document["message"].as_str().or_else(|| document["error"].as_str()) {
                    Some(message) => drop(facts.insert(format!("error: {message}"))),
                    None => add_shape("", &document, &mut facts),
                }
            }
        }
        "application/x-tar" | "application/octet-stream" if body.contains("ustar") => {
            facts.insert("body: a tar archive".to_owned());
        }
        _ if body.is_empty() => {}
        _ => drop(facts.insert(format!("body: {}", body.escape_debug()))),
    }
    facts
}

/// Adds the type of `value` and of everything in it. All items of a list share the key `[]`.
fn add_shape(key: &str, value: &Value, facts: &mut BTreeSet<String>) {
    let kind = match value {
        _ if MACHINE_DEPENDENT.contains(&key) => return,
        // The warnings of `/info` depend on the machine too, but clients expect the member.
        _ if key == ".Warnings" => "present",
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(items) => {
            items.iter().for_each(|item| add_shape(&format!("{key}[]"), item, facts));
            "array"
        }
        Value::Object(members) => {
            members.iter().for_each(|(name, member)| add_shape(&format!("{key}.{name}"), member, facts));
            "object"
        }
    };
    facts.insert(format!("{}: {kind}", if key.is_empty() { "." } else { key }));
}
