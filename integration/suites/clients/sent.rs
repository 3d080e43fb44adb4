//! Compares the values that `inspect` returns with dockerd's, field by field.

use crate::api::rig::Api;
use crate::clients::answers::{sections, send};
use crate::clients::snapshot;
use serde_json::{Value, json};
use std::fs;

/// Fields in which each server reports its own addresses, paths, times and ids.
const CHOSEN_BY_THE_SERVER: &[&str] = &[
    "Bridge",
    "Containers",
    "Created",
    "CreatedAt",
    "EndpointID",
    "Gateway",
    "GlobalIPv6Address",
    "GlobalIPv6PrefixLen",
    "IPAddress",
    "IPPrefixLen",
    "IPv6Gateway",
    "Id",
    "Mountpoint",
    "NetworkID",
    "Umask",
];
/// Fields whose default depends on the server or the machine. They count only if they were sent.
const WITH_OWN_DEFAULT: &[&str] = &["CgroupnsMode", "MacAddress", "MaskedPaths", "ReadonlyPaths", "Runtime"];

#[test]
fn inspect_returns_the_values_that_dockerd_returns() {
    let api = Api::start();
    let requests = fs::read_to_string(snapshot::suite_file("files/sent.txt")).expect("the file exists");
    let mut observed = String::new();
    let mut sent = String::new();
    for (request, lines) in sections(&requests) {
        let whole = format!("{request} {}", lines.concat());
        let (status, _, body) = send(&api, "1.50", whole.trim_end());
        assert!(status < 300, "{request}: {body}");
        if request.starts_with("GET") {
            observed += &format!("{request}\n{}", describe(&serde_json::from_str(&body).expect("JSON"), &sent));
        } else {
            sent = whole;
        }
    }
    let observed = snapshot::without_ids(&observed);
    let expected = snapshot::expected(&api, "sent", &observed);
    let mut report = String::new();
    for ((request, theirs), (_, ours)) in sections(&expected).iter().zip(&sections(&observed)) {
        for (server, own, other) in [("dockerd", theirs, ours), ("this run", ours, theirs)] {
            report.extend(
                own.iter().filter(|line| !other.contains(line)).map(|line| format!("{request}, {server}: {line}\n")),
            );
        }
    }
    assert!(expected == observed, "{report}");
}

/// Returns a line for each field of a document that is set. `sent` is the preceding request.
fn describe(document: &Value, sent: &str) -> String {
    let members = |object: &Value| object.as_object().cloned().unwrap_or_default();
    let mut parts = Vec::new();
    if document["HostConfig"].is_null() {
        let mut rest = document.clone();
        parts.extend([("IPAM".to_owned(), rest["IPAM"].take()), (String::new(), rest)]);
    } else {
        parts.extend(["Config", "HostConfig"].map(|part| (part.to_owned(), document[part].clone())));
        parts.extend(members(&document["NetworkSettings"]["Networks"]));
        let mounts = document["Mounts"].as_array().into_iter().flatten();
        let mount = |one: &Value| (one["Destination"].to_string(), json!([one["Type"], one["Name"], one["RW"]]));
        parts.push(("Mounts".to_owned(), mounts.map(mount).collect()));
    }
    let zeros = [json!(null), json!(false), json!(0), json!(""), json!([]), json!({})];
    let mut lines = Vec::new();
    for (part, object) in parts {
        for (field, value) in members(&object) {
            let is_default = WITH_OWN_DEFAULT.contains(&field.as_str()) && !sent.contains(&field);
            if !is_default
                && !CHOSEN_BY_THE_SERVER.contains(&field.as_str())
                && (field == "Init" || !zeros.contains(&value))
            {
                lines.push(format!("  {part}.{field}: {value}\n"));
            }
        }
    }
    lines.sort();
    lines.concat()
}
