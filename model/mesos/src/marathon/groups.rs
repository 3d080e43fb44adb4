//! Finds the apps in groups and API answers, and resolves their ids and dependencies.

use crate::file::{ComposeFile, name_from};
use crate::input::Field;
use std::collections::BTreeSet;

const POD: &str = "a pod is not converted, because a replica is one container; make a service of each container";

/// The segments of an absolute id.
type Id = Vec<String>;

pub(super) struct App<'a> {
    pub(super) field: Field<'a>,
    pub(super) id: Id,
    /// The name of its service.
    pub(super) name: String,
    /// The entries of `dependencies` of the app and of its groups, each with its owner's id.
    dependencies: Vec<(Field<'a>, Id)>,
}

/// Returns all apps below `root`, and reserves their names in `file`.
pub(super) fn apps<'a>(root: &Field<'a>, file: &mut ComposeFile) -> Vec<App<'a>> {
    let mut apps = Vec::new();
    collect(root, &[], &[], &mut apps);
    for app in &mut apps {
        let path = app.id.join("/");
        app.name = file.reserve_name(&path);
        if app.name != name_from(&path) {
            app.field.get("id").note(format!("another app has a similar id, so the service is called {}", app.name));
        }
    }
    apps
}

fn collect<'a>(field: &Field<'a>, parent: &[String], inherited: &[(Field<'a>, Id)], apps: &mut Vec<App<'a>>) {
    if field.peek().is_array() {
        return field.items().iter().for_each(|item| collect(item, parent, inherited, apps));
    }
    if field.has("containers") {
        return field.omit(POD);
    }
    if field.has("app") {
        return collect(&field.get("app"), parent, inherited, apps);
    }
    let is_group = ["apps", "groups", "pods"].into_iter().any(|key| field.has(key));
    if !is_group && !field.has("id") {
        return field.omit("not carried over: an app needs an id");
    }
    let id = resolve(parent, &field.get("id").text().unwrap_or_default());
    let own = field.get("dependencies").items().into_iter().map(|entry| (entry, id.clone()));
    let dependencies: Vec<_> = inherited.iter().cloned().chain(own).collect();
    if !is_group {
        return apps.push(App { field: field.clone(), id, name: String::new(), dependencies });
    }
    field.ignore(&["version"]);
    field.omit_unless("enforceRole", false, "shoal has no roles; give the stack a quota");
    field.get("pods").items().iter().for_each(|pod| pod.omit(POD));
    for member in ["apps", "groups"].into_iter().flat_map(|key| field.get(key).items()) {
        collect(&member, &id, &dependencies, apps);
    }
}

/// Returns, for each app, the names of the services that it depends on.
pub(super) fn dependencies<'a>(apps: &'a [App<'_>]) -> Vec<BTreeSet<&'a str>> {
    let mut reported = BTreeSet::new();
    let mut all = Vec::new();
    for app in apps {
        let mut names = BTreeSet::new();
        for (entry, owner) in &app.dependencies {
            let Some(path) = entry.text() else { continue };
            // Marathon's releases and endpoints differ in the base of a relative path.
            let bases = [&owner[..], &owner[..owner.len().saturating_sub(1)]];
            let found = bases.into_iter().map(|base| below(apps, &resolve(base, &path), app)).find(|it| !it.is_empty());
            if found.is_none() && reported.insert((owner, path.clone())) {
                entry.note(format!("not carried over: this file has no app {path}; deploy that one first"));
            }
            names.extend(found.into_iter().flatten());
        }
        all.push(names);
    }
    all
}

/// Returns the names of the apps that have the id `id` or lie in that group, except `but`.
fn below<'a>(apps: &'a [App<'_>], id: &[String], but: &App<'_>) -> Vec<&'a str> {
    apps.iter().filter(|app| app.id.starts_with(id) && app.name != but.name).map(|app| app.name.as_str()).collect()
}

fn resolve(base: &[String], path: &str) -> Id {
    let mut id = if path.starts_with('/') { Vec::new() } else { base.to_vec() };
    for segment in path.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(id.pop()),
            name => id.push(name.to_owned()),
        }
    }
    id
}
