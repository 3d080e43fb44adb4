//! Generates a project, and commands with edits of the project between them.

use integration::Random;
use serde_json::{Value, json};

/// The image of the services that are not built. It is a second name of one of two base images.
pub(super) const IMAGE: &str = "localhost/app";
/// The repository of the base images, whose tags are 1 and 2.
pub(super) const BASE: &str = "localhost/base";

/// A command, and the project at the time when it runs.
pub(super) struct Step {
    pub(super) project: Project,
    /// The arguments of `compose`, separated by spaces.
    pub(super) command: String,
}

/// Returns sequence `number` of `seed`.
pub(super) fn sequence(seed: usize, number: usize) -> Vec<Step> {
    let random = &mut Random::new(&format!("{seed} {number}"));
    let mut project = Project::new(random);
    let mut steps = Vec::new();
    let last = random.pick(&[3, 4, 4, 5]);
    for index in 0..=last {
        for _ in 0..if index == 0 { 0 } else { random.pick(&[0, 1, 1, 2]) } {
            project.edit(random);
        }
        let commands = match index {
            0 => random.pick(&[FIRST, FIRST, FIRST, CREATING, ATTACHED]),
            _ if index == last => random.pick(&[REMOVING, REMOVING, REMOVING, CREATING]),
            _ => random.pick(&[FIRST, CREATING, CREATING, CREATING, ATTACHED, SWITCHING, SWITCHING, REMOVING]),
        };
        steps.push(Step { command: project.command(commands, random), project: project.clone() });
    }
    steps
}

/// Describes the steps. Each command follows the lines of the project that are new.
pub(super) fn script(steps: &[Step]) -> String {
    let mut lines = Vec::new();
    let mut before = String::new();
    for Step { project, command } in steps {
        let now = format!("{}{}{IMAGE} is {BASE}:{}", project.file(), project.dockerfile(), project.base);
        for (sign, text, other) in [('-', &before, &now), ('+', &now, &before)] {
            let own = text.lines().filter(|line| other.lines().all(|other| other != *line));
            lines.extend(own.map(|line| format!("{sign} {line}")));
        }
        lines.push(format!("$ {command}"));
        before = now;
    }
    lines.join("\n")
}

// In a command, `SERVICE` stands for any service, and `JOB` for one that exits by itself.
const FIRST: &[&str] = &["up -d"];
const CREATING: &[&str] = &[
    "up -d SERVICE",
    "up -d --remove-orphans",
    "up -d --remove-orphans SERVICE",
    "up -d --build",
    "up -d --no-build",
    "up -d --no-deps SERVICE",
    "up -d --no-recreate",
    "up -d --force-recreate",
    "up -d --force-recreate SERVICE",
    "up -d --always-recreate-deps SERVICE",
    "up -d -V",
    "up -d --scale SERVICE=2",
    "up --wait",
    "up --wait SERVICE",
    "create",
    "create SERVICE",
    "build",
    "scale SERVICE=0",
    "scale SERVICE=2",
    "run --rm SERVICE /busybox true",
    "run --rm --build SERVICE /busybox false",
    "run --rm --remove-orphans SERVICE /busybox true",
    "run SERVICE /busybox true",
    "run --no-deps SERVICE /busybox false",
    "run -d SERVICE /busybox sleep 9999",
];
const ATTACHED: &[&str] = &[
    "up JOB",
    "up --exit-code-from JOB",
    "up --exit-code-from JOB JOB",
    "up --abort-on-container-exit JOB",
    "up --abort-on-container-failure JOB",
    "run --rm JOB",
    "wait JOB",
];
const SWITCHING: &[&str] = &[
    "stop",
    "stop SERVICE",
    "start",
    "start SERVICE",
    "restart",
    "restart SERVICE",
    "kill",
    "kill SERVICE",
    "kill --remove-orphans",
    "pause SERVICE",
    "unpause",
    "exec SERVICE /busybox true",
];
const REMOVING: &[&str] = &[
    "down",
    "down -v",
    "down -v",
    "down SERVICE",
    "down -v SERVICE",
    "down --remove-orphans",
    "down -v --remove-orphans",
    "down --remove-orphans SERVICE",
    "down --rmi local",
    "down -v --rmi all",
    "down --rmi local --remove-orphans",
    "down --rmi all SERVICE",
    "-p p down -v --rmi local",
    "rm -f",
    "rm -fsv",
    "rm -fs SERVICE",
];

/// The behaviour of a service's program.
#[derive(Clone, Copy, PartialEq)]
enum Program {
    /// Keeps running. If the service fails, the program does not exist.
    Server,
    /// Keeps running and has a health check. If the service fails, so does the check.
    Checked,
    /// Exits at once. If the service fails, the code is 7.
    Job,
}

#[derive(Clone, Copy)]
enum Image {
    Named,
    Built,
    BuiltAndNamed,
}

#[derive(Clone, Copy)]
enum Dependency {
    Started,
    Ready,
    Optional,
    Restarting,
}

#[derive(Clone)]
struct Service {
    name: String,
    program: Program,
    fails: bool,
    image: Image,
    profiles: &'static [&'static str],
    volumes: &'static [&'static str],
    networks: &'static [&'static str],
    replicas: u32,
    version: u32,
    /// The dependency on the preceding service.
    dependency: Option<Dependency>,
}

const PROFILES: &[&[&str]] = &[&[], &[], &[], &[], &[], &["x"], &["x"], &["y"]];
const VOLUMES: &[&[&str]] = &[&[], &["data:/data"], &["more:/data"], &["/data"], &["data:/data", "/cache"]];
const NETWORKS: &[&[&str]] = &[&["default"], &["default"], &["default"], &["back"], &["default", "back"]];

/// The contents of a project's files.
#[derive(Clone)]
pub(super) struct Project {
    services: Vec<Service>,
    /// If true, the file also declares the volumes and networks that no service uses.
    declares_unused: bool,
    network_version: u32,
    build_version: u32,
    build_fails: bool,
    /// The tag of the base image that [`IMAGE`] names.
    pub(super) base: u32,
}

impl Project {
    fn new(random: &mut Random) -> Self {
        let names = &["a", "b", "c"][..random.pick(&[2, 2, 3])];
        let services = names.iter().map(|name| Service::new(name, random)).collect();
        let declares_unused = random.below(2) == 0;
        Self { services, declares_unused, network_version: 1, build_version: 1, build_fails: false, base: 1 }
    }

    fn edit(&mut self, random: &mut Random) {
        let count = self.services.len();
        let index = random.below(count);
        let service = &mut self.services[index];
        match random.below(16) {
            0 => service.name.push('r'),
            1 if count > 1 => drop(self.services.remove(index)),
            2 => service.fails = !service.fails,
            3 => service.profiles = if service.profiles.is_empty() { &["x"] } else { &[] },
            4 | 5 => service.volumes = random.pick(VOLUMES),
            6 => service.networks = random.pick(NETWORKS),
            7 => service.replicas = 3 - service.replicas,
            8 => service.dependency = service.dependency.xor(Some(Dependency::Ready)),
            9 => service.image = random.pick(&[Image::Named, Image::Built, Image::BuiltAndNamed]),
            10 => self.network_version += 1,
            11 | 12 => (self.build_version, self.build_fails) = (self.build_version + 1, random.below(4) == 0),
            13 => self.base = 3 - self.base,
            _ => service.version += 1,
        }
    }

    fn command(&self, commands: &[&str], random: &mut Random) -> String {
        let job = self.services.iter().rfind(|service| service.program == Program::Job);
        let command = match (random.pick(commands), job) {
            (command, Some(job)) => command.replace("JOB", &job.name),
            (command, None) if command.contains("JOB") => random.pick(CREATING).to_owned(),
            (command, None) => command.to_owned(),
        };
        let has_profiles = self.services.iter().any(|service| !service.profiles.is_empty());
        let profile = if has_profiles { random.pick(&["", "", "--profile x ", "--profile * "]) } else { "" };
        profile.to_owned() + &command.replace("SERVICE", &self.services[random.below(self.services.len())].name)
    }

    pub(super) fn has_dependency(&self, name: &str) -> bool {
        self.services.iter().skip(1).any(|service| service.name == name && service.dependency.is_some())
    }

    pub(super) fn has_profile(&self, name: &str) -> bool {
        self.services.iter().any(|service| service.name == name && !service.profiles.is_empty())
    }

    /// Returns the compose file, with one line for each service.
    pub(super) fn file(&self) -> String {
        let mut services = String::new();
        for (index, service) in self.services.iter().enumerate() {
            services += &format!("  {}: {}\n", service.name, service.section(self.services[..index].last()));
        }
        let declared = |names: &[&str], settings: Value| -> Value {
            let names = names.iter().filter(|name| self.declares_unused || services.contains(&format!("\"{name}")));
            names.map(|name| (*name, settings.clone())).collect()
        };
        let volumes = declared(&["data", "more"], json!({}));
        let networks = declared(&["back"], json!({"labels": [format!("version={}", self.network_version)]}));
        format!("services:\n{services}volumes: {volumes}\nnetworks: {networks}\n")
    }

    pub(super) fn dockerfile(&self) -> String {
        let failure = if self.build_fails { "COPY missing /\n" } else { "" };
        format!("FROM {BASE}:1\nLABEL version=build{}\n{failure}", self.build_version)
    }
}

impl Service {
    fn new(name: &str, random: &mut Random) -> Self {
        use Dependency::{Optional, Ready, Restarting, Started};
        let program = random.pick(&[Program::Server, Program::Server, Program::Checked, Program::Job, Program::Job]);
        Self {
            name: name.to_owned(),
            program,
            fails: random.below(if program == Program::Server { 16 } else { 3 }) == 0,
            image: match random.below(10) {
                0 => Image::Built,
                1 => random.pick(&[Image::Built, Image::BuiltAndNamed]),
                _ => Image::Named,
            },
            profiles: random.pick(if name == "a" { &PROFILES[..6] } else { PROFILES }),
            volumes: random.pick(VOLUMES),
            networks: random.pick(NETWORKS),
            replicas: if random.below(10) == 0 { 2 } else { 1 },
            version: 1,
            dependency: random.pick(&[
                None,
                None,
                Some(Started),
                Some(Ready),
                Some(Ready),
                Some(Optional),
                Some(Restarting),
            ]),
        }
    }

    fn section(&self, preceding: Option<&Self>) -> Value {
        let Self { name, program, fails, image, profiles, volumes, networks, replicas, version, dependency } = self;
        let command = match (program, fails) {
            (Program::Job, false) => "/busybox true",
            (Program::Job, true) => "/busybox sh -c 'exit 7'",
            (Program::Server, true) => "/missing",
            (Program::Server | Program::Checked, _) => "/busybox sleep 9999",
        };
        let mut section = json!({
            "command": command, "stop_signal": "KILL", "environment": [format!("V={version}")],
            "profiles": profiles, "volumes": volumes, "networks": networks, "scale": replicas,
        });
        match image {
            Image::Named => section["image"] = json!(IMAGE),
            Image::Built => section["build"] = json!("."),
            Image::BuiltAndNamed => {
                section["build"] = json!(".");
                section["image"] = json!(format!("localhost/{name}"));
                section["pull_policy"] = json!("never");
            }
        }
        if *program == Program::Checked {
            section["healthcheck"] = match fails {
                true => json!({"test": ["CMD", "/busybox", "false"], "interval": "2s", "retries": 1}),
                false => json!({"test": ["CMD", "/busybox", "true"], "start_period": "1m", "start_interval": "0.1s"}),
            };
        }
        if let (Some(dependency), Some(other)) = (dependency, preceding) {
            let condition = match (dependency, other.program) {
                (Dependency::Started, _) | (_, Program::Server) => "service_started",
                (_, Program::Checked) => "service_healthy",
                (_, Program::Job) => "service_completed_successfully",
            };
            // Requiring a service of another profile would make most commands refuse the file.
            let is_enabled = other.profiles.is_empty() || other.profiles == *profiles;
            section["depends_on"][&other.name] = json!({
                "condition": condition,
                "required": is_enabled && !matches!(dependency, Dependency::Optional),
                "restart": matches!(dependency, Dependency::Restarting),
            });
        }
        section.sort_all_objects();
        section
    }
}
