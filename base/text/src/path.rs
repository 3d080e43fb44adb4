//! Normalizes slash-separated paths as text, without reading links.

/// Splits a path into names, and resolves `.` and `..` without leaving the root.
pub fn components(path: &str) -> Vec<&str> {
    let mut names = Vec::new();
    for name in path.split('/') {
        match name {
            "" | "." => {}
            ".." => drop(names.pop()),
            _ => names.push(name),
        }
    }
    names
}

/// Returns `path` as an absolute path without `.`, `..` or repeated slashes.
pub fn clean(path: &str) -> String {
    format!("/{}", components(path).join("/"))
}

/// Resolves `path` against `directory`, and [cleans](clean) the result.
pub fn absolute(directory: &str, path: &str) -> String {
    if path.starts_with('/') { clean(path) } else { clean(&format!("{directory}/{path}")) }
}
