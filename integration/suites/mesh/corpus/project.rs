//! Copies a project of the corpus to a host, and creates the files and variables that it expects.
//!
//! Every host here has private files (`Host::with_private_files`), and everything is created by
//! commands on such a host. So no path in a compose file can change this machine.

use super::{Checked, entries, items, json, output, stand_in, text};
use integration::{Cmd, Host};
use serde_json::Value;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

/// The name of every project and stack.
pub(super) const NAME: &str = "app";
/// The value of required variables, and the content of secrets and configs.
pub(super) const PLACEHOLDER: &str = "placeholder";

/// A compose file on a host.
pub(super) struct Project {
    pub(super) file: PathBuf,
    /// The variables that the file requires, as `NAME=VALUE`.
    pub(super) variables: Vec<String>,
    /// The output of `compose config`.
    pub(super) model: Value,
}

impl Project {
    /// Copies the repository of `file` to `host`, creates missing env files and reads the project.
    pub(super) fn copy(corpus: &Path, file: &str, host: &Host) -> Checked<Self> {
        let repository = file.split('/').next().unwrap_or_default();
        let _ =
            output(&Cmd::new("cp").args(["-r", "--no-preserve=mode"]).arg(corpus.join(repository)).arg(host.root()))?;
        let mut project = Self { file: host.root().join(file), variables: Vec::new(), model: Value::Null };
        let variables = json(&project.compose(host, &["config", "--format", "json", "--variables"]))?;
        let required = entries(&variables).filter(|(_, variable)| variable["Required"] == true);
        project.variables = required.map(|(name, _)| format!("{name}={PLACEHOLDER}")).collect();
        project.model = json(&project.compose(host, &["config", "--format", "json", "--no-env-resolution"]))?;
        for env_file in project.services().flat_map(|(_, service)| items(&service["env_file"])) {
            create_file(host, Path::new(env_file.as_str().unwrap_or_else(|| text(&env_file["path"]))), "")?;
        }
        Ok(project)
    }

    /// Returns a `shoal` command that runs in the project's folder, with its variables.
    pub(super) fn shoal(&self, host: &Host, args: &[&str]) -> Cmd {
        let folder = self.file.parent().expect("a file is in a folder");
        let env = host.cmd("env").args(["-u", "PWD", "-C"]).arg(folder).args(&self.variables);
        env.arg(integration::binaries::shoal()).args(args)
    }

    /// Returns a `shoal compose` command for this project.
    pub(super) fn compose(&self, host: &Host, args: &[&str]) -> Cmd {
        self.shoal(host, &["compose"]).args(args).env("COMPOSE_FILE", &self.file).env("COMPOSE_PROJECT_NAME", NAME)
    }

    pub(super) fn file_name(&self) -> &str {
        self.file.file_name().and_then(|name| name.to_str()).expect("the file has a name in UTF-8")
    }

    pub(super) fn services(&self) -> impl Iterator<Item = (&String, &Value)> {
        entries(&self.model["services"])
    }

    /// Returns the image of a service. A service that only has `build` gets compose's default name.
    pub(super) fn image(&self, name: &str, service: &Value) -> String {
        service["image"].as_str().map_or_else(|| format!("{}-{name}", text(&self.model["name"])), str::to_owned)
    }

    /// Returns true if another service waits for the service `name` to exit.
    pub(super) fn is_job(&self, name: &str) -> bool {
        self.is_awaited(name, "service_completed_successfully")
    }

    /// Returns true if another service depends on the service `name` with `condition`.
    pub(super) fn is_awaited(&self, name: &str, condition: &str) -> bool {
        self.services().any(|(_, other)| other["depends_on"][name]["condition"] == condition)
    }

    /// Returns the names of the external resources in `section`, such as `networks`.
    pub(super) fn external(&self, section: &str) -> impl Iterator<Item = &str> {
        let external = entries(&self.model[section]).filter(|(_, resource)| resource["external"] == true);
        external.map(|(_, resource)| text(&resource["name"]))
    }

    /// Creates the missing files of secrets, configs and bind mounts on `host`, and a placeholder
    /// for docker's socket. Folders that `compose up` must create are left out unless `all_folders`
    /// is set.
    pub(super) fn create_files(&self, host: &Host, all_folders: bool) -> Checked<()> {
        let socket = host.root().join("docker.sock");
        drop(UnixListener::bind(&socket).map_err(|error| format!("{}: {error}", socket.display()))?);
        let _ = output(&host.cmd("cp").arg("-a").arg(socket).arg("/var/run/docker.sock"))?;
        let sources = entries(&self.model["secrets"]).chain(entries(&self.model["configs"]));
        for file in sources.filter_map(|(_, source)| source["file"].as_str()) {
            create_file(host, Path::new(file), PLACEHOLDER)?;
        }
        self.services().try_for_each(|(_, service)| create_bind_sources(host, service, all_folders))
    }
}

fn create_bind_sources(host: &Host, service: &Value, all_folders: bool) -> Checked<()> {
    for bind in items(&service["volumes"]).filter(|mount| mount["type"] == "bind") {
        let source = Path::new(text(&bind["source"]));
        let target = Path::new(text(&bind["target"]));
        // A bind mount hides the substitute programs that the stand-in image has below its target.
        // Create those programs in the mount's source too.
        for program in stand_in::programs(service) {
            if let Ok(rest) = Path::new(&program).strip_prefix(target) {
                create_file(host, source.join(rest).components().as_path(), stand_in::SUBSTITUTE)?;
            }
        }
        if is_file(bind) {
            create_file(host, source, "")?;
        } else if all_folders || bind["bind"]["create_host_path"] != true {
            create_folder(host, source)?;
        }
        // Create the mount points for mounts nested in a read-only bind mount, because the runtime
        // cannot create them there.
        for inner in items(&service["volumes"]).filter(|inner| bind["read_only"] == true && *inner != bind) {
            match Path::new(text(&inner["target"])).strip_prefix(target) {
                Ok(rest) if is_file(inner) => create_file(host, &source.join(rest), "")?,
                Ok(rest) => create_folder(host, &source.join(rest))?,
                Err(_) => {}
            }
        }
    }
    Ok(())
}

/// Guesses from the names of a mount's source and target whether it mounts a file.
fn is_file(mount: &Value) -> bool {
    let has_extension = |key: &str| {
        let path = text(&mount[key]);
        !path.ends_with('/') && Path::new(path).extension().is_some_and(|extension| extension != "d")
    };
    mount["type"] == "bind" && has_extension("source") && has_extension("target")
}

/// Creates an executable file on `host`, unless the path exists.
fn create_file(host: &Host, path: &Path, content: &str) -> Checked<()> {
    let script = r#"[ -e "$0" ] || { mkdir -p "${0%/*}" && printf %s "$1" > "$0" && chmod 755 "$0"; }"#;
    output(&host.cmd("sh").args(["-c", script]).arg(path).arg(content)).map(drop)
}

/// Creates a folder on `host`, unless the path exists.
fn create_folder(host: &Host, path: &Path) -> Checked<()> {
    output(&host.cmd("sh").args(["-c", r#"[ -e "$0" ] || mkdir -p "$0""#]).arg(path)).map(drop)
}
