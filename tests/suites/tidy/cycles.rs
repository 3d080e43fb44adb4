//! Checks that modules with the same parent, at any depth, do not import each other in a cycle.
//!
//! A module includes its submodules. It may use its parent, which often declares a type whose
//! methods are spread over its children.

use super::{code, is_test, none, shipped, sources};
use std::collections::{BTreeMap, BTreeSet};

/// Maps each module to the modules beside it that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_have_no_import_cycles() {
    let mut found = Vec::new();
    for (parent, imports) in imports() {
        found.extend(cycles(&imports).iter().map(|cycle| format!("{parent}: {cycle:?}")));
    }
    none("modules import each other in a cycle", &found);
}

/// Returns the imports among the modules of each folder.
fn imports() -> BTreeMap<String, Imports> {
    let mut folders: BTreeMap<String, Imports> = BTreeMap::new();
    for (name, text) in sources().iter().filter(|(name, _)| !is_test(name)) {
        let Some((package, path)) = name.split_once("/src/") else { continue };
        let modules: Vec<&str> = path.trim_end_matches(".rs").split('/').collect();
        let text: String = code(shipped(text)).flat_map(|(_, line)| [line, "\n"]).collect();
        for (depth, module) in modules.iter().enumerate() {
            let parent = &modules[..depth];
            let absolute = [&["crate"], parent, &[""]].concat().join("::");
            let relative = "super::".repeat(modules.len() - depth);
            let imported = named(&text, &absolute).into_iter().chain(named(&text, &relative));
            let imports = folders.entry(format!("{package}/src/{}", parent.join("/"))).or_default();
            imports.entry((*module).to_owned()).or_default().extend(imported.filter(|other| other != module));
        }
    }
    folders
}

/// Returns the names that follow `prefix` in the paths of `text` that start with it, also in
/// groups such as `crate::{a, b}`.
fn named(text: &str, prefix: &str) -> BTreeSet<String> {
    let word = |text: &str| text.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect();
    let mut all = BTreeSet::new();
    for (at, _) in text.match_indices(prefix).filter(|(at, _)| !text[..*at].ends_with("::")) {
        let rest = &text[at + prefix.len()..];
        let Some(group) = rest.strip_prefix('{') else {
            all.insert(word(rest));
            continue;
        };
        let mut depth = 0;
        let mut starts = true;
        for (at, letter) in group.char_indices() {
            match letter {
                '{' => depth += 1,
                '}' if depth == 0 => break,
                '}' => depth -= 1,
                ',' if depth == 0 => starts = true,
                _ if starts && !letter.is_whitespace() => {
                    all.insert(word(&group[at..]));
                    starts = false;
                }
                _ => {}
            }
        }
    }
    all
}

/// Returns the import cycles, as strongly connected components of two or more modules.
fn cycles(imports: &Imports) -> Vec<BTreeSet<String>> {
    let reached = |from: &String| {
        let mut seen = BTreeSet::new();
        let mut next = vec![from];
        while let Some(module) = next.pop() {
            next.extend(
                imports[module].iter().filter(|other| imports.contains_key(*other) && seen.insert((*other).clone())),
            );
        }
        seen
    };
    let all: BTreeMap<&String, BTreeSet<String>> = imports.keys().map(|module| (module, reached(module))).collect();
    let mut cycles: Vec<BTreeSet<String>> = Vec::new();
    for (module, seen) in all.iter().filter(|(module, seen)| seen.contains(**module)) {
        let cycle: BTreeSet<String> = seen.iter().filter(|other| all[other].contains(*module)).cloned().collect();
        if !cycles.contains(&cycle) {
            cycles.push(cycle);
        }
    }
    cycles
}
