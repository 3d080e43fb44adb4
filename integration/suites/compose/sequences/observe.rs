//! Describes the objects of an engine in words that contain no random ids.

use super::engine::{Engine, items, text};
use super::generate::BASE;
use crate::compose::app::PATIENCE;
use integration::{eventually, pace};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;

/// The result of a command. A key is `exit`, `stderr`, `KIND NAME` or `KIND NAME PROPERTY`.
pub(super) type Facts = BTreeMap<String, String>;

/// Remembers the objects that earlier commands of a sequence left.
#[derive(Default)]
pub(super) struct Observer {
    step: usize,
    /// Stable names for anonymous volumes and one-off containers.
    names: BTreeMap<String, String>,
    /// The time of the last start of each container, by id.
    starts: BTreeMap<String, String>,
}

impl Observer {
    /// Returns the objects that exist after the next command.
    pub(super) fn facts(&mut self, engine: &Engine) -> Facts {
        self.step += 1;
        let mut facts = Facts::new();
        for container in settled_containers(engine) {
            self.container(&container, &mut facts);
        }
        for volume in items(&engine.get("/volumes")["Volumes"]) {
            facts.insert(format!("volume {}", self.volume(text(&volume["Name"]), "unused")), "exists".to_owned());
        }
        for network in items(&engine.get("/networks")).filter(|network| text(&network["Name"]).starts_with("p_")) {
            let version = network["Labels"]["version"].as_str().unwrap_or("exists");
            facts.insert(format!("network {}", text(&network["Name"])), version.to_owned());
        }
        for image in items(&engine.get("/images/json")) {
            let version = text(&image["Labels"]["version"]);
            let service = text(&image["Labels"][SERVICE]);
            let mut names: Vec<String> = items(&image["RepoTags"]).map(|tag| text(tag).to_owned()).collect();
            if names.iter().all(|name| name.starts_with("<none>")) {
                names = vec![format!("untagged-{service}-{version}")];
            }
            names.retain(|name| !name.starts_with(BASE));
            facts.extend(names.iter().map(|name| (format!("image {name}"), version.to_owned())));
        }
        facts
    }

    fn container(&mut self, container: &Value, facts: &mut Facts) {
        let state = &container["State"];
        let labels = &container["Config"]["Labels"];
        let mut name = text(&container["Name"]).trim_start_matches("/p-").to_owned();
        if name.contains("-run-") {
            let stable = format!("{}-run-{}", text(&labels[SERVICE]), self.step);
            name = self.names.entry(name).or_insert(stable).clone();
        }
        let status = match text(&state["Status"]) {
            "exited" => format!("exited {}", state["ExitCode"]),
            other => other.to_owned(),
        };
        let started = text(&state["StartedAt"]);
        let change = match self.starts.insert(text(&container["Id"]).to_owned(), started.to_owned()) {
            None => "new",
            Some(before) if before == started => "kept",
            Some(_) => "started",
        };
        let variable = items(&container["Config"]["Env"]).map(text).find(|entry| entry.starts_with("V="));
        let mut uses = vec![text(&labels["version"]).to_owned(), variable.unwrap_or_default().to_owned()];
        uses.extend(
            container["NetworkSettings"]["Networks"].as_object().into_iter().flat_map(|all| all.keys().cloned()),
        );
        for mount in items(&container["Mounts"]) {
            uses.push(self.volume(text(&mount["Name"]), &format!("{name}{}", text(&mount["Destination"]))));
        }
        uses.sort();
        facts.insert(format!("container {name}"), status);
        facts.insert(format!("container {name} is"), change.to_owned());
        facts.insert(format!("container {name} uses"), uses.join(" "));
    }

    /// Names an anonymous volume after its first user and the step that created it.
    fn volume(&mut self, name: &str, user: &str) -> String {
        if name.starts_with("p_") {
            return name.to_owned();
        }
        self.names.entry(name.to_owned()).or_insert_with(|| format!("{user}@{}", self.step)).clone()
    }
}

const SERVICE: &str = "com.docker.compose.service";

/// Inspects all containers, once the short programs have exited and `--rm` has taken effect.
fn settled_containers(engine: &Engine) -> Vec<Value> {
    let is_settled = |container: &Value| match text(&container["State"]["Status"]) {
        "running" => container["Config"]["Cmd"][1] == "sleep",
        "exited" => container["HostConfig"]["AutoRemove"] != true,
        status => matches!(status, "created" | "paused"),
    };
    eventually("the containers have settled", PATIENCE, || {
        let inspect = |container: &Value| engine.get(&format!("/containers/{}/json", text(&container["Id"])));
        let containers: Vec<Value> = items(&engine.get("/containers/json?all=1")).map(inspect).collect();
        if containers.iter().all(is_settled) {
            return Some(containers);
        }
        pace(Duration::from_millis(100));
        None
    })
}
