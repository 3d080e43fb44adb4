//! The `build` and `develop` sections of a service.

use super::{Bytes, FileReference, Hook, Ulimit};
use crate::read::{Item, Reader, append, forms, keywords, sections};
use std::collections::BTreeMap;
use yaml::Node;

sections! {
    /// The instructions for building a service's image.
    pub struct Build = forms::first_key_or_all {
        /// A folder on the host, or the URL of a repository.
        context: String = context,
        dockerfile: String,
        dockerfile_inline: String,
        entitlements: Vec<String>,
        args: BTreeMap<String, Option<String>> = forms::environment,
        provenance: String = forms::scalar,
        sbom: String = forms::scalar,
        /// Entries of the form `ID` or `ID=PATH`.
        ssh: Vec<String> = ssh,
        labels: BTreeMap<String, String> = forms::labels,
        cache_from: Vec<String>,
        cache_to: Vec<String>,
        no_cache: bool,
        no_cache_filter: Vec<String> = forms::one_or_many,
        additional_contexts: BTreeMap<String, String> = contexts,
        pull: bool,
        extra_hosts: Vec<String> = forms::hosts,
        isolation: String,
        network: String,
        target: String,
        secrets: Vec<FileReference>,
        shm_size: Bytes,
        tags: Vec<String>,
        ulimits: BTreeMap<String, Ulimit>,
        platforms: Vec<String>,
        privileged: bool,
    }

    /// The settings for `docker compose watch`.
    pub struct Develop {
        watch: Vec<WatchRule>,
    }

    /// A path to watch, and the action to take when it changes.
    pub struct WatchRule {
        path: String = forms::path,
        action: Option<WatchAction>,
        target: String,
        exec: Option<Hook>,
        include: Vec<String> = forms::one_or_many,
        ignore: Vec<String> = forms::one_or_many,
        initial_sync: bool,
    }
}

keywords! {
    /// The action to take when a watched file changes.
    pub enum WatchAction {
        Rebuild = "rebuild",
        Sync = "sync",
        Restart = "restart",
        SyncAndRestart = "sync+restart",
        SyncAndExec = "sync+exec",
    }
}

impl Item for WatchRule {}

fn context(context: &mut String, node: &Node, reader: &mut Reader<'_>) {
    if let Some(text) = reader.text(node) {
        *context = resolve_context(text, reader);
    }
}

fn contexts(contexts: &mut BTreeMap<String, String>, node: &Node, reader: &mut Reader<'_>) {
    let earlier = contexts.clone();
    forms::labels(contexts, node, reader);
    for (_, context) in contexts.iter_mut().filter(|(name, context)| earlier.get(*name) != Some(context)) {
        *context = resolve_context(context, reader);
    }
}

/// Makes a build context absolute, unless it names a repository, an image or a service.
fn resolve_context(text: &str, reader: &mut Reader<'_>) -> String {
    let is_remote =
        text.contains("://") || ["git@", "github.com/", "service:"].iter().any(|start| text.starts_with(start));
    if is_remote { text.to_owned() } else { reader.path(text) }
}

fn ssh(keys: &mut Vec<String>, node: &Node, reader: &mut Reader<'_>) {
    let mut paths = BTreeMap::new();
    forms::variables(&mut paths, node, reader);
    let key = |(id, path): (String, Option<String>)| {
        path.map_or_else(|| id.clone(), |path| format!("{id}={}", reader.path(&path)))
    };
    append(keys, paths.into_iter().map(key));
}
