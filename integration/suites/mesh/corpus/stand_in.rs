//! Builds the images that stand in for the real images of a project.
//!
//! A stand-in has a shell, an entry point that ignores its arguments and waits, and a substitute
//! for each program that the project's entry points and health checks call. While it waits, it
//! answers HTTP requests with its host name, on [`PORT`] and on the ports in Traefik's labels.

use super::project::Project;
use super::{Checked, entries, items, output, text};
use integration::image::Builder;
use integration::{Cmd, Host, Scratch, binaries};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::OnceLock;

/// The port on which a stand-in answers.
pub(super) const PORT: u16 = 39_999;
/// The script that replaces each program that an entry point or health check calls.
pub(super) const SUBSTITUTE: &str = "#!/bin/sh\nexec /stand-in/run\n";

const NAME: &str = "localhost/stand-in:1";
const SHELLS: [&str; 3] = ["sh", "bash", "ash"];
/// Shell words that are followed by a command.
const PREFIXES: [&str; 10] = ["if", "then", "else", "elif", "while", "until", "do", "exec", "!", "{"];

/// The program behind the entry point and all substitutes. A process that does not descend from
/// PID 1 is a health check, and succeeds as soon as the container is one second old.
const RUN: &str = r#"#!/bin/sh
pid=$$
while [ "$pid" -gt 1 ]; do read -r _ _ _ pid _ < "/proc/$pid/stat"; done
if [ "$pid" = 0 ]; then
    read -r -a stat < /proc/1/stat
    while read -r now _ < /proc/uptime; (( ${now/./} < stat[21] + 100 )); do /bin/busybox sleep 0.1; done
    exit 0
fi
if [ -e /stand-in/job ]; then exec /bin/busybox sleep 1; fi
trap 'exit 0' TERM INT QUIT
for port in $(< /stand-in/ports); do /bin/probe serve "$port" & done
# The port is taken if the container shares the network of another one.
{ /bin/probe serve PORT || /bin/busybox sleep 100000; } &
wait
"#;

/// The ways in which the stand-ins of one project differ.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Kind {
    /// The container exits with code 0 after one second.
    job: bool,
    /// The image has a health check, because the file relies on that of the real image.
    health_check: bool,
}

/// Loads the stand-ins of `project` on `host`, under the names of the real images.
pub(super) fn load(host: &Host, project: &Project) -> Checked<()> {
    let mut kinds: BTreeMap<String, Kind> = BTreeMap::new();
    for (name, service) in project.services() {
        let image = project.image(name, service);
        let job = project.is_job(name);
        let kind = kinds.entry(image.clone()).or_insert(Kind { job, health_check: false });
        if kind.job != job {
            return Err(format!("the test cannot build a stand-in for {image} that both waits and exits"));
        }
        kind.health_check |= project.is_awaited(name, "service_healthy") && service["healthcheck"]["test"].is_null();
    }
    for kind in kinds.values().collect::<BTreeSet<_>>() {
        let layer = Scratch::new("substitutes");
        for program in entries(&project.model["services"]).flat_map(|(_, service)| programs(service)) {
            let folder = if program.contains('/') { "" } else { "usr/local/sbin/" };
            write_program(&layer.join(&format!("{folder}{}", program.trim_start_matches('/'))), SUBSTITUTE);
        }
        write_program(&layer.join("stand-in/ports"), &routed_ports(project));
        if kind.job {
            write_program(&layer.join("stand-in/job"), "");
        }
        let mut builder = base().clone();
        if kind.health_check {
            builder.config["Healthcheck"] = json!({"Test": ["CMD", "/stand-in/run"], "Interval": 1_000_000_000});
        }
        let archive = builder.layer_of(layer.path()).archive_in(host.root());
        let _ = output(&host.shoal(["load", "-i"]).arg(archive))?;
        for (name, _) in kinds.iter().filter(|(_, other)| *other == kind) {
            let _ = output(&host.shoal(["tag", NAME, name]))?;
        }
    }
    Ok(())
}

/// Returns the ports that Traefik's labels name in `project`, separated by spaces.
fn routed_ports(project: &Project) -> String {
    let services = project.services().map(|(_, service)| service);
    let labels = services.flat_map(|service| entries(&service["labels"]).chain(entries(&service["deploy"]["labels"])));
    let ports = labels.filter(|(key, _)| key.ends_with(".loadbalancer.server.port")).map(|(_, port)| text(port));
    Vec::from_iter(ports.collect::<BTreeSet<_>>()).join(" ")
}

/// Returns the layers that all stand-ins share. The shell is bash, because the shell of busybox
/// would run its own `wget` and `grep` instead of the substitutes.
fn base() -> &'static Builder {
    static BASE: OnceLock<Builder> = OnceLock::new();
    BASE.get_or_init(|| {
        let layer = Scratch::new("stand-in");
        write_program(&layer.join("stand-in/run"), &RUN.replace("PORT", &PORT.to_string()));
        let copy = |from: &Path, to: &str| Cmd::new("install").arg("-D").arg(from).arg(layer.join(to)).ok();
        let bash = binaries::tool("bash", "bash");
        for shell in SHELLS {
            let _ = copy(&bash, &format!("bin/{shell}"));
        }
        for library in Cmd::new("ldd").arg(&bash).ok().split_whitespace().filter(|word| word.starts_with('/')) {
            let _ = copy(Path::new(library), &library[1..]);
        }
        let mut builder = Builder::busybox(NAME);
        let _ = builder.layer_of(layer.path());
        builder.config["Entrypoint"] = json!(["/stand-in/run"]);
        builder.config["Cmd"] = json!([]);
        builder
    })
}

fn write_program(path: &Path, content: &str) {
    std::fs::create_dir_all(path.parent().expect("a file is in a folder")).expect("the scratch folder is writable");
    std::fs::write(path, content).expect("the scratch folder is writable");
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).expect("the file is ours");
}

/// Returns the programs that the entry point and the health check of `service` call.
pub(super) fn programs(service: &Value) -> BTreeSet<String> {
    let mut entry_point: Vec<&str> = items(&service["entrypoint"]).map(text).collect();
    if service["entrypoint"].is_array() {
        entry_point.extend(items(&service["command"]).map(text));
    }
    let health_check: Vec<&str> = items(&service["healthcheck"]["test"]).skip(1).map(text).collect();
    called_by(&format!("{}\n{}", entry_point.join(" "), health_check.join(" ")))
}

/// Returns the first word of each command in a shell script, including commands inside `sh -c`.
/// Quoting is ignored, so the result may have extra words. That is harmless: each only adds an
/// unused substitute program to the image.
fn called_by(script: &str) -> BTreeSet<String> {
    let precedes_program = |word: &&str| {
        let is_shell = SHELLS.contains(&word.trim_start_matches("/bin/"));
        word.is_empty() || is_shell || PREFIXES.contains(word) || word.starts_with('-') || word.contains('=')
    };
    let is_path = |word: &&str| {
        word.ends_with(char::is_alphanumeric)
            && !word.contains("..")
            && word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter))
    };
    let commands = script.split([';', '|', '&', '\n', '(', '`']);
    let programs = commands.filter_map(|command| {
        command.split_whitespace().map(|word| word.trim_matches(['"', '\''])).find(|word| !precedes_program(word))
    });
    programs.filter(is_path).map(str::to_owned).collect()
}
