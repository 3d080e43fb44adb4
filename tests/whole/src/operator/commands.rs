//! The shop, and the command lines of the operator.

use super::classes::{LONE, SINGLE};
use super::robot::{MARKER, OTHER_PROJECT, Robot};
use super::{APP, Failure, Operator, SCALED, SECRET, VOLUME, WAIT};
use crate::driver::LEFT_OUT;
use crate::mesh::{IMAGE, MESH_REGISTRY};
use crate::plan::{Action, Feature, MISTAKE, Object, ROBOT};
use kernel::time::since_boot;
use scheduler::condition::Kind;
use serde_json::json;
use std::time::Duration;
use text::quantity::show_duration;

pub(super) const BACKUP_EVERY: Duration = Duration::from_secs(120);
const PUSH_WITHIN: Duration = Duration::from_secs(100);

/// The name of an alert that fires throughout.
pub(super) const STEADY: &str = "Steady";

impl Object {
    pub(super) fn name(self, number: u32) -> String {
        let project = if self == ROBOT { &format!("{OTHER_PROJECT}/") } else { "" };
        format!("{project}extra{number}")
    }

    pub(super) fn removal(self, number: u32) -> String {
        format!("{} rm {}", self.noun, self.name(number))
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
            self.must(&format!("alert rules create {STEADY} --interval 5s --for 10s --expr vector(1)"))?;
        }
        if self.setup.has(Feature::Backup) {
            self.must("backup key")?;
        }
        if self.setup.has(Feature::Registry) {
            self.mesh.outside.start_registry();
        }
        if self.setup.has(Feature::MeshRegistry) {
            self.must(&format!("registry enable --plain-http {MESH_REGISTRY}; project create images --public"))?;
            self.mesh.outside.push_token = Some(self.must_tell("robot create images/ci --role developer")?);
            self.converge()?;
        }
        if self.setup.has(Feature::Autoscale) {
            self.must(&format!(
                "service create --name {SCALED} --autoscale-max 5 --autoscale-query vector(1) --autoscale-every 2s \
                 --autoscale-up-cooldown 2s --autoscale-down-cooldown 4s --autoscale-down-step 100% {IMAGE}"
            ))?;
        }
        self.create_classes()?;
        self.create_jobs()?;
        self.command(Action::DeployImage, 0)
    }

    /// Completes the command line of an object or a mistake.
    pub(super) fn fill(&self, line: &str, name: &str, host: usize) -> String {
        let line = line.replace("HOST", &self.mesh.hosts[host].name);
        let line = line.replace("NAME", name).replace("IMAGE", IMAGE).replace("FILE", &self.file("extra", "0"));
        line.replace("TEMPLATE", &self.file("template", r#"{{ key "absent" }}"#))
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
            "image": self.mesh.outside.image(),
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

    /// Starts a command on `host`. One that is not about that node goes to the next member.
    pub(super) fn command(&mut self, mut action: Action, host: usize) -> Result<(), Failure> {
        self.number += 1;
        let mut number = self.number;
        let members = self.setup.members();
        let member = (0..members).map(|offset| (host + offset) % members).find(|it| self.mesh.hosts[*it].has_node());
        let member = member.unwrap_or(host % members);
        if action == Action::DeployImage && !self.push(member)? {
            action = Action::Deploy("good");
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
            Action::Handover => format!("service update {LONE} --force {WAIT}"),
            Action::Class { is_single: true } => format!("service update {LONE} {SINGLE} --replicas 1 {WAIT}"),
            Action::Class { .. } => format!("service update {LONE} --partition available --replicas 3 {WAIT}"),
            Action::Load(count) => format!("service update {SCALED} --autoscale-query vector({count}) {WAIT}"),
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
                object.removal(number)
            }
            Action::Add(object) | Action::Remove(object) => {
                if action != Action::Add(object) {
                    self.mesh.log.say(&format!("{action}{LEFT_OUT}there is none, so one is added"));
                }
                action = Action::Add(object);
                self.fill(&format!("{} {}", object.noun, object.add), &object.name(number), host)
            }
            Action::Make(mistake) => {
                // These commands need the defect. Others may be refused beside it.
                if [Kind::MoveFailed, Kind::BackupDamaged].contains(&mistake.kind) {
                    self.begin_defect(mistake, host);
                }
                self.fill(mistake.make, MISTAKE, host)
            }
            fault => unreachable!("{fault:?} is no command"),
        };
        self.launch(Some(action), if action.stops_node() { host } else { member }, number, &line);
        Ok(())
    }

    /// Pushes a new image of the application. Returns false if there is no registry, or a fault has
    /// hindered it.
    pub(super) fn push(&mut self, member: usize) -> Result<bool, Failure> {
        if self.is_stuck(member) {
            return Ok(false);
        }
        let began = since_boot();
        let Some((digest, result)) = self.mesh.outside.push(self.number, member) else { return Ok(false) };
        self.promises.images.insert(digest, self.number);
        match result {
            _ if since_boot() > began + PUSH_WITHIN && self.mesh.hosts[member].has_node() => {
                Err("no progress: a push has waited for a failed host".to_owned())
            }
            Err(output) if self.actions.len() < 2 => Err(format!("command failed: {output}")),
            result => Ok(result.inspect_err(|output| self.mesh.log.say(output)).is_ok()),
        }
    }
}
