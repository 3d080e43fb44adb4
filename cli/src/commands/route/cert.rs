//! `shoal route cert`: the TLS certificates of routes.

use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Entry, Output};
use crate::remote::caller;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use client::view::{CertificateAdd, CertificateView};
use client::{Client, request};
use std::path::{Path, PathBuf};
use std::time::Duration;
use text::quantity::{show_age, show_ago};

/// Maximum size of a PEM file that is read. The node applies the exact limit.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Add your own certificate, or replace one that you added under the same name
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// PEM file with the server's certificate and its issuers, in any order
    #[arg(value_name = "CHAIN")]
    chain_file: PathBuf,
    /// PEM file with the private key, without a passphrase [default: CHAIN]
    #[arg(value_name = "KEY")]
    key_file: Option<PathBuf>,
    /// Name under which to store the certificate [default: its first DNS name]
    #[arg(long)]
    name: Option<String>,
}

/// Remove certificates and failed orders; shoal obtains new ones if routes still need them
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Names of the certificates
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    names: Vec<String>,
}

/// Repeat failed ACME orders now; `shoal route cert ls` shows the result
#[derive(Debug, Args)]
pub(crate) struct Retry {
    /// Names of the certificates
    #[arg(required = true, value_parser = NonEmptyStringValueParser::new())]
    names: Vec<String>,
}

/// Print the root certificate that signs names under .mesh and .localhost, for `curl --cacert`
#[derive(Debug, Args)]
pub(crate) struct Ca {}

pub(crate) fn add(client: &Client, add: &Add) -> Result<(), Error> {
    let Add { chain_file, key_file, name } = add;
    let read =
        |path: &Path| caller::read(path, FILE_BYTES_MAX).map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    let chain = read(chain_file)?;
    let key = key_file.as_deref().map_or_else(|| Ok(chain.clone()), read)?;
    let body = CertificateAdd { name: name.clone(), chain, key };
    let view = client.call(&request::CertificateAdd { body })?;
    println!("{}", view.name);
    Ok(())
}

pub(crate) fn ls(client: &Client, output: &Output) -> Result<(), Error> {
    let views = client.call(&request::CertificateList)?;
    let now_ms = base::Clock::start().unix_ms();
    output.print(&["NAME", "ORIGIN", "STATE", "EXPIRES", "HOSTS", "ERROR"], &views, |view| entry(view, now_ms))
}

fn entry(view: &CertificateView, now_ms: u64) -> Entry {
    let CertificateView { name, origin, names, state, issuer: _, not_after_ms, error, next_attempt_ms } = view;
    let when = |ms: u64| {
        let distance = Duration::from_millis(ms.abs_diff(now_ms));
        if ms > now_ms { format!("in {}", show_age(distance)) } else { show_ago(distance) }.to_lowercase()
    };
    let next = next_attempt_ms.map(|ms| format!("next attempt {}, or now with `shoal route cert retry`", when(ms)));
    let cells = vec![
        name.clone(),
        origin.as_str().to_owned(),
        format!("{state:?}").to_lowercase(),
        not_after_ms.map(when).unwrap_or_default(),
        names.join(","),
        error.iter().cloned().chain(next).collect::<Vec<_>>().join("; "),
    ];
    Entry { id: name.clone(), name: name.clone(), cells }
}

pub(crate) fn rm(client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.names, |name| Ok(client.call(&request::CertificateRemove { name: name.to_owned() })?.subject))
}

pub(crate) fn retry(client: &Client, retry: &Retry) -> Result<(), Error> {
    each(&retry.names, |name| Ok(client.call(&request::CertificateRetry { name: name.to_owned() })?.subject))
}

pub(crate) fn ca(client: &Client, _: &Ca) -> Result<(), Error> {
    // Read first, because a reader may print the root but not create it.
    let mut view = client.call(&request::AuthorityGet)?;
    if view.roots.is_empty() {
        view = client.call(&request::AuthorityCreate)?;
    }
    print!("{}", view.roots);
    Ok(())
}
