//! `shoal node rm --compromised` and `shoal mesh rotate-keys`.

use super::Confirm;
use crate::commands::Global;
use crate::error::Error;
use crate::output::plan::announce;
use crate::output::prompt::confirmed;
use client::view::{CertifiedNode, KeyRotation, Recovery, RecoveryRequest};
use client::{Client, request};

/// The flags for the removal of a stolen node.
#[derive(Debug, clap::Args)]
pub(crate) struct Theft {
    /// Treat the node as stolen: also revoke all tokens, replace the keys of the mesh and list the
    /// secrets to change
    #[arg(long)]
    pub(crate) compromised: bool,
    /// Keep these nodes, although the compromised node could have admitted them
    #[arg(long, value_name = "NODE", value_delimiter = ',', requires = "compromised")]
    keep: Vec<String>,
    /// Evict all nodes that the compromised node could have admitted, except those in --keep
    #[arg(long, requires = "compromised")]
    evict_others: bool,
}

pub(crate) fn evict(client: &Client, node: &str, args: &Theft, dry_run: bool, yes: bool) -> Result<(), Error> {
    let body = RecoveryRequest { keep: args.keep.clone(), evict_others: args.evict_others };
    let plan = client.call(&request::EvictCompromised { node: node.to_owned(), dry_run: true, body: body.clone() })?;
    if !plan.suspects.is_empty() && !args.evict_others {
        eprint!(
            "{}",
            list("These nodes joined through it, or with a token that it knew", plan.suspects.iter().map(describe))
        );
        let error = Error::new(format!("nothing was changed: the thief of {node} may control other nodes"));
        return Err(
            error.hint("name the nodes that are yours with --keep NODE,NODE, and evict the rest with --evict-others")
        );
    }
    eprint!("{}", list("To be evicted permanently", evicted(&plan).map(describe)));
    announce(&plan.effects);
    if dry_run {
        return Ok(());
    }
    confirmed("All tokens and passwords will be revoked, and the keys replaced. Continue?", yes)?;
    let done = client.call(&request::EvictCompromised { node: plan.node.id.to_string(), dry_run: false, body })?;
    print!("{}", list("Evicted", evicted(&done).map(describe)));
    println!("Revoked join tokens: {}. Revoked API tokens: {}.", done.join_tokens, done.api_tokens);
    if done.credentials > 0 {
        println!(
            "All passwords, personal tokens and robot accounts are revoked. Set passwords: shoal user password NAME"
        );
    }
    print!("{}", list("Check that the remaining nodes are yours", done.remaining.iter().map(describe)));
    report(done.rotation.unwrap_or_default())
}

pub(crate) fn rotate_keys(global: &Global, args: &Confirm) -> Result<(), Error> {
    let client = args.at.client(global)?;
    confirmed("Clients of the internal authority will need its new root. Continue?", args.yes)?;
    report(client.call(&request::RotateKeys)?)
}

fn report(rotation: KeyRotation) -> Result<(), Error> {
    let KeyRotation { new_authority, reordered, uploaded_certificates, secrets, configs, definitions, failures } =
        rotation;
    println!("New values of secrets and configs are encrypted with a new key.");
    println!("All nodes replace the keys of their tunnels.");
    if new_authority {
        println!("The internal authority has a new root. Replace the old one on all clients: shoal route cert ca");
    }
    for (heading, names) in [
        ("These certificates are being ordered again (shoal route cert ls)", reordered),
        ("Replace these certificates (shoal route cert create), and revoke the old ones", uploaded_certificates),
        ("Change these secrets (shoal secret update NAME FILE)", secrets),
        ("Change any passwords in these configs (shoal config update NAME FILE)", configs),
        ("Check these definitions for changes, and change any passwords in them", definitions),
    ] {
        print!("{}", list(heading, names.into_iter()));
    }
    if failures.is_empty() {
        return Ok(());
    }
    Err(Error::new(list("some steps are incomplete", failures.into_iter()).trim_end().to_owned()))
}

fn evicted(recovery: &Recovery) -> impl Iterator<Item = &CertifiedNode> {
    std::iter::once(&recovery.node).chain(&recovery.suspects)
}

fn describe(node: &CertifiedNode) -> String {
    format!("{}  {}  {}  {}", node.id, node.name, node.role, node.addresses.first().map_or("-", String::as_str))
}

/// Formats a list, or nothing if it is empty. The thief may have chosen the text of the items.
fn list(heading: &str, items: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = items.map(|item| text::words::printable(&item)).collect();
    if lines.is_empty() { String::new() } else { format!("{heading}:\n  {}\n", lines.join("\n  ")) }
}
