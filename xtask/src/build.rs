//! Builds the `shoal` CLI and the "lean" binaries, which are static, small and quick to start.

use crate::shell::{self, Result};
use std::fs;
use std::path::Path;

/// Target triple of the lean binaries. Passing it explicitly keeps the static linking flags away
/// from proc-macros.
const TRIPLE: &str = "x86_64-unknown-linux-gnu";

/// Cargo config for static, non-PIE linking. The dynamic linker would cost 0.3 ms per start.
const STATIC: &str =
    r#"target.x86_64-unknown-linux-gnu.rustflags=["-Ctarget-feature=+crt-static","-Crelocation-model=static"]"#;

/// Cargo config for static linking with musl.
///
/// glibc adds a third to the size, and its CPU detection at startup takes longer than some
/// commands. Unwind tables are dropped because panics abort.
const MUSL: &str = concat!(
    r#"target.x86_64-unknown-linux-gnu.rustflags=["-Ctarget-feature=+crt-static","-Crelocation-model=static","#,
    r#""-Clinker=musl-gcc","-Clink-arg=-Wl,--no-eh-frame-hdr","-Clink-arg=-Wl,-T,"#,
    env!("CARGO_MANIFEST_DIR"),
    r#"/lean.ld"]"#
);

/// The package that can be linked with musl, where Debian's `musl-tools` are installed.
const MUSL_PACKAGE: &str = "shoal-runtime";

/// Packages built lean. Each is built alone, so that no neighbour's features are unified into it.
const LEAN: [&str; 3] = ["shoal-runtime", "shoal-monitor", "probe"];

/// Builds everything a user or an integration test starts, into the folder of the release binaries.
pub(crate) fn all() -> Result<()> {
    lean()?;
    shell::cargo(&["build", "--release", "-p", "shoal"], &[])
}

/// Builds unoptimised binaries into `target/debug`, which is minutes faster. Use them with
/// `SHOAL_BIN_DIR=target/debug`.
pub(crate) fn debug() -> Result<()> {
    lean_as("dev", "debug", "debug")?;
    shell::cargo(&["build", "-p", "shoal"], &[])
}

/// Directory of the binaries that CI tests: the lean binaries as released, and `shoal` with
/// overflow checks and debug assertions. That build shares most of its artifacts with the tests.
pub(crate) const CHECKED: &str = "checked";

/// Builds all binaries for [`CHECKED`]. The lean ones are built in parallel with the CLI, because
/// linking them occupies one core for minutes.
pub(crate) fn tested() -> Result<()> {
    std::thread::scope(|scope| {
        let lean = scope.spawn(|| lean_in(CHECKED));
        let done = checked();
        done.and(lean.join().map_err(|_| "the build of the lean binaries panicked".to_owned())?)
    })
}

/// Builds the CLI into [`CHECKED`].
pub(crate) fn checked() -> Result<()> {
    shell::cargo(&["build", "-p", "shoal"], &[])?;
    place(&shell::target().join("debug/shoal"), &shell::target().join(CHECKED), "shoal")
}

/// Builds the lean binaries and puts them beside the release binary.
fn lean() -> Result<()> {
    lean_in("release")
}

/// Builds the lean binaries and puts them into a folder.
pub(crate) fn lean_in(folder: &str) -> Result<()> {
    lean_as("lean", "lean", folder)
}

/// Builds the lean packages in `profile`, which cargo leaves in `output`, and copies them to
/// `beside`.
fn lean_as(profile: &str, output: &str, beside: &str) -> Result<()> {
    let folder = shell::target().join(beside);
    for package in LEAN {
        let build = |config, more: &[&str]| {
            let common = ["--config", config, "build", "--profile", profile, "--target", TRIPLE, "-p", package];
            shell::cargo(&[&common, more].concat(), &[])
        };
        let musl = package == MUSL_PACKAGE && profile == "lean" && shell::output("musl-gcc", &["--version"]).is_ok();
        match musl.then(|| build(MUSL, &["--features", "musl"])) {
            Some(Ok(())) => {}
            Some(Err(error)) => {
                println!("{package}: {error}; linking with glibc instead");
                build(STATIC, &[])?;
            }
            None => build(STATIC, &[])?,
        }
        place(&shell::target().join(TRIPLE).join(output).join(package), &folder, package)?;
    }
    Ok(())
}

/// Copies a program into a folder through a temporary name: a container may be running the old one
/// at this moment.
fn place(from: &Path, folder: &Path, name: &str) -> Result<()> {
    let (fresh, to) = (folder.join(format!(".{name}.new")), folder.join(name));
    fs::create_dir_all(folder)
        .and_then(|()| fs::copy(from, &fresh))
        .and_then(|_| fs::rename(&fresh, &to))
        .map_err(|error| format!("place {}: {error}", to.display()))
}
