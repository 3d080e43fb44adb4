//! `shoal kv`: access to the key-value store that is replicated to every node.

use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode};
use crate::commands::mesh::show::{Entry, Output};
use crate::commands::service::each;
use crate::error::Error;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use client::view::{Done, KvView};
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io::{Read, Write};
use std::process::ExitCode;

/// Print the value of a key
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Key to read
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    key: String,
    #[command(flatten)]
    at: HostFlag,
}

/// Set the value of a key
#[derive(Debug, Args)]
pub(crate) struct Put {
    /// Key to write
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    key: String,
    /// Value to store, or `-` to read it from stdin
    value: String,
    /// Write only if the key has this version (see `kv ls -o json`); use `none` to require that it
    /// does not exist. Checked against this node's copy only
    #[arg(long, value_name = "VERSION")]
    over: Option<String>,
    #[command(flatten)]
    at: HostFlag,
}

/// List keys
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    output: Output,
    #[command(flatten)]
    at: HostFlag,
}

/// Delete keys
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Keys to delete
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    keys: Vec<String>,
    #[command(flatten)]
    at: HostFlag,
}

/// Stream changes to keys, one JSON object per line
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Watch only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    at: HostFlag,
}

pub(crate) fn get(global: &Global, get: &Get) -> Result<ExitCode, Error> {
    let client = Client::new(global, &get.at)?;
    let value = client.send("GET", &format!("/v1/kv/{}", encode(&get.key)), &[])?.ok()?.body;
    crate::output::write(|out| out.write_all(&value));
    // Add a trailing newline on a terminal, but leave piped output unchanged.
    if std::io::IsTerminal::is_terminal(&std::io::stdout()) && !value.ends_with(b"\n") {
        println!();
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn put(global: &Global, put: Put) -> Result<ExitCode, Error> {
    let client = Client::new(global, &put.at)?;
    let mut value = put.value.into_bytes();
    if value == b"-" {
        value.clear();
        std::io::stdin().read_to_end(&mut value)?;
    }
    let only = put.over.map(|version| format!("?over={}", encode(&version))).unwrap_or_default();
    let view: KvView = client.send("PUT", &format!("/v1/kv/{}{only}", encode(&put.key)), &value)?.json()?;
    println!("{} generation {} ({})", view.key, view.generation, view.durability.unwrap_or_default());
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn ls(global: &Global, ls: &Ls) -> Result<ExitCode, Error> {
    let client = Client::new(global, &ls.at)?;
    let keys: Vec<KvView> = client.get(&format!("/v1/kv?prefix={}", encode(&ls.prefix)))?;
    let entries: Vec<Entry> = keys
        .iter()
        .map(|view| Entry {
            id: view.key.clone(),
            name: view.key.clone(),
            cells: vec![view.key.clone(), view.bytes.to_string(), view.generation.to_string(), view.writer.clone()],
        })
        .collect();
    ls.output.print(&["KEY", "BYTES", "GENERATION", "WRITER"], &entries, &keys)?;
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn rm(global: &Global, rm: &Rm) -> Result<ExitCode, Error> {
    let client = Client::new(global, &rm.at)?;
    each(&rm.keys, |key| {
        let done: Done = client.send("DELETE", &format!("/v1/kv/{}", encode(key)), &[])?.json()?;
        Ok(done.subject)
    })
}

pub(crate) fn watch(global: &Global, watch: &Watch) -> Result<ExitCode, Error> {
    let client = Client::new(global, &watch.at)?;
    let path = format!("/v1/kv?watch=1&prefix={}", encode(&watch.prefix));
    let mut printed = Printed::default();
    client.follow(&path, |kind, data| {
        for line in printed.news(kind, data) {
            println!("{line}");
        }
        Ok(!crate::output::closed())
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Tracks the output of `kv watch`, to suppress duplicates when a restarted node resends all keys.
#[derive(Debug, Default)]
struct Printed {
    /// Hash of the last line printed for each key.
    keys: BTreeMap<String, u64>,
    /// Keys that were printed before the node restarted and that the node has not sent again yet.
    ///
    /// After a restart, the node sends a `reset` event, then all current keys, then a `synced`
    /// event. A key that is still in this set at `synced` no longer exists and is reported as
    /// deleted.
    unsure: Option<BTreeSet<String>>,
}

impl Printed {
    /// Returns the lines to print for an event.
    fn news(&mut self, kind: &str, data: &str) -> Vec<String> {
        let key = || Some(serde_json::from_str::<serde_json::Value>(data).ok()?["key"].as_str()?.to_owned());
        match kind {
            "reset" => self.unsure = Some(self.keys.keys().cloned().collect()),
            "synced" => {
                let gone = self.unsure.take().unwrap_or_default();
                self.keys.retain(|key, _| !gone.contains(key));
                return gone.iter().map(|key| serde_json::json!({"deleted": true, "key": key}).to_string()).collect();
            }
            _ => {
                let Some(key) = key() else { return vec![data.to_owned()] };
                if let Some(unsure) = &mut self.unsure {
                    unsure.remove(&key);
                }
                let mut hasher = DefaultHasher::new();
                data.hash(&mut hasher);
                let known = match kind {
                    "gone" => self.keys.remove(&key).is_none(),
                    _ => self.keys.insert(key, hasher.finish()) == Some(hasher.finish()),
                };
                if !known {
                    return vec![data.to_owned()];
                }
            }
        }
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_prints_only_changes_after_a_node_restart() {
        let mut printed = Printed::default();
        let row = |key: &str, value: u32| format!(r#"{{"key":"{key}","value":"{value}"}}"#);
        for key in ["a", "b", "c"] {
            assert_eq!(printed.news("row", &row(key, 1)), [row(key, 1)]);
        }
        assert!(printed.news("synced", "{}").is_empty());
        assert!(printed.news("reset", "{}").is_empty());
        assert!(printed.news("row", &row("a", 1)).is_empty(), "as before");
        assert_eq!(printed.news("row", &row("b", 2)), [row("b", 2)]);
        assert_eq!(printed.news("synced", "{}"), [r#"{"deleted":true,"key":"c"}"#]);
        assert_eq!(printed.news("row", &row("c", 1)), [row("c", 1)], "it is there again");
        assert_eq!(printed.news("gone", r#"{"key":"c"}"#).len(), 1);
        assert!(printed.news("gone", r#"{"key":"c"}"#).is_empty(), "a deletion is printed once");
    }
}
