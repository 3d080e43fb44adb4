//! shoal as the plugin `docker-buildx`, through which `docker build` and `docker compose` build.
//!
//! The plugin asks the server that docker uses for its directories, and then replaces itself with
//! `shoal builder` for those. If the server is not shoal, it runs docker's own buildx instead.

pub(crate) mod install;
mod invocation;
use super::about::BUILDX_RELEASE;
use crate::commands::Global;
use crate::error::Error;
use builder::host::environment::{docker_directory, variable};
use engine::Roots;
use install::{FILE_NAME, is_shoal};
use invocation::Invocation;
use serde_json::{Value, json};
use std::ffi::OsString;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::Duration;

/// The directories in which docker looks for plugins after the user's.
const SYSTEM_DIRECTORIES: [&str; 4] = [
    "/usr/local/lib/docker/cli-plugins",
    "/usr/local/libexec/docker/cli-plugins",
    "/usr/lib/docker/cli-plugins",
    "/usr/libexec/docker/cli-plugins",
];
/// The longest wait for the server's answer, which may include its start by systemd.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
/// The largest answer to `GET /info` that is read.
const ANSWER_BYTES_MAX: u64 = 1 << 20;
/// The commands that use the store.
const WITH_STORE: [&str; 6] = ["build", "b", "bake", "f", "du", "prune"];

/// Returns true if this program was started under the plugin's name.
pub(crate) fn is_invoked() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with(FILE_NAME))
}

/// Runs the plugin. `given` are the arguments without the program's name.
pub(crate) fn run(given: &[OsString]) -> Result<ExitCode, Error> {
    if given == ["docker-cli-plugin-metadata"] {
        let about = format!("Build images with shoal {}", env!("CARGO_PKG_VERSION"));
        let metadata =
            json!({"SchemaVersion": "0.1.0", "Vendor": "shoal", "Version": BUILDX_RELEASE, "ShortDescription": about});
        println!("{metadata}");
        return Ok(ExitCode::SUCCESS);
    }
    let invocation = Invocation::parse(given)?;
    let directory = invocation.config.clone().or_else(docker_directory).unwrap_or_default();
    let host = invocation.host(&directory, variable)?;
    let info = server_info(&host);
    if let Some(other) = info.is_err().then(other_plugin).flatten() {
        let error = Command::new(&other).args(given).exec();
        return Err(Error::from(error).context(format!("failed to run {}", other.display())));
    }
    let uses_store = invocation.words.first().is_some_and(|name| WITH_STORE.iter().any(|known| name == known))
        && !invocation.words.iter().any(|word| word == "--help" || word == "-h" || word == "--print");
    let root = if uses_store { root(&host, &info?)? } else { None };
    let mut command = Command::new(std::env::current_exe()?);
    command.arg0("shoal").args(Global { root, ..Global::default() }.local_flags()).env_remove("SHOAL_ROOT");
    command.envs(invocation.config.map(|directory| ("DOCKER_CONFIG", directory))).env("DOCKER_HOST", host);
    Err(Error::from(command.arg("buildx").args(invocation.words).exec()).context("failed to run shoal"))
}

/// Returns the answer to `GET /info`. Fails unless the server is shoal.
fn server_info(host: &str) -> Result<Value, Error> {
    let refused = |reason: &str| {
        Error::new(format!("shoal's buildx plugin cannot build for {host}: {reason}"))
            .hint("start `shoal system service`, and set DOCKER_HOST to its socket")
            .hint("for another engine, install docker's buildx, or remove this plugin: shoal builder uninstall")
    };
    let socket = host.strip_prefix("unix://").ok_or_else(|| refused("it is not a socket on this machine"))?;
    let request = serve::Request::get("/info").header("host", "docker").body(Vec::new())?;
    let answer = client::socket::connect(socket.as_ref())
        .and_then(|socket| serve::blocking::send(socket, request, Some(ANSWER_TIMEOUT)));
    let body = answer.map_err(|_| refused("no server answers there"))?.into_body();
    let info: Value = serde_json::from_reader(std::io::BufReader::new(body.take(ANSWER_BYTES_MAX))).unwrap_or_default();
    if info["InitBinary"] == "shoal-monitor" { Ok(info) } else { Err(refused("the server is not shoal")) }
}

/// Returns the `--root` that selects the server's store, or `None` if it is the user's default.
fn root(host: &str, info: &Value) -> Result<Option<PathBuf>, Error> {
    let path = |key: &str| PathBuf::from(info[key].as_str().unwrap_or_default());
    let data = path("DockerRootDir");
    let run = path("RunRoot");
    // The same path is another directory inside a container that has the host's socket.
    let is_ours = info["ID"] == docker::document::info::engine_id(&data)
        && data.metadata().is_ok_and(|found| found.uid() == nix::unistd::geteuid().as_raw());
    let matches = |roots: Roots| is_ours && roots.data == data && roots.run == run;
    if matches(Roots::default_for_user()) {
        return Ok(None);
    }
    let root = data.parent().filter(|root| matches(Roots::below(root))).ok_or_else(|| {
        Error::new(format!("shoal's buildx plugin cannot use the store of the server at {host}"))
            .hint("the plugin must run as the server's user, and not in a container")
            .hint("with DOCKER_BUILDKIT=0, docker sends the context to the server, which then builds it")
    })?;
    Ok(Some(root.to_owned()))
}

/// Returns the buildx plugin that docker would use without this one.
fn other_plugin() -> Option<PathBuf> {
    let mut paths = SYSTEM_DIRECTORIES.iter().map(|directory| Path::new(directory).join(FILE_NAME));
    paths.find(|path| path.is_file() && !is_shoal(path))
}
