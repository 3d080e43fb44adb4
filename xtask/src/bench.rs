//! Benchmarks that run shoal interleaved with competing tools and report minimum, median and ratio.
//! They make no assertions.

pub(crate) mod bundle;
mod catalog;
mod deploy;
mod engine;
mod figure;
mod fleet;
mod image;
mod measured;
mod mesh;
mod mirror;
mod network;
mod observe;
mod processor;
mod projects;
mod proxy;
mod runtime;
mod services;
mod transfer;
mod volumes;
mod youki;

pub(crate) use measured::{MEASURED, measured};

use crate::shell::Result;

/// Runs a benchmark by name. With `--json FILE`, also writes the results to that file.
pub(crate) fn run(args: &[String]) -> Result<()> {
    processor::print();
    match args.first().map(String::as_str) {
        Some("runtime") => runtime::run(&args[1..]),
        Some("image") => image::run(&args[1..]),
        Some("engine") => engine::run(&args[1..]),
        Some("compose" | "api" | "build") => engine::run(args),
        Some("mesh") => mesh::run(&args[1..]),
        Some("fleet") => fleet::run(&args[1..]),
        Some("mirror") => mirror::run(&args[1..]),
        Some("transfer") => transfer::run(&args[1..]),
        Some("deploy") => deploy::run(&args[1..]),
        Some("proxy") => proxy::run(&args[1..]),
        Some("observe") => observe::run(&args[1..]),
        Some("network") => network::run(&args[1..]),
        Some("wake") => services::wake::run(&args[1..]),
        Some("services") => services::run(&args[1..]),
        Some("volumes") => volumes::run(&args[1..]),
        Some("projects") => projects::run(&args[1..]),
        Some("catalog") => catalog::run(&args[1..]),
        _ => Err("bench takes one of: runtime image engine compose api build mesh proxy observe network services \
                  fleet wake catalog volumes mirror transfer deploy projects"
            .into()),
    }
}

/// Returns the argument that follows `option`.
pub(crate) fn value<'a>(args: &'a [String], option: &str) -> Option<&'a str> {
    args.iter().position(|arg| arg == option).and_then(|at| args.get(at + 1)).map(String::as_str)
}

/// Returns the path of `program` in the directory `$SHOAL_BASELINE`, which holds an older build to
/// compare against. Returns `None` if the variable is unset.
pub(crate) fn baseline(program: &str) -> Option<std::path::PathBuf> {
    std::path::absolute(std::env::var_os("SHOAL_BASELINE")?).ok().map(|folder| folder.join(program))
}
