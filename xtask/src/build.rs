//! Builds the `shoal` CLI and the "lean" binaries, which are static, small and quick to start.

use crate::link;
use crate::shell::{self, Result};
use std::fs;
use std::path::Path;

/// Target triple of the statically linked binaries. With an explicit `--target`, cargo does not
/// apply the static linking flags to proc-macro crates, which cannot be built with them.
const TRIPLE: &str = "x86_64-unknown-linux-gnu";

/// Cargo config for static, non-PIE linking. The dynamic linker would cost 0.3 ms per start.
const STATIC: &str =
    r#"target.x86_64-unknown-linux-gnu.rustflags=["-Ctarget-feature=+crt-static","-Crelocation-model=static"]"#;

/// Cargo config for static linking with musl.
///
/// musl is preferred because glibc makes the binary a third larger and spends significant time on
/// CPU detection at startup. The linker flags also drop the unwind tables, which are not needed
/// with `panic = "abort"`.
const MUSL: &str = concat!(
    r#"target.x86_64-unknown-linux-gnu.rustflags=["-Ctarget-feature=+crt-static","-Crelocation-model=static","#,
    r#""-Clinker=musl-gcc","-Clink-arg=-Wl,--no-eh-frame-hdr","-Clink-arg=-Wl,-T,"#,
    env!("CARGO_MANIFEST_DIR"),
    r#"/lean.ld"]"#
);

/// The packages that are linked with musl. They fall back to glibc if `musl-gcc` is not installed.
const MUSL_PACKAGES: [&str; 2] = ["shoal-runtime", "shoal-monitor"];

/// The packages that are built as small static ("lean") binaries. Each gets its own cargo
/// invocation, so that feature unification does not pull in features that only the others need.
const LEAN: [&str; 3] = ["shoal-runtime", "shoal-monitor", "probe"];

/// The binary with all commands, which `shoal` executes.
pub(crate) const FULL: &str = "shoal-full";

/// The package and binary of the HTTP proxy.
const EDGE: &str = "shoal-edge";

/// The cargo flags that select every package whose tests need no root.
pub(crate) const HERMETIC_PACKAGES: [&str; 5] = ["--workspace", "--exclude", "integration", "--exclude", "probe"];

/// Builds all binaries that users and integration tests need, into `target/release`.
pub(crate) fn all() -> Result<()> {
    lean()?;
    cli(Symbols::Strip)?;
    edge()
}

/// Whether `shoal` keeps its symbol table, which profilers need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Symbols {
    Strip,
    Keep,
}

/// Builds `shoal` and `shoal-full` into `target/release`, with this program as the linker; see
/// [`link`]. `shoal` is linked statically, but stays position-independent.
pub(crate) fn cli(symbols: Symbols) -> Result<()> {
    let strip = if symbols == Symbols::Strip { "-Cstrip=symbols" } else { "-Cstrip=none" };
    for (program, flags) in [(FULL, &[][..]), ("shoal", &["-Ctarget-feature=+crt-static"])] {
        let mut command = shell::cargo_command();
        command.current_dir(shell::top()).args(["--config", link::RUSTFLAGS]);
        command.args(["rustc", "--release", "-p", "shoal", "--bin", program, "--"]);
        command.args(link::rustc_arguments()?).args(flags).arg(strip).env(link::AS_LINKER, "1");
        shell::status(command)?;
    }
    Ok(())
}

/// Builds the HTTP proxy with link-time optimisation, and copies it to `target/release`.
pub(crate) fn edge() -> Result<()> {
    shell::cargo(&["build", "--profile", "edge", "-p", EDGE], &[])?;
    place(&shell::target().join("edge").join(EDGE), &shell::target().join("release"), EDGE)
}

/// Builds unoptimised binaries into `target/debug`, which is minutes faster. Use them with
/// `SHOAL_BIN_DIR=target/debug`.
pub(crate) fn debug() -> Result<()> {
    lean_as("dev", "debug", "debug")?;
    shell::cargo(&["build", "-p", "shoal", "-p", EDGE], &[])
}

/// The subdirectory of `target` for the binaries that CI tests. It holds release builds of the
/// static binaries, and a `shoal` CLI with overflow checks and debug assertions.
pub(crate) const CHECKED: &str = "checked";

/// Builds the binaries that CI tests, into `target/checked`. The static binaries are built in
/// parallel with the CLI, because linking them takes minutes and uses only one core.
pub(crate) fn tested() -> Result<()> {
    std::thread::scope(|scope| {
        let lean = scope.spawn(|| lean_in(CHECKED));
        let done = checked();
        done.and(lean.join().map_err(|_| "the build of the lean binaries panicked".to_owned())?)
    })
}

/// Builds the command line and the proxy with debug assertions, into `target/checked`.
///
/// It selects the packages of the hermetic tests. With `-p shoal`, `nix` would get other features,
/// and the tests would then compile most of the workspace a second time.
fn checked() -> Result<()> {
    shell::cargo(&[&["build", "--bin", "shoal", "--bin", FULL, "--bin", EDGE][..], &HERMETIC_PACKAGES].concat(), &[])?;
    place_checked()
}

/// Copies `shoal`, `shoal-full` and `shoal-edge` from `target/debug` to `target/checked`.
pub(crate) fn place_checked() -> Result<()> {
    let copy = |name| place(&shell::target().join("debug").join(name), &shell::target().join(CHECKED), name);
    [FULL, "shoal", EDGE].into_iter().try_for_each(copy)
}

/// Builds the small static binaries and copies them to `target/release`.
fn lean() -> Result<()> {
    lean_in("release")
}

/// Builds the small static binaries and copies them to `target/<folder>`.
pub(crate) fn lean_in(folder: &str) -> Result<()> {
    lean_as("lean", "lean", folder)
}

/// Builds the static binaries with the cargo profile `profile`, and copies them to
/// `target/<beside>`. `output` is the name of cargo's output directory for that profile.
fn lean_as(profile: &str, output: &str, beside: &str) -> Result<()> {
    let folder = shell::target().join(beside);
    for package in LEAN {
        let build = |config, more: &[&str]| {
            let common = ["--config", config, "build", "--profile", profile, "--target", TRIPLE, "-p", package];
            shell::cargo(&[&common, more].concat(), &[])
        };
        let musl =
            MUSL_PACKAGES.contains(&package) && profile == "lean" && shell::output("musl-gcc", &["--version"]).is_ok();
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

/// Installs a binary into `folder` by copying it to a temporary name and renaming it. Overwriting
/// it in place would fail if the old binary is still running.
fn place(from: &Path, folder: &Path, name: &str) -> Result<()> {
    let (fresh, to) = (folder.join(format!(".{name}.new")), folder.join(name));
    fs::create_dir_all(folder)
        .and_then(|()| fs::copy(from, &fresh))
        .and_then(|_| fs::rename(&fresh, &to))
        .map_err(|error| format!("place {}: {error}", to.display()))
}
