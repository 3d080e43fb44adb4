//! Shell completion of container, image, volume, network, service and node names.
//!
//! The completion scripts call this on every press of the tab key. The clap definitions determine
//! which kind of name is expected. Names come from the state on disk or from the node's API; a node
//! that responds slowly is skipped.

use crate::argv::takes_the_next;
use crate::commands::Global;
use crate::commands::connection::HostFlag;
use crate::remote::selection::Selection;
use clap::{Arg, ArgAction, Command};
use client::{Client, request};
use engine::{Engine, Roots};
use std::path::PathBuf;
use std::time::Duration;

/// Maximum time that tab completion waits for the mesh node to return service or node names.
const NODE_ANSWERS: Duration = Duration::from_millis(400);
/// Maximum number of completions.
const NAMES_MAX: usize = 1000;

/// A kind of object whose names can be completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Container,
    Image,
    Network,
    Volume,
    Service,
    Node,
}

/// The context of the argument being completed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Place {
    kinds: Vec<Kind>,
    root: Option<PathBuf>,
    /// `true` if the argument has the form `CONTAINER:PATH`, as in `shoal cp`. A `:` is then
    /// appended to each completion.
    path: bool,
}

/// Returns the sorted completions for the last element of `words`.
pub(super) fn names(global: &Global, definition: &Command, words: &[String]) -> Vec<String> {
    let Some((typed, before)) = words.split_last() else { return Vec::new() };
    let Some(place) = place(definition, before, typed) else { return Vec::new() };
    // The names of this host mean nothing to another one, and connecting could ask for a password.
    if place.root.is_none() && Selection::implied().is_ok_and(|selection| !selection.is_local()) {
        return Vec::new();
    }
    let root = place.root.or_else(|| global.root.clone());
    let mut all: Vec<String> = place.kinds.iter().flat_map(|kind| known(*kind, root.clone())).collect();
    all.retain(|name| name.starts_with(typed.as_str()) && !before.contains(name));
    if place.path {
        all.iter_mut().for_each(|name| name.push(':'));
    }
    all.sort();
    all.dedup();
    all.truncate(NAMES_MAX);
    all
}

/// Determines the completion context from the preceding arguments. Returns `None` if no object name
/// is expected.
fn place(definition: &Command, before: &[String], typed: &str) -> Option<Place> {
    let mut command = definition;
    let mut given = 0;
    let mut place = Place::default();
    let mut path = Vec::new();
    let mut words = before.iter();
    while let Some(word) = words.next() {
        if word.len() > 1 && word.starts_with('-') {
            if takes_the_next(definition, command, word)? {
                let Some(value) = words.next() else {
                    place.kinds = of_flag(word)?;
                    return Some(place);
                };
                if word == "--root" {
                    place.root = Some(value.into());
                }
            }
        } else if command.has_subcommands() {
            command = command.find_subcommand(word)?;
            path.push(command.get_name());
        } else {
            given += 1;
        }
    }
    if typed.starts_with('-') || command.has_subcommands() {
        return None;
    }
    let positionals: Vec<&Arg> = command.get_positionals().collect();
    let is_many = |arg: &&&Arg| matches!(arg.get_action(), ArgAction::Append);
    let arg = positionals.get(given).or_else(|| positionals.last().filter(is_many))?;
    if arg.is_trailing_var_arg_set() {
        return None;
    }
    place.path = path.last() == Some(&"cp");
    place.kinds = of_argument(&path, arg.get_id().as_str())?;
    Some(place)
}

/// Returns the kinds of object whose names are valid values of the flag `word`, for example
/// networks for `--network`.
fn of_flag(word: &str) -> Option<Vec<Kind>> {
    Some(vec![match word {
        "--network" | "--net" | "--network-add" | "--network-rm" => Kind::Network,
        "-v" | "--volume" => Kind::Volume,
        "--volumes-from" | "--link" => Kind::Container,
        _ => return None,
    }])
}

/// Returns the kinds of object that a positional argument accepts, based on its clap ID.
fn of_argument(path: &[&str], argument: &str) -> Option<Vec<Kind>> {
    Some(match (path, argument) {
        (["mesh" | "secret" | "config" | "kv" | "stack", ..], _) => return None,
        (["cp"] | ["container", "cp"], _) => vec![Kind::Container],
        (["inspect"], _) => vec![Kind::Container, Kind::Image, Kind::Network, Kind::Volume],
        (["container", "inspect"], _) | (_, "container" | "containers") => vec![Kind::Container],
        (["tag"] | ["image", "tag"], "source") => vec![Kind::Image],
        (_, "image" | "images") => vec![Kind::Image],
        (_, "network" | "networks") => vec![Kind::Network],
        (_, "volume" | "volumes") => vec![Kind::Volume],
        (_, "service" | "services") => vec![Kind::Service],
        (_, "node" | "nodes") => vec![Kind::Node],
        _ => return None,
    })
}

/// Returns the names of all existing objects of the given kind, such as all container names. Errors
/// are ignored, so the list may be incomplete.
fn known(kind: Kind, root: Option<PathBuf>) -> Vec<String> {
    let Ok(roots) = Roots::from_option(root.as_deref()) else { return Vec::new() };
    let Ok(engine) = Engine::open(&roots) else { return Vec::new() };
    match kind {
        Kind::Container => engine.container_names(),
        Kind::Image => {
            let images = engine.images().ok().and_then(|store| store.images().ok()).unwrap_or_default();
            images.iter().flat_map(|image| &image.names).map(oci::Reference::familiar).collect()
        }
        Kind::Network => {
            let own = engine.networks().list().unwrap_or_default().into_iter().map(|network| network.name);
            let overlays = engine.networks().overlays().networks.into_iter().map(|overlay| overlay.name);
            own.chain(overlays).chain(["bridge", "host", "none"].map(str::to_owned)).collect()
        }
        Kind::Volume => {
            let volumes = engine.volumes().list().unwrap_or_default();
            volumes.into_iter().filter(|volume| !volume.is_anonymous()).map(|volume| volume.name).collect()
        }
        Kind::Service => from_node(root, |client| {
            Ok(client.call(&request::ServiceList)?.into_iter().map(|view| view.service.spec.name).collect())
        }),
        Kind::Node => {
            from_node(root, |client| Ok(client.call(&request::NodeList)?.into_iter().map(|view| view.name).collect()))
        }
    }
}

/// Fetches a JSON list from the mesh node's API at `path`, and returns the string at the JSON
/// pointer `name` in each element. Returns an empty list on error or timeout.
fn from_node(root: Option<PathBuf>, list: fn(Client) -> Result<Vec<String>, crate::error::Error>) -> Vec<String> {
    let (sender, names) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let host = std::env::var("SHOAL_HOST").ok().filter(|host| !host.is_empty());
        let client = HostFlag { host }.client(&Global { root, ..Global::default() });
        sender.send(client.and_then(list).unwrap_or_default()).ok();
    });
    names.recv_timeout(NODE_ANSWERS).unwrap_or_default()
}

/// Extends `made`, the completion script generated by clap, so that it also completes the names of
/// existing containers, images and other objects.
pub(super) fn script(shell: clap_complete::Shell, made: &str) -> String {
    use clap_complete::Shell;
    let (before, begin, call) = match shell {
        Shell::Bash => (BASH, "\n_shoal() {\n", "    _shoal_names && return 0\n"),
        Shell::Zsh => (ZSH, "\n_shoal() {\n", "    _shoal_names && return 0\n"),
        Shell::Fish => return format!("{made}{FISH}"),
        _ => return made.to_owned(),
    };
    // Insert our shell function just before `_shoal()` rather than at the top of the script,
    // because zsh requires `#compdef` on the first line.
    let made = format!("\n{made}").replacen(begin, &format!("\n{before}{}{call}", &begin[1..]), 1);
    made[1..].to_owned()
}

/// Name completion for bash.
///
/// bash treats `:` as a word break. The script therefore splits the line at whitespace itself, and
/// strips the already typed prefix up to the last `:` from each result.
const BASH: &str = r#"_shoal_names() {
    local line="${COMP_LINE:0:COMP_POINT}" words names cur
    read -ra words <<< "$line"
    [[ "$line" == *[[:space:]] ]] && words+=("")
    cur="${words[-1]}"
    mapfile -t names < <("${words[0]}" __complete -- "${words[@]:1}" 2>/dev/null)
    [[ ${#names[@]} -gt 0 ]] || return 1
    [[ "${names[0]}" == *: ]] && compopt -o nospace 2>/dev/null
    [[ "$COMP_WORDBREAKS" == *:* && "$cur" == *:* ]] && names=("${names[@]#"${cur%"${cur##*:}"}"}")
    COMPREPLY=("${names[@]}")
}
"#;

const ZSH: &str = r#"_shoal_names() {
    local -a names
    names=(${(f)"$(${words[1]} __complete -- "${(@)words[2,CURRENT]}" 2>/dev/null)"})
    (( $#names )) || return 1
    if [[ "$names[1]" == *: ]]; then compadd -S '' -a names; else compadd -a names; fi
}
"#;

const FISH: &str = "complete -c shoal -a '(set -l words (commandline -opc); $words[1] __complete -- $words[2..-1] (commandline -ct) 2>/dev/null)'\n";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::definition;

    fn at(line: &str) -> Option<Place> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (typed, before) = words.split_last().unwrap();
        place(&definition(), before, typed)
    }

    #[test]
    fn completion_kind_follows_the_argument_definition() {
        use Kind::{Container, Image, Network, Node, Service, Volume};
        for (line, kinds) in [
            ("rm ", vec![Container]),
            ("rm -f a b", vec![Container]),
            ("container stop -t 3 ", vec![Container]),
            ("run -it --rm ", vec![Image]),
            ("run --network ", vec![Network]),
            ("exec -it ", vec![Container]),
            ("rmi a ", vec![Image]),
            ("inspect ", vec![Container, Image, Network, Volume]),
            ("container inspect ", vec![Container]),
            ("network connect ", vec![Network]),
            ("network connect own ", vec![Container]),
            ("volume rm a ", vec![Volume]),
            ("service logs ", vec![Service]),
            ("node drain ", vec![Node]),
            ("cp ", vec![Container]),
        ] {
            assert_eq!(at(line).map(|place| place.kinds), Some(kinds), "{line:?}");
        }
        for line in ["", "r", "run image ", "exec box l", "run --name ", "rm -", "mesh join ", "nosuch a", "logs a "] {
            assert_eq!(at(line), None, "{line:?}");
        }
        assert_eq!(at("--root /x rm ").unwrap().root, Some(PathBuf::from("/x")));
    }

    #[test]
    fn scripts_complete_object_names_first() {
        use clap_complete::Shell;
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let mut made = Vec::new();
            clap_complete::generate(shell, &mut definition(), "shoal", &mut made);
            let made = String::from_utf8(made).unwrap();
            let script = script(shell, &made);
            assert!(script.contains("__complete"), "{shell}");
            assert_eq!(script.starts_with("#compdef"), shell == Shell::Zsh);
            assert!(shell == Shell::Fish || script.contains("_shoal() {\n    _shoal_names &&"), "{shell}");
        }
    }
}
