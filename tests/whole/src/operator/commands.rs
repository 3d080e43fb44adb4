//! The shop, and the command lines of the operator.

use super::robot::{MARKER, OTHER_PROJECT, Robot};
use super::{APP, Failure, Operator, SECRET, VOLUME, WAIT};
use crate::mesh::IMAGE;
use crate::plan::{Action, Feature, Object};
use serde_json::json;
use std::time::Duration;
use text::quantity::show_duration;

pub(super) const BACKUP_EVERY: Duration = Duration::from_secs(120);

impl Object {
    /// Returns the command for this type of object.
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Service => "service",
            Self::Secret => "secret",
            Self::Robot => "robot",
        }
    }

    pub(super) fn name(self, number: u32) -> String {
        let project = if self == Self::Robot { &format!("{OTHER_PROJECT}/") } else { "" };
        format!("{project}extra{number}")
    }
}

impl Operator {
    /// Switches the features on, and starts the first deploy.
    pub(super) fn open_shop(&mut self) -> Result<(), Failure> {
        self.must(&format!("secret create {SECRET} {}", self.file("key", "0")))?;
        self.must(&format!("project create {OTHER_PROJECT}"))?;
        if self.setup.has(Feature::Projects) {
            self.must("project create shop --adopt")?;
            self.robot = Some(Robot::create(self)?);
        }
        if self.setup.has(Feature::Receiver) {
            let url = self.mesh.outside.start_receiver();
            self.must(&format!("alert receiver create ops {url} --group-interval 1s"))?;
        }
        if self.setup.has(Feature::Backup) {
            self.must("backup key")?;
        }
        if self.setup.has(Feature::Registry) {
            self.mesh.outside.start_registry();
        }
        self.command(Action::DeployImage, 0);
        Ok(())
    }

    pub(super) fn standby_interval(&self) -> Duration {
        Duration::from_secs(if self.setup.has(Feature::RareCopies) { 60 } else { 5 })
    }

    pub(super) fn backup_file(&self) -> String {
        self.mesh.top.join("backup").display().to_string()
    }

    fn compose_file(&self, release: &str, has_canaries: bool) -> String {
        let has = |feature| self.setup.has(feature);
        let number = self.number.to_string();
        let check = json!({"test": ["CMD", "check"], "interval": "1s"});
        let deploy = |replicas, order| {
            let rollout = json!({"order": order, "monitor": "2s"});
            json!({
                "replicas": replicas,
                "placement": {"constraints": ["node.labels.excluded!=yes"]},
                "restart_policy": {"delay": "1s"},
                "update_config": rollout,
                "rollback_config": rollout,
            })
        };
        let environment = json!({"RELEASE": release, "VERSION": number, "DEPLOY": number, "MARKER": MARKER});
        let mut services = json!({"app": {
            "image": if has(Feature::Registry) { self.mesh.outside.image() } else { IMAGE.to_owned() },
            "environment": environment,
            "secrets": [{"source": "key", "target": "key"}],
            "configs": [{"source": "settings", "target": "/settings"}],
            "healthcheck": check,
            "deploy": deploy(2, "start-first"),
        }});
        if has_canaries {
            services["app"]["x-mesh"] = json!({"rollout": {"canary": 1}});
        }
        if has(Feature::Database) {
            let mut mesh =
                if has(Feature::Single) { json!({"partition": "single", "lease": "10s"}) } else { json!({}) };
            if has(Feature::Standby) {
                mesh["standby"] = json!({"every": show_duration(self.standby_interval()), "max_loss": "200s"});
            }
            if has(Feature::Backup) {
                mesh["backup"] = json!({"schedule": show_duration(BACKUP_EVERY), "keep": {"last": 3}});
            }
            let deploy = deploy(1, "stop-first");
            services["db"] = json!({"image": IMAGE, "volumes": ["data:/data"], "healthcheck": check, "deploy": deploy, "x-mesh": mesh});
        }
        if has(Feature::Migration) {
            services["migrate"] = json!({"image": IMAGE, "environment": environment, "secrets": ["key"]});
            services["app"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        }
        if has(Feature::Migration) && has(Feature::Database) {
            services["migrate"]["environment"]["DATABASE"] = json!("db");
            services["migrate"]["depends_on"] = json!({"db": {"condition": "service_healthy"}});
        }
        if has(Feature::Schedule) {
            services["report"] = json!({"image": IMAGE, "x-mesh": {"job": {"cron": "@every 30s", "history": 5}}});
        }
        let labels = if has(Feature::Projects) { json!({"shoal.project": "shop"}) } else { json!({}) };
        for (_, service) in services.as_object_mut().into_iter().flatten() {
            service["labels"] = labels.clone();
        }
        let file = json!({
            "x-mesh": {"on_failure": "rollback"},
            "services": services,
            "volumes": {"data": {}},
            "secrets": {"key": {"external": true, "name": SECRET}},
            "configs": {"settings": {"content": number, "labels": labels}},
        });
        self.file("compose", &file.to_string())
    }

    /// Starts a command on `host`. One that is not about that node goes to the next that runs.
    pub(super) fn command(&mut self, mut action: Action, host: usize) {
        self.number += 1;
        let mut number = self.number;
        if action == Action::DeployImage {
            match self.mesh.outside.push(number) {
                Some(digest) => _ = self.promises.images.insert(digest, number),
                None => action = Action::Deploy("good"),
            }
        }
        let name = &self.mesh.hosts[host].name;
        let deploy =
            |release| format!("stack deploy -c {} shop {WAIT}", self.compose_file(release, action == Action::Canary));
        let line = match action {
            Action::Deploy(release) => deploy(release),
            Action::DeployImage | Action::Canary => deploy("good"),
            Action::Update(service, release, flags) => {
                let deadline = if release == "good" { "60s" } else { "8s" };
                let image = if release == "imageless" { "--image localhost/missing:1" } else { "" };
                format!(
                    "service update shop_{service} --env-add RELEASE={release} --env-add VERSION={number} {image} \
                     --rollout-strategy rolling --update-deadline {deadline} {flags} {WAIT}"
                )
            }
            Action::Rollback => format!("service rollback {APP} {WAIT}"),
            Action::Rotate => format!("secret update {SECRET} {} {WAIT}", self.file("key", &number.to_string())),
            Action::Drain(flag) => format!("node drain {name} {flag} {WAIT}"),
            Action::MoveVolume => format!("volume move {name}:{VOLUME}"),
            Action::Down { reboots } => format!("mesh down --yes{}", if reboots { " --reboot" } else { "" }),
            Action::Leave => "mesh leave --yes".to_owned(),
            Action::Exclude => format!("node update --label-add excluded=yes {name}"),
            Action::Backup => format!("backup create {name}:{VOLUME}"),
            Action::Restore => format!("backup mesh restore --without-keys {}", self.backup_file()),
            Action::Remove(object) if let Some(existing) = self.promises.take(object) => {
                number = existing;
                format!("{} rm {}", object.noun(), object.name(number))
            }
            Action::Add(object) | Action::Remove(object) => {
                action = Action::Add(object);
                let name = object.name(number);
                match object {
                    Object::Service => format!("service create --detach --name {name} {IMAGE}"),
                    Object::Secret => format!("secret create {name} {}", self.file("extra", "0")),
                    Object::Robot => format!("robot create {name}"),
                }
            }
            fault => unreachable!("{fault:?} is no command"),
        };
        let mut candidates = (0..self.setup.nodes).map(|offset| (host + offset) % self.setup.nodes);
        let host = candidates.find(|host| action.stops_node() || self.mesh.hosts[*host].has_node()).unwrap_or(host);
        self.launch(Some(action), host, number, &line);
    }
}
