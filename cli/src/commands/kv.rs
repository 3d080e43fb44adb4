//! `shoal kv`: access to the keys that are replicated to every node, and to the consistent keys.

use crate::commands::connection;
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Entry, Output};
use clap::builder::NonEmptyStringValueParser;
use clap::{ArgAction, Args};
use client::{Client, request};
use std::io::{Read, Write};

/// Adds `--consistent` to the group.
pub(super) fn add_flags(command: clap::Command) -> clap::Command {
    let help = "Use the separate keys that Consul's API shows, which need a majority of the voters";
    command.arg(clap::Arg::new("consistent").long("consistent").global(true).action(ArgAction::SetTrue).help(help))
}

/// The options of commands that read keys.
#[derive(Debug, Args)]
struct Reading {
    #[arg(from_global)]
    consistent: bool,
    /// With --consistent, answer without a majority, from a copy that may be old
    #[arg(long)]
    stale: bool,
}

impl Reading {
    fn is_consistent(&self) -> Result<bool, Error> {
        if self.stale && !self.consistent {
            return Err(Error::new("--stale needs --consistent; other keys are always read from a copy").code(2));
        }
        Ok(self.consistent)
    }
}

/// Print the value of a key
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Key to read
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    key: String,
    #[command(flatten)]
    reading: Reading,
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
    /// does not exist. Without --consistent, it is checked against this node's copy only
    #[arg(long, value_name = "VERSION")]
    over: Option<String>,
    #[arg(from_global)]
    consistent: bool,
}

/// List keys
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    reading: Reading,
    #[command(flatten)]
    output: Output,
}

/// Delete keys
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Keys to delete
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    keys: Vec<String>,
    /// With --consistent, delete only if the key has this version
    #[arg(long, value_name = "VERSION")]
    over: Option<u64>,
    #[arg(from_global)]
    consistent: bool,
}

/// Stream changes to keys, one JSON object per line
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Watch only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    #[arg(from_global)]
    consistent: bool,
}

pub(crate) fn get(client: &Client, get: &Get) -> Result<(), Error> {
    let key = get.key.clone();
    let client::Binary(value) = match get.reading.is_consistent()? {
        true => client.call(&request::ConsistentGet { key, stale: get.reading.stale })?,
        false => client.call(&request::KvGet { key }).map_err(with_other_store)?,
    };
    crate::output::write(|out| out.write_all(&value));
    // Add a trailing newline on a terminal, but leave piped output unchanged.
    if std::io::IsTerminal::is_terminal(&std::io::stdout()) && !value.ends_with(b"\n") {
        println!();
    }
    Ok(())
}

/// Points to the consistent keys if a key is missing.
fn with_other_store(error: client::ClientError) -> Error {
    let is_missing = matches!(error, client::ClientError::Refused { status: 404, .. });
    let hint = is_missing.then(|| "the keys of Consul's API are separate; read them with --consistent".to_owned());
    Error::from(error).maybe_hint(hint)
}

pub(crate) fn put(client: &Client, put: Put) -> Result<(), Error> {
    let mut value = put.value.into_bytes();
    if value == b"-" {
        value.clear();
        std::io::stdin().read_to_end(&mut value)?;
    }
    if put.consistent {
        let over = put.over.as_deref().map(parse_version).transpose()?;
        let done = client.call(&request::ConsistentPut { key: put.key, over, body: client::Binary(value) })?;
        println!("{}", done.subject);
        return Ok(());
    }
    let view = client.call(&request::KvPut { key: put.key, over: put.over, body: client::Binary(value) })?;
    println!("{} generation {} ({})", view.key, view.generation, view.durability.unwrap_or_default());
    Ok(())
}

/// Parses the version of a consistent key. A missing key has the version 0.
fn parse_version(text: &str) -> Result<u64, Error> {
    let invalid = |_| Error::new(format!("--over {text}: expected a number or `none`")).code(2);
    if text == "none" { Ok(0) } else { text.parse().map_err(invalid) }
}

pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    if ls.reading.is_consistent()? {
        let keys =
            client.call(&request::ConsistentList { prefix: Some(ls.prefix.clone()), stale: ls.reading.stale })?;
        return ls.output.print(&["KEY", "BYTES", "VERSION", "LOCKED"], &keys, |view| {
            let locked = if view.locked { "yes" } else { "no" };
            let key = text::words::printable(&view.key);
            let cells = vec![key, view.bytes.to_string(), view.version.to_string(), locked.to_owned()];
            Entry { id: view.key.clone(), name: view.key.clone(), cells }
        });
    }
    let keys = client.call(&request::KvList { prefix: Some(ls.prefix.clone()), watch: false })?;
    ls.output.print(&["KEY", "BYTES", "GENERATION", "WRITER"], &keys, |view| Entry {
        id: view.key.clone(),
        name: view.key.clone(),
        cells: vec![view.key.clone(), view.bytes.to_string(), view.generation.to_string(), view.writer.clone()],
    })
}

pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    if rm.consistent {
        let delete = |key: &str| request::ConsistentDelete { key: key.to_owned(), over: rm.over };
        return each(&rm.keys, |key| Ok(client.call(&delete(key))?.subject));
    }
    if rm.over.is_some() {
        return Err(Error::new("--over needs --consistent").code(2));
    }
    each(&rm.keys, |key| Ok(client.call(&request::KvDelete { key: key.to_owned() })?.subject))
}

pub(crate) fn watch(client: &Client, watch: &Watch) -> Result<(), Error> {
    if watch.consistent {
        let hint = "use `shoal template`, or a blocking query of Consul's API";
        return Err(Error::new("`kv watch` cannot follow consistent keys").hint(hint).code(2));
    }
    let request = request::KvList { prefix: Some(watch.prefix.clone()), watch: true };
    let mut known = client::watch::KnownValues::default();
    connection::follow(client, &request, "", |kind, data| {
        for line in known.news(kind, data) {
            println!("{line}");
        }
        Ok(())
    })
}
