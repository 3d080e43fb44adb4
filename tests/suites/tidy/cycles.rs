//! Checks that the top-level modules of each crate have no import cycles.

use super::{code, is_test, none, shipped, sources};
use std::collections::{BTreeMap, BTreeSet};

/// Modules in tolerated import cycles, by crate. Do not add to this list.
const KNOWN: &[(&str, &[&str])] = &[];

/// Maps each module to the modules of the same crate that it imports.
type Imports = BTreeMap<String, BTreeSet<String>>;

#[test]
fn modules_have_no_import_cycles() {
    let mut found = Vec::new();
    for (folder, imports) in imports() {
        let known = KNOWN.iter().find(|(name, _)| *name == folder).map_or(&[][..], |(_, known)| *known);
        let mut expected: BTreeSet<&str> = known.iter().copied().collect();
        for circle in circles(&imports) {
            if circle.iter().any(|module| !expected.remove(module.as_str())) {
                found.push(format!("{folder}: {}", circle.into_iter().collect::<Vec<_>>().join(", ")));
            }
        }
        found.extend(
            expected.iter().map(|module| format!("{folder}: {module} is no longer in a cycle: remove it from KNOWN")),
        );
    }
    none("modules import each other in a cycle", &found);
}

fn imports() -> BTreeMap<String, Imports> {
    let sources = sources();
    let mut crates: BTreeMap<String, Imports> = BTreeMap::new();
    let place = |name: &str| -> Option<(String, String)> {
        let (folder, path) = name.split_once("/src/")?;
        let module = path.split('/').next()?.trim_end_matches(".rs");
        (!is_test(name) && !["lib", "main"].contains(&module)).then(|| (folder.to_owned(), module.to_owned()))
    };
    for (folder, module) in sources.keys().filter_map(|name| place(name)) {
        crates.entry(folder).or_default().entry(module).or_default();
    }
    for (name, text) in &sources {
        let Some((folder, module)) = place(name) else { continue };
        let Some(imports) = crates.get_mut(&folder) else { continue };
        let text: String = code(shipped(text)).flat_map(|(_, line)| [line, "\n"]).collect();
        // Count how deep the file is below `src/`. A path from this file to the crate root needs
        // one `super::` for the file itself and one for each directory level.
        let depth = name.split_once("/src/").map_or(0, |(_, path)| path.matches('/').count());
        let named = named(&text, &"super::".repeat(depth + 1))
            .into_iter()
            .filter(|other| *other != module && imports.contains_key(other));
        let named: Vec<String> = named.collect();
        imports.entry(module).or_default().extend(named);
    }
    crates
}

/// Returns the crate's top-level modules that `text` refers to, including those in `use` groups
/// such as `crate::{a, b}`. A path counts if it starts with `crate::` or with `up`, the `super::…`
/// prefix that leads from this file to the crate root.
fn named(text: &str, up: &str) -> BTreeSet<String> {
    let word = |text: &str| text.chars().take_while(|letter| letter.is_alphanumeric() || *letter == '_').collect();
    let mut all = BTreeSet::new();
    for (at, prefix) in text.match_indices("crate::").chain(text.match_indices(up)) {
        let rest = &text[at + prefix.len()..];
        let Some(group) = rest.strip_prefix('{') else {
            all.insert(word(rest));
            continue;
        };
        let (mut depth, mut starts) = (0, true);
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
fn circles(imports: &Imports) -> Vec<BTreeSet<String>> {
    let reached = |from: &String| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(module) = next.pop() {
            next.extend(imports[module].iter().filter(|other| seen.insert((*other).clone())));
        }
        seen
    };
    let all: BTreeMap<&String, BTreeSet<String>> = imports.keys().map(|module| (module, reached(module))).collect();
    let mut circles: Vec<BTreeSet<String>> = Vec::new();
    for (module, seen) in all.iter().filter(|(module, seen)| seen.contains(**module)) {
        let circle: BTreeSet<String> = seen.iter().filter(|other| all[other].contains(*module)).cloned().collect();
        if !circles.contains(&circle) {
            circles.push(circle);
        }
    }
    circles
}
