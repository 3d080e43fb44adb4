//! `cargo xtask ui`: copies the libraries of the web page from their npm packages to
//! `api/web/page/vendor`. [`PAGE_PACKAGES`] pins their versions.

use crate::clients::{self, PAGE_PACKAGES};
use crate::shell::{self, Result};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The package, the file in that package, and the name of the copy.
const FILES: &[(&str, &str, &str)] = &[
    ("preact", "dist/preact.mjs", "preact.js"),
    ("preact", "hooks/dist/hooks.mjs", "hooks.js"),
    ("htm", "dist/htm.mjs", "htm.js"),
    ("uplot", "dist/uPlot.iife.min.js", "uplot.js"),
    ("@xterm/xterm", "lib/xterm.mjs", "xterm.js"),
    ("@xterm/xterm", "css/xterm.css", "xterm.css"),
    ("@xterm/addon-fit", "lib/addon-fit.mjs", "xterm-fit.js"),
];

const HEADING: &str = "Written by `cargo xtask ui`. Do not edit the files in this folder.\n\n\
    Each line holds a file's SHA-256, its name, its npm package and its licence.\n";

/// Writes the copies, and `NOTICE.txt` with their versions, checksums and licences.
pub(crate) fn run() -> Result<()> {
    let modules = clients::page_packages()?;
    let vendor = shell::top().join("api/web/page/vendor");
    let mut notice = vec![HEADING.to_owned()];
    for (package, source, name) in FILES {
        let folder = modules.join(package);
        let copy = vendor.join(name);
        write(&copy, &adapted(name, &read(&folder.join(source))?))?;
        let checksum = shell::output("sha256sum", &[&copy.to_string_lossy()])?;
        let checksum = checksum.split(' ').next().unwrap_or_default();
        notice.push(format!("{checksum}  {name}  {}  {}", pinned(package)?, licence_name(&folder)?));
    }
    for package in FILES.iter().map(|(package, ..)| package).collect::<BTreeSet<_>>() {
        notice.push(format!("\n==== {package} ====\n\n{}", read(&modules.join(package).join("LICENSE"))?.trim_end()));
    }
    write(&vendor.join("NOTICE.txt"), &(notice.join("\n") + "\n"))
}

/// Makes the few changes that a browser needs to load the file `name` as a module.
fn adapted(name: &str, text: &str) -> String {
    // The source maps are not shipped.
    let text = text.split("//# sourceMappingURL=").next().unwrap_or_default().trim_end();
    match name {
        // A package name needs an import map, which is an inline script.
        "hooks.js" => text.replace("from\"preact\"", "from\"./preact.js\"") + "\n",
        // uPlot's own module is not minified, and twice as large.
        "uplot.js" => format!("{text}\nexport default uPlot;\n"),
        _ => format!("{text}\n"),
    }
}

fn pinned(package: &str) -> Result<&'static str> {
    let found = PAGE_PACKAGES.iter().find(|pin| pin.rsplit_once('@').is_some_and(|(name, _)| name == package));
    found.copied().ok_or_else(|| format!("PAGE_PACKAGES names no version of {package}"))
}

fn licence_name(folder: &Path) -> Result<String> {
    let path = folder.join("package.json");
    let manifest: serde_json::Value =
        serde_json::from_str(&read(&path)?).map_err(|error| format!("parse {}: {error}", path.display()))?;
    manifest["license"].as_str().map(str::to_owned).ok_or_else(|| format!("{} names no licence", path.display()))
}

fn read(path: &Path) -> Result<String> {
    fs::read_to_string(path).map_err(|error| format!("read {}: {error}", path.display()))
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).map_err(|error| format!("write {}: {error}", path.display()))
}
