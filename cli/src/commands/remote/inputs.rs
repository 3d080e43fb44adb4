//! Collects the files, variables, logins and input that a command line names. Nothing else of the
//! client reaches the server.

use super::parsed::Parsed;
use super::project;
use crate::commands::container::copy::End;
use crate::commands::image::registry_args::environment;
use crate::error::Error;
use crate::remote::client::{Input, input_from};
use client::remote::protocol::{REGISTRY_CREDENTIALS, Request, SETTINGS};
use container::Setting;
use engine::StagedCopy;
use image::remote::auth::{self, Credentials};
use observe::report::graph::Screen;
use serde_json::json;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

/// Arguments that name a file of the client, in every command that has them.
const FILES: [&str; 13] = [
    "basic_auth_file",
    "ca_file",
    "chain_file",
    "client_ca",
    "client_secret_file",
    "env_file",
    "env_from_file",
    "error_html",
    "key_file",
    "label_file",
    "passphrase_file",
    "password_file",
    "url_file",
];
/// Commands whose argument `file` is a file of the client.
const WITH_FILE: [&str; 6] =
    ["secret create", "secret update", "config create", "config update", "backup mesh restore", "user import"];
/// Commands that open a repository of backups, and the variables that they read.
const WITH_REPOSITORY: [&str; 7] = [
    "backup mesh create",
    "backup mesh restore",
    "backup create",
    "backup rm",
    "backup restore",
    "backup ls",
    "backup verify",
];
const REPOSITORY_VARIABLES: [&str; 7] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_DEFAULT_REGION",
    "AWS_REGION",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "RESTIC_PASSWORD",
    "RESTIC_PASSWORD_FILE",
];
/// Arguments that stand for stdin if their value is `-`.
const MAY_BE_STDIN: [&str; 11] = [
    "ca_file",
    "client_secret_file",
    "file",
    "input",
    "join",
    "passphrase_file",
    "password_file",
    "source",
    "token",
    "url_file",
    "value",
];
/// Commands other than `prune` that may ask a question on a terminal.
const ASKING: [&str; 18] = [
    "compose create",
    "compose rm",
    "compose run",
    "compose scale",
    "compose up",
    "job rm",
    "backup mesh create",
    "mesh down",
    "mesh evict",
    "mesh leave",
    "backup mesh restore",
    "mesh rotate-keys",
    "node drain",
    "node rm",
    "service rm",
    "service update",
    "stack rm",
    "volume rm",
];

/// Returns the request for a command line, without its streams.
pub(super) fn request(parsed: &Parsed<'_>, words: &[OsString]) -> Result<Request, Error> {
    let text = |word: &OsString| word.to_str().map(str::to_owned);
    let arguments = words.iter().map(text).collect::<Option<_>>();
    let mut request = Request {
        arguments: arguments.ok_or_else(|| Error::new("the arguments of a remote command must be UTF-8").code(2))?,
        root: parsed.typed("root").map(PathBuf::from),
        directory: std::env::current_dir().unwrap_or_default(),
        ..Request::default()
    };
    for name in SETTINGS.into_iter().filter(|name| *name != REGISTRY_CREDENTIALS) {
        request.add_variable(name);
    }
    if parsed.name.ends_with("stats") || parsed.name == "query" {
        for name in Screen::LOCALE_VARIABLES.into_iter().chain(["COLUMNS"]) {
            request.add_variable(name);
        }
    }
    if WITH_REPOSITORY.contains(&parsed.name.as_str()) {
        REPOSITORY_VARIABLES.into_iter().for_each(|name| request.add_variable(name));
        if let Some(file) = std::env::var_os("RESTIC_PASSWORD_FILE") {
            request.add_file(file.as_ref());
        }
    }
    let mut images = images(parsed);
    // A stack's `--env-file` has compose's syntax and belongs to its project.
    if !parsed.name.starts_with("stack ") {
        add_files(parsed, &mut request);
    }
    for name in parsed.texts("env").chain(parsed.texts("env_add")).filter(|entry| !entry.contains('=')) {
        request.add_variable(name);
    }
    images.extend(project::add(parsed, &mut request)?);
    add_logins(parsed, &images, &mut request);
    Ok(request)
}

fn add_files(parsed: &Parsed<'_>, request: &mut Request) {
    let mut paths: Vec<&Path> = FILES.iter().flat_map(|id| parsed.values(id)).map(Path::new).collect();
    let options: Vec<_> = parsed.texts("security_opt").map(Setting::from).collect();
    paths.extend(options.iter().filter_map(Setting::seccomp_file).map(Path::new));
    paths.extend(parsed.path("file").filter(|_| WITH_FILE.contains(&parsed.name.as_str())));
    if matches!(parsed.short_name(), "run" | "create") {
        paths.extend(parsed.texts("secret").filter_map(|text| text.split(':').next()).map(Path::new));
    }
    for path in paths.into_iter().filter(|path| *path != Path::new("-")) {
        request.add_file(path);
    }
    // A line of an env file that has only a name takes its value from the environment.
    for path in parsed.values("env_file") {
        let content = request.add_file(Path::new(path)).content().unwrap_or_default();
        for line in String::from_utf8_lossy(&content).trim_start_matches('\u{feff}').lines().map(str::trim) {
            if !line.is_empty() && !line.contains(['=', '#', '\0']) {
                request.add_variable(line);
            }
        }
    }
}

/// Returns the names of the images that the command may pull or push.
fn images(parsed: &Parsed<'_>) -> Vec<String> {
    let ids: &[&str] = match parsed.short_name() {
        "run" | "create" if parsed.texts("pull").any(|policy| policy == "never") => &[],
        "push" if parsed.path("destination").is_some() => &["destination"],
        "run" | "create" | "pull" | "push" => &["image"],
        "copy" | "mirror" => &["source", "destination"],
        _ => &[],
    };
    let names = ids.iter().flat_map(|id| parsed.texts(id));
    names.map(|name| name.strip_prefix("docker://").unwrap_or(name).to_owned()).collect()
}

/// Adds the client's logins for the repositories of `images`, and no others.
fn add_logins(parsed: &Parsed<'_>, images: &[String], request: &mut Request) {
    if !images.is_empty() {
        request.add_variable(REGISTRY_CREDENTIALS);
    }
    let files = auth::default_files(parsed.path("authfile"), environment);
    for scope in images.iter().filter_map(|name| name.parse::<oci::Scope>().ok()) {
        let name = scope.to_string();
        let name = name.trim_end_matches("/*");
        let login = match auth::find(&files, scope.registry(), name.split_once('/').map_or("", |(_, path)| path)) {
            Ok(Credentials::Anonymous) => continue,
            Ok(Credentials::Basic { user, password }) => json!({"username": user, "password": password}),
            Ok(Credentials::IdentityToken(token)) => json!({"identitytoken": token}),
            Ok(Credentials::Bearer(token)) => json!({"registrytoken": token}),
            Err(error) => {
                // The host may have the image already, so this need not end the command.
                eprintln!("WARNING: {error}");
                continue;
            }
        };
        request.logins.insert(name.to_owned(), login);
    }
}

/// Returns the command's input: a large file, the source of `cp`, or stdin. A command that does not
/// read stdin gets none of it, so it can run in a `while read` loop.
pub(super) fn stream(parsed: &Parsed<'_>, request: &mut Request) -> Result<Option<Input>, Error> {
    let (path, pack) = match (parsed.short_name(), parsed.copy()) {
        (_, Some((End::Host(source), End::Container(..), options))) => (Some(source), Some(options.follow)),
        ("load", _) => (parsed.path("input"), None),
        ("import", _) => (parsed.path("file"), None),
        ("volume import", _) => (parsed.path("source"), None),
        _ => (None, None),
    };
    let Some(path) = path.filter(|path| *path != Path::new("-")) else {
        return Ok(reads_stdin(parsed).then(|| input_from(io::stdin())));
    };
    request.streamed = Some(path.to_owned());
    let subject = format!("failed to read {}", path.display());
    let (source, follow) = match pack {
        Some(follow) => (path.to_owned(), follow),
        // An archive of an OCI layout directory is an OCI archive.
        None if parsed.short_name() == "load" && path.is_dir() => (path.join("."), true),
        None => return Ok(Some(input_from(File::open(path).map_err(|error| Error::from(error).context(subject))?))),
    };
    Ok(Some(Box::new(move |out| {
        StagedCopy::pack(&source, follow, out).map_err(|error| Error::from(error).context(subject))
    })))
}

fn reads_stdin(parsed: &Parsed<'_>) -> bool {
    let name = parsed.short_name();
    // Two commands have `--force` for another purpose.
    let is_confirmed = parsed.flag("yes") || (parsed.flag("force") && !["node rm", "service update"].contains(&name));
    let may_ask = (name.ends_with("prune") || ASKING.contains(&name)) && !is_confirmed;
    let is_in_foreground = || nix::unistd::tcgetpgrp(io::stdin()).is_ok_and(|group| group == nix::unistd::getpgrp());
    match name {
        "create" => false,
        "attach" => !parsed.flag("no_stdin"),
        "load" | "user create" | "user password" => true,
        _ if parsed.flag("interactive") && !parsed.flag("detach") => true,
        // The file of `backup mesh create -` is stdout.
        _ if MAY_BE_STDIN
            .iter()
            .any(|id| (name, *id) != ("backup mesh create", "file") && parsed.texts(id).eq(["-"])) =>
        {
            true
        }
        _ => may_ask && io::stdin().is_terminal() && is_in_foreground(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> clap::ArgMatches {
        crate::definition().try_get_matches_from(format!("shoal {line}").split(' ')).expect(line)
    }

    #[test]
    fn only_named_files_and_variables_are_sent() {
        let matches = parse("run -e PATH -e HOME=x --label-file /no/labels --secret key:k -v /etc/passwd:/p image");
        let request = request(&Parsed::new(&matches), &[]).unwrap();
        assert!(request.files.keys().eq([Path::new("/no/labels"), Path::new("key")]));
        assert!(request.variables.keys().filter(|name| !SETTINGS.contains(&name.as_str())).eq(["PATH"]));
    }

    #[test]
    fn stdin_is_sent_only_to_commands_that_read_it() {
        let reads = |line| reads_stdin(&Parsed::new(&parse(line)));
        for line in ["run -i x", "attach x", "image load", "kv put k -", "secret create s -", "mesh join -"] {
            assert!(reads(line), "{line}");
        }
        for line in ["compose exec web sh", "volume import v", "cp - x:/", "import -", "mesh up --join -"] {
            assert!(reads(line), "{line}");
        }
        for line in ["ps", "rm x", "run x cat -", "run -di x", "create -i x", "cp x:/a -", "system prune -f"] {
            assert!(!reads(line), "{line}");
        }
    }

    /// A new flag that takes a path must be added to this module, or be listed here as a path on
    /// the server.
    #[test]
    fn every_path_argument_belongs_to_the_client_or_to_the_server() {
        const OF_CLIENT: [&str; 13] = [
            "authfile",
            "cidfile",
            "digestfile",
            "file",
            "files",
            "iidfile",
            "input",
            "metadata_file",
            "output",
            "package",
            "project_directory",
            "source",
            "token_file",
        ];
        const OF_SERVER: [&str; 11] = [
            "access_log",
            "bundle",
            "cert_dir",
            "dir",
            "htpasswd",
            "listen",
            "request",
            "root",
            "signature_policy",
            "tls_cert",
            "tls_key",
        ];
        fn visit(command: &clap::Command, unknown: &mut Vec<String>) {
            for arg in command.get_arguments() {
                let id = arg.get_id().as_str();
                let is_path = arg.get_value_parser().type_id() == std::any::TypeId::of::<PathBuf>();
                if is_path && !FILES.iter().chain(&OF_CLIENT).chain(&OF_SERVER).any(|known| *known == id) {
                    unknown.push(format!("{} {id}", command.get_name()));
                }
            }
            command
                .get_subcommands()
                .filter(|below| below.get_name() != "context")
                .for_each(|below| visit(below, unknown));
        }
        let mut unknown = Vec::new();
        visit(&crate::definition(), &mut unknown);
        assert!(unknown.is_empty(), "{unknown:?}");
    }
}
