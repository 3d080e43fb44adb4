//! Checks that documents and code refer only to files and headings that exist, and that the
//! reference of backups names every stored file.

use super::layers::FOLDERS;
use super::{documents, files, manifest, none, sources, top};
use std::fs;

/// Paths that look like our documents: one of runc's, and an example in a test.
const FOREIGN: [&str; 2] = ["docs/terminals.md", "docs/a.md"];

/// Returns the parts of a document outside its code blocks.
fn prose(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2)
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let title = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
}

fn has_anchor(text: &str, wanted: &str) -> bool {
    prose(text).flat_map(str::lines).any(|line| line.starts_with('#') && anchor(line) == wanted)
}

fn link_exists(page: &str, link: &str) -> bool {
    let (path, fragment) = link.split_once('#').unwrap_or((link, ""));
    let mut target = top().join(page);
    if !path.is_empty() {
        target.set_file_name(path);
    }
    if fragment.is_empty() {
        return target.exists();
    }
    fs::read_to_string(target).is_ok_and(|text| has_anchor(&text, fragment))
}

fn is_path_character(letter: char) -> bool {
    letter.is_ascii_alphanumeric() || "/._-".contains(letter)
}

/// Returns `true` for a path in a folder of the repository that has no placeholder such as `NAME`.
fn is_source_path(text: &str) -> bool {
    let is_ours = |folder: &str| FOLDERS.contains(&folder) || [".ci", ".cargo", ".github", "docs"].contains(&folder);
    text.split_once('/').is_some_and(|(folder, _)| is_ours(folder))
        && text.chars().all(|letter| is_path_character(letter) && !letter.is_ascii_uppercase())
}

#[test]
fn links_lead_to_existing_files_and_headings() {
    let mut found = Vec::new();
    for (name, text) in documents() {
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        let broken = links.filter(|link| !link.contains("://") && !link.contains(' ') && !link_exists(&name, link));
        found.extend(broken.map(|link| format!("{name}: {link}")));
    }
    none("broken links in documents", &found);
}

#[test]
fn documents_name_existing_sources() {
    let mut found = Vec::new();
    for (name, text) in documents() {
        let spans = prose(&text).flat_map(|part| part.split('`').skip(1).step_by(2));
        let missing = spans.filter(|span| is_source_path(span) && !top().join(span).exists());
        found.extend(missing.map(|path| format!("{name}: {path}")));
    }
    none("documents name paths that do not exist", &found);
}

#[test]
fn sources_name_existing_documents() {
    let mut texts = sources();
    texts.extend(["toml", "sh", "snap", "service"].into_iter().flat_map(files));
    texts.insert("Cargo.toml".to_owned(), manifest("."));
    let mut found = Vec::new();
    for (name, text) in texts {
        for word in text.split(|letter| !is_path_character(letter)) {
            let path = word.trim_matches(['.', '/']);
            let is_document = path.starts_with("docs/") && path.ends_with(".md") && !FOREIGN.contains(&path);
            if is_document && !top().join(path).exists() {
                found.push(format!("{name}: {path}"));
            }
        }
    }
    none("sources name documents that do not exist", &found);
}

#[test]
fn each_format_in_the_data_directory_has_a_place_in_a_backup() {
    let read = |path: &str| fs::read_to_string(top().join(path)).expect("the document exists");
    let backups = read("docs/reference/backups.md");
    let section = backups.split("\n### ").find(|it| it.starts_with("The files of a node")).expect("the section exists");
    let formats = read("docs/internals/formats.md");
    let mut found = Vec::new();
    for path in formats.split('`').filter_map(|span| span.strip_prefix("data/")) {
        let (folder, rest) = path.strip_prefix("mesh/").map_or(("", path), |rest| ("mesh/", rest));
        let names = rest.split(['/', '[']).next().unwrap_or(rest).trim_matches(['{', '}']).split(',');
        // The keys of some rows begin with `data/NAME`.
        let names = names.filter(|name| name.starts_with(char::is_lowercase)).map(|name| format!("`{folder}{name}`"));
        found.extend(names.filter(|name| !section.contains(name.as_str())));
    }
    none("say in docs/reference/backups.md whether a backup of the mesh holds these", &found);
}
