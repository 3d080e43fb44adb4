//! `shoal kv`: access to the key-value store that is replicated to every node.

use crate::commands::connection;
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Entry, Output};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use client::{Client, request};
use std::io::{Read, Write};

/// Print the value of a key
#[derive(Debug, Args)]
pub(crate) struct Get {
    /// Key to read
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    key: String,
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
}

/// List keys
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
    #[command(flatten)]
    output: Output,
}

/// Delete keys
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Keys to delete
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    keys: Vec<String>,
}

/// Stream changes to keys, one JSON object per line
#[derive(Debug, Args)]
pub(crate) struct Watch {
    /// Watch only keys with this prefix
    #[arg(default_value = "")]
    prefix: String,
}

pub(crate) fn get(client: &Client, get: &Get) -> Result<(), Error> {
    let value = client.call(&request::KvGet { key: get.key.clone() })?.0;
    crate::output::write(|out| out.write_all(&value));
    // Add a trailing newline on a terminal, but leave piped output unchanged.
    if std::io::IsTerminal::is_terminal(&std::io::stdout()) && !value.ends_with(b"\n") {
        println!();
    }
    Ok(())
}

pub(crate) fn put(client: &Client, put: Put) -> Result<(), Error> {
    let mut value = put.value.into_bytes();
    if value == b"-" {
        value.clear();
        std::io::stdin().read_to_end(&mut value)?;
    }
    let view = client.call(&request::KvPut { key: put.key, over: put.over, body: client::Binary(value) })?;
    println!("{} generation {} ({})", view.key, view.generation, view.durability.unwrap_or_default());
    Ok(())
}

pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    let keys = client.call(&request::KvList { prefix: Some(ls.prefix.clone()), watch: false })?;
    ls.output.print(&["KEY", "BYTES", "GENERATION", "WRITER"], &keys, |view| Entry {
        id: view.key.clone(),
        name: view.key.clone(),
        cells: vec![view.key.clone(), view.bytes.to_string(), view.generation.to_string(), view.writer.clone()],
    })
}

pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.keys, |key| Ok(client.call(&request::KvDelete { key: key.to_owned() })?.subject))
}

pub(crate) fn watch(client: &Client, watch: &Watch) -> Result<(), Error> {
    let request = request::KvList { prefix: Some(watch.prefix.clone()), watch: true };
    let mut known = client::watch::KnownValues::default();
    connection::follow(client, &request, "", |kind, data| {
        for line in known.news(kind, data) {
            println!("{line}");
        }
        Ok(())
    })
}
