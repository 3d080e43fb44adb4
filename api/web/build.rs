//! Compresses the files in `page/` and writes the table that `src/files.rs` includes.
//!
//! Cargo runs this script again whenever a file of the package changes.

use flate2::{Compression, write::GzEncoder};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The endings of files that only developers and the type checker read.
const NOT_EMBEDDED: [&str; 4] = [".d.ts", ".md", ".json", ".txt"];

fn main() -> io::Result<()> {
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?);
    let page = Path::new("page");
    let mut names = Vec::new();
    if page.is_dir() {
        list(page, "", &mut names)?;
    }
    names.sort();
    let mut table = String::from("&[\n");
    for (number, name) in names.iter().enumerate() {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::best());
        encoder.write_all(&std::fs::read(page.join(name))?)?;
        std::fs::write(out.join(format!("{number}.gz")), encoder.finish()?)?;
        table += &format!("    ({name:?}, include_bytes!(concat!(env!(\"OUT_DIR\"), \"/{number}.gz\"))),\n");
    }
    std::fs::write(out.join("files.rs"), table + "]\n")
}

/// Appends the paths of the files to embed from `folder`, each after `prefix`.
fn list(folder: &Path, prefix: &str, names: &mut Vec<String>) -> io::Result<()> {
    for entry in std::fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with('.') || name == "node_modules" || NOT_EMBEDDED.iter().any(|end| name.ends_with(end)) {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => list(&entry.path(), &format!("{prefix}{name}/"), names)?,
            false => names.push(format!("{prefix}{name}")),
        }
    }
    Ok(())
}
