//! Links the release build of `shoal` so that it starts quickly.
//!
//! The kernel maps code in pieces of 64 KiB. `shoal run` calls few of the program's functions, but
//! in the compiler's order they touch ten times as many pieces as they would fill. This module
//! stands in for `cc` and places the functions of `xtask/hot-functions.txt` side by side. A name
//! that no longer exists is skipped, so an outdated list costs only speed.

use crate::shell::{self, Result};
use std::collections::HashSet;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The environment variable that makes this program act as the linker.
pub(crate) const AS_LINKER: &str = "SHOAL_XTASK_LINKS";

/// Cargo config for all crates of `shoal`.
///
/// Mangling v0 gives each instance of a generic function a name of its own. With partial RELRO,
/// rustc calls other crates directly, and not through 25,000 pointers that the dynamic linker must
/// fill in. `-z now` then makes the binary's RELRO full again.
pub(crate) const RUSTFLAGS: &str = concat!(
    r#"target.x86_64-unknown-linux-gnu.rustflags="#,
    r#"["-Csymbol-mangling-version=v0","-Crelro-level=partial","-Clink-arg=-Wl,-z,now"]"#
);

/// Flags that merge identical functions and constants. Most merged constants are vtables and panic
/// locations, whose pages the dynamic linker would copy and fill in at each start.
const FOLD: [&str; 2] = ["-Wl,--icf=all", "-Wl,--ignore-data-address-equality"];

/// Returns the path of the list of functions.
pub(crate) fn list() -> PathBuf {
    shell::top().join("xtask/hot-functions.txt")
}

fn read_list() -> Result<String> {
    fs::read_to_string(list()).map_err(|error| format!("failed to read {}: {error}", list().display()))
}

/// Returns the arguments that make rustc link with this program.
pub(crate) fn rustc_arguments() -> Result<[String; 3]> {
    // `cc` ignores a macro when it links, but cargo links again if the argument changes.
    let list = BuildHasherDefault::<DefaultHasher>::new().hash_one((read_list()?, include_str!("link.rs")));
    if std::env::var_os("RUSTFLAGS").is_some() {
        eprintln!("warning: RUSTFLAGS replaces the flags that make shoal start quickly; add these: {RUSTFLAGS}");
    }
    let linker = format!("-Clinker={}", shell::own_program()?.display());
    Ok([linker, "-Clinker-flavor=gcc".to_owned(), format!("-Clink-arg=-DHOT_FUNCTIONS={list}")])
}

/// Links with rustc's arguments for `cc`. Only lld can order functions; other linkers get the
/// arguments unchanged.
pub(crate) fn run(args: &[String]) -> Result<()> {
    let output = args.iter().skip_while(|arg| *arg != "-o").nth(1);
    let linker = args.iter().rev().find_map(|arg| arg.strip_prefix("-fuse-ld="));
    let Some(output) = output.filter(|_| linker == Some("lld")) else { return cc(args) };
    // The mangled names contain hashes that change with every dependency, so read them from a first
    // link that keeps the symbols.
    cc(args.iter().filter(|arg| *arg != "-Wl,--strip-all"))?;
    let functions = functions(Path::new(output))?;
    if args.iter().any(|arg| arg == "-static-pie") {
        refuse_name_service(&functions)?;
    }
    let order = format!("{output}.order");
    fs::write(&order, mangled(&functions, &read_list()?))
        .map_err(|error| format!("failed to write {order}: {error}"))?;
    let ordering = ["-Xlinker", "--no-warn-symbol-ordering", "-Xlinker", "--symbol-ordering-file", "-Xlinker", &order];
    // A static unwinder saves loading a library.
    let args = args.iter().map(|arg| if arg == "-lgcc_s" { "-l:libgcc_eh.a" } else { arg });
    cc(args.chain(FOLD).chain(ordering))
}

/// Fails if a static program has glibc's name service. It would load the host's modules, which
/// work only with the host's version of glibc.
fn refuse_name_service(functions: &[Function]) -> Result<()> {
    let is_lookup = |symbol: &str| symbol == "getaddrinfo" || symbol.starts_with("__nss_lookup");
    match functions.iter().find(|function| is_lookup(&function.symbol)) {
        None => Ok(()),
        Some(Function { symbol, .. }) => Err(format!(
            "failed to link: a static program calls {symbol}; use engine::host::nss, or leave the command to shoal-full"
        )),
    }
}

fn cc(args: impl IntoIterator<Item = impl AsRef<std::ffi::OsStr>>) -> Result<()> {
    let status = Command::new("cc").args(args).status().map_err(|error| format!("failed to run cc: {error}"))?;
    if status.success() { Ok(()) } else { Err(format!("failed to link: cc ended with {status}")) }
}

/// An entry of a program's symbol table.
#[derive(Debug)]
pub(crate) struct Function {
    pub(crate) address: u64,
    symbol: String,
}

impl Function {
    /// Returns the demangled name without hashes, which stays the same from build to build.
    pub(crate) fn name(&self) -> String {
        format!("{:#}", rustc_demangle::demangle(&self.symbol))
    }
}

/// Lists the functions of `program`.
pub(crate) fn functions(program: &Path) -> Result<Vec<Function>> {
    Ok(parse_symbols(&shell::output("nm", &["--no-sort", "--print-size", &program.to_string_lossy()])?))
}

/// Parses the output of `nm --print-size`. Labels without a size are left out, because they may
/// mark tables inside assembly code.
fn parse_symbols(listing: &str) -> Vec<Function> {
    let function = |line: &str| match line.split(' ').collect::<Vec<_>>()[..] {
        [address, _, "t" | "T", symbol] => {
            Some(Function { address: u64::from_str_radix(address, 16).ok()?, symbol: symbol.to_owned() })
        }
        _ => None,
    };
    listing.lines().filter_map(function).collect()
}

/// Returns the symbols of the functions that `names` lists, one in each line.
fn mangled(functions: &[Function], names: &str) -> String {
    let names: HashSet<&str> = names.lines().collect();
    let hot = functions.iter().filter(|function| names.contains(function.name().as_str()));
    hot.flat_map(|function| [function.symbol.as_str(), "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_names_match_whatever_their_hashes() {
        let listing = "\
0000000000001000 0000000000000020 t _RNvNtNtCsaxjCtcHGgaC_6engine7network6resolv4conf
0000000000001020 0000000000000020 T _RNvNtNtCs4K9xdEfZD7_6engine7network6resolv4conf.llvm.168
0000000000001040 0000000000000020 T _RNvNtNtCsaxjCtcHGgaC_6engine7network6resolv5parse
0000000000001060 0000000000000020 T main
0000000000001080 t main_table
0000000000002000 0000000000000020 r main
                 U malloc";
        let found = mangled(&parse_symbols(listing), "engine::network::resolv::conf\ngone\nmain\nmain_table\n");
        let expected = [0, 1, 3].map(|line| listing.lines().nth(line).unwrap().rsplit(' ').next().unwrap());
        assert_eq!(found.lines().collect::<Vec<_>>(), expected);
    }
}
