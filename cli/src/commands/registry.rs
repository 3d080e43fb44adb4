//! `shoal registry`: the mesh's registry, or the repositories of `shoal image serve` on this host.

use super::accounts::Accounts;
use crate::error::Error;
use crate::output::document::Document;
use crate::output::listing::{Entry, Output};
use crate::output::table::aligned;
use crate::output::{ago, each, warn};
use clap::Args;
use client::view::{RegistryView, RepositoryView, RetentionEntry, TagView};
use client::{Client, request};
use image::repositories::ORPHAN_GRACE;
use text::quantity::{show_age, show_size};
use text::words::printable;

/// Serve a registry on all members of the mesh
///
/// Adds an HTTP route for HOST. Clients sign in with the mesh's accounts, and two members store
/// each blob. Services pull its images without a password.
///
/// Example: shoal registry enable registry.example.com
#[derive(Debug, Args)]
pub(crate) struct Enable {
    /// Host name of the registry, which must lead to members of the mesh
    #[arg(value_name = "HOST")]
    name: String,
    /// Serve HTTP without TLS, which exposes passwords to the network
    #[arg(long)]
    plain_http: bool,
    /// Also serve the images of this registry, such as docker.io, and keep a copy (can be repeated)
    #[arg(long, value_name = "REGISTRY")]
    cache: Vec<String>,
    /// Size of each member's cache [default: 20G]
    #[arg(long, value_name = "BYTES", value_parser = text::quantity::parse_bytes, requires = "cache")]
    cache_size: Option<u64>,
    /// Stop taking images with an earlier host name from this registry
    #[arg(long)]
    forget_former_hosts: bool,
}

/// Remove the registry's route; its images stay, and services can still use them
#[derive(Debug, Args)]
pub(crate) struct Disable {}

/// Show the registry's address, the storage of each project and the copies of blobs
#[derive(Debug, Args)]
pub(crate) struct Status {
    #[command(flatten)]
    document: Document,
}

/// List the repositories
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List only repositories whose name contains this text
    #[arg(value_name = "TEXT")]
    search: Option<String>,
    #[command(flatten)]
    output: Output,
}

/// List the tags of a repository, the newest first
#[derive(Debug, Args)]
pub(crate) struct Tags {
    /// Name of the repository, such as shop/api
    repository: String,
    #[command(flatten)]
    output: Output,
}

/// Delete tags or whole repositories
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Tags such as shop/api:1.0, or with --all repositories such as shop/api
    #[arg(required = true, value_name = "REPOSITORY[:TAG]")]
    names: Vec<String>,
    /// Delete each named repository with all of its images
    #[arg(short, long)]
    all: bool,
    /// Delete even what a service runs or can roll back to
    #[arg(short, long)]
    force: bool,
}

/// Delete old images by the retention rules of projects
///
/// Images that a service runs or can roll back to stay, and so do their signatures.
#[derive(Debug, Args)]
pub(crate) struct Retention {
    /// Name of the project [default: all that have rules]
    project: Option<String>,
    /// Only list what would be deleted
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: Output,
}

/// Free the space of deleted images, while clients keep pushing
#[derive(Debug, Args)]
#[command(after_help = format!("The {}.", grace_note()))]
pub(crate) struct Gc {}

pub(crate) fn enable(client: &Client, enable: Enable) -> Result<(), Error> {
    let Enable { name: host, plain_http, cache, cache_size: cache_bytes, forget_former_hosts } = enable;
    let cache = (!cache.is_empty()).then(|| cache.join(","));
    let view = client.call(&request::RegistryEnable { host, plain_http, cache, cache_bytes, forget_former_hosts })?;
    let host = printable(&view.host.unwrap_or_default());
    println!("{host}");
    let flag = if plain_http { "--tls-verify=false " } else { "" };
    eprintln!("shoal: next, add an account with `shoal user create NAME`, and sign in with `shoal login {flag}{host}`");
    Ok(())
}

pub(crate) fn disable(client: &Client, _: &Disable) -> Result<(), Error> {
    println!("{}", printable(&client.call(&request::RegistryDisable)?.subject));
    Ok(())
}

pub(crate) fn status(target: &Accounts, status: &Status) -> Result<(), Error> {
    let view = target.call(request::RegistryStatus)?;
    if status.document.is_requested() {
        return status.document.print(&view);
    }
    print!("{}", describe(&view));
    Ok(())
}

fn describe(view: &RegistryView) -> String {
    let RegistryView { host, former_hosts, is_enabled, projects, nodes, under_replicated, unavailable } = view;
    let mut text = match host.as_deref().map(printable) {
        Some(host) if *is_enabled => format!("Registry: {host}\n"),
        Some(host) if host == cluster::hosted::OWN_HOST => {
            "Registry: only for `shoal deploy`; `shoal registry enable HOST` opens it to other clients\n".to_owned()
        }
        Some(host) => format!("Registry: {host} (disabled)\n"),
        None => "Registry: only on this host, through `shoal image serve`\n".to_owned(),
    };
    if !former_hosts.is_empty() {
        text += &format!("Formerly: {} (only for services)\n", printable(&former_hosts.join(", ")));
    }
    if !nodes.is_empty() {
        text += &format!("Blobs:    {under_replicated} with one copy too few, {unavailable} unavailable\n");
    }
    let projects = projects.iter().map(|own| {
        let name = if own.project.is_empty() { "(no project)".to_owned() } else { printable(&own.project) };
        let quota = own.quota_bytes.map_or_else(|| "-".to_owned(), show_size);
        vec![name, own.repositories.to_string(), show_size(own.bytes), quota]
    });
    let nodes = nodes.iter().map(|own| {
        let state = if own.is_alive { "alive" } else { "away" };
        vec![printable(&own.node), state.to_owned(), own.blobs.to_string(), show_size(own.bytes)]
    });
    text + &table(["PROJECT", "REPOSITORIES", "SIZE", "QUOTA"], projects)
        + &table(["NODE", "STATE", "BLOBS", "SIZE"], nodes)
}

fn table(headings: [&str; 4], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<Vec<String>> = [headings.map(str::to_owned).to_vec()].into_iter().chain(rows).collect();
    if rows.len() > 1 { format!("\n{}", aligned(&rows)) } else { String::new() }
}

fn digest(digest: &str, output: &Output) -> String {
    printable(digest).chars().take(if output.no_trunc { usize::MAX } else { "sha256:".len() + 12 }).collect()
}

pub(crate) fn ls(target: &Accounts, ls: &Ls) -> Result<(), Error> {
    let entry = |view: &RepositoryView| {
        let name = printable(&view.name);
        let cells = vec![name.clone(), view.tags.to_string(), show_size(view.bytes), ago(view.pushed_ms)];
        Entry { id: name.clone(), name, cells }
    };
    let views = target.call(request::RepositoryList { search: ls.search.clone() })?;
    ls.output.print(&["REPOSITORY", "TAGS", "SIZE", "PUSHED"], &views, entry)
}

pub(crate) fn tags(target: &Accounts, tags: &Tags) -> Result<(), Error> {
    let entry = |view: &TagView| {
        let marks = [(view.is_in_use, "in use"), (view.is_immutable, "immutable"), (view.has_artifacts, "artifacts")];
        let marks: Vec<&str> = marks.into_iter().filter_map(|(is_set, mark)| is_set.then_some(mark)).collect();
        let name = printable(&view.tag);
        let digest = digest(&view.digest, &tags.output);
        let cells = vec![name.clone(), digest, show_size(view.bytes), ago(view.pushed_ms), marks.join(", ")];
        Entry { id: name.clone(), name, cells }
    };
    let views = target
        .call(request::TagList { repository: tags.repository.clone() })
        .map_err(|error| error.maybe_hint(host_hint(&tags.repository)))?;
    tags.output.print(&["TAG", "DIGEST", "SIZE", "PUSHED", "NOTES"], &views, entry)
}

/// Returns a hint for a name that seems to start with the registry's host.
fn host_hint(name: &str) -> Option<String> {
    let (host, rest) = name.split_once('/')?;
    (host.contains(['.', ':']) || host == "localhost")
        .then(|| format!("if {host} is the host name, leave it out: {rest}"))
}

pub(crate) fn rm(target: &Accounts, rm: &Rm) -> Result<(), Error> {
    let force = rm.force;
    each(&rm.names, |name| {
        let done = match name.split_once(':') {
            _ if rm.all => target.call(request::RepositoryRemove { repository: name.to_owned(), force }),
            Some((repository, tag)) => {
                target.call(request::TagRemove { repository: repository.to_owned(), tag: tag.to_owned(), force })
            }
            None => Err(Error::new(format!("{name} names no tag; --all deletes the whole repository"))),
        };
        Ok(done.map_err(|error| error.maybe_hint(host_hint(name)))?.subject)
    })
}

pub(crate) fn retention(target: &Accounts, retention: &Retention) -> Result<(), Error> {
    let Retention { project, dry_run, output } = retention;
    let view = target.call(request::RetentionRun { project: project.clone(), dry_run: *dry_run })?;
    let entry = |RetentionEntry { repository, tag, digest: full }: &RetentionEntry| {
        let name = tag.as_ref().map_or_else(|| format!("{repository}@{full}"), |tag| format!("{repository}:{tag}"));
        let cells = vec![printable(repository), printable(tag.as_deref().unwrap_or("-")), digest(full, output)];
        Entry { id: printable(&name), name: printable(&name), cells }
    };
    output.print(&["REPOSITORY", "TAG", "DIGEST"], &view.deleted, entry)?;
    if view.dry_run {
        eprintln!("shoal: this was a dry run, so nothing was deleted");
    }
    Ok(())
}

pub(crate) fn gc(target: &Accounts, _: &Gc) -> Result<(), Error> {
    let garbage = target.call(request::RegistryCollect)?;
    println!("Removed {} blobs and freed {}", garbage.blobs, show_size(garbage.bytes));
    eprintln!("shoal: the {}", grace_note());
    warn(&garbage.warnings.iter().map(|warning| printable(warning)).collect::<Vec<_>>());
    Ok(())
}

fn grace_note() -> String {
    format!(
        "blobs of deleted images stay for {} after a push has sent or checked them, unless their repository is gone",
        show_age(ORPHAN_GRACE)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_labels_repositories_without_a_project() {
        let view = serde_json::json!({
            "former_hosts": [], "is_enabled": false, "nodes": [], "under_replicated": 0, "unavailable": 0,
            "projects": [{"project": "", "repositories": 1, "bytes": 1}],
        });
        assert!(describe(&serde_json::from_value(view).unwrap()).contains("(no project)"));
    }
}
