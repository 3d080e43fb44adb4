//! Parses a compose file into service specs, or into one error with file, line and column.
//!
//! Unknown keys are rejected, never ignored. The module does no I/O: the caller passes in the
//! file's directory, the environment and a function that reads other files.

mod document;
mod env_file;
mod network;
mod service;
mod variable;

use crate::service::{ServiceSpec, check_name};
use document::{Key, Node, Place, Value};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use thiserror::Error;

pub use crate::service::STACK_LABEL;

/// An error in a compose file, with its position.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{file}:{line}:{column}: {reason}")]
pub struct ComposeError {
    /// The file name, as the caller gave it.
    pub file: String,
    /// The 1-based line number.
    pub line: usize,
    /// The 1-based column number.
    pub column: usize,
    /// A description of the problem.
    pub reason: String,
}

impl ComposeError {
    fn new(file: &str, place: Place, reason: &str) -> Self {
        Self { file: file.to_owned(), line: place.line, column: place.column, reason: reason.to_owned() }
    }
}

/// A parsed compose file.
#[derive(Debug, Clone, PartialEq)]
pub struct Compose {
    /// The stack's name.
    pub stack: String,
    /// The services, named `STACK_SERVICE` and sorted by name.
    pub services: Vec<ServiceSpec>,
    /// Warnings, each with its position: unset variables, and keys that behave differently in
    /// shoal.
    pub warnings: Vec<String>,
}

/// Unsupported keys of the Compose specification, each with a hint for the error message.
const KEYS_ELSEWHERE: [(&str, &str); 13] = [
    ("host_ip", service::EVERY_ADDRESS),
    ("mem_limit", "use deploy.resources.limits.memory"),
    ("mem_reservation", "use deploy.resources.reservations.memory"),
    ("cpus", "use deploy.resources.limits.cpus"),
    ("scale", "use deploy.replicas"),
    ("build", "build and push the image first"),
    ("container_name", "instances are called STACK_SERVICE.SLOT"),
    ("expose", "every port is open to services of the mesh"),
    ("aliases", "services are found as SERVICE, tasks.SERVICE and SERVICE.STACK.mesh"),
    ("internal", "the mesh has one network, which always allows outbound traffic"),
    ("links", "services of the mesh find each other by name"),
    ("secrets", "use a bind mount"),
    ("configs", "use a bind mount"),
];

/// Parses a compose file. `stack` overrides the file's `name`, and relative paths are resolved
/// against `folder`.
pub fn parse(
    file: &str,
    text: &str,
    stack: Option<&str>,
    folder: &Path,
    environment: &dyn Fn(&str) -> Option<String>,
    files: &dyn Fn(&Path) -> io::Result<String>,
) -> Result<Compose, ComposeError> {
    let root = document::read(file, text)?;
    let mut reader = Reader {
        file,
        folder,
        environment,
        files,
        stack: String::new(),
        volumes: BTreeMap::new(),
        networks: network::Networks::default(),
        warnings: RefCell::default(),
    };
    let mut parts = BTreeMap::new();
    for (key, node) in reader.map(&root)? {
        match key.text.as_str() {
            "name" | "services" | "volumes" => {
                parts.insert(key.text.as_str(), node);
            }
            "networks" => reader.read_networks(key, node)?,
            // The Compose specification declares `version` obsolete.
            "version" => {}
            // Unknown `x-` extension keys are ignored. shoal's own extension, `x-mesh`, is only
            // valid inside a service, so reject it at the top level.
            "x-mesh" => return Err(reader.unknown(key, "", &["services"])),
            extension if extension.starts_with("x-") => {}
            _ => return Err(reader.unknown(key, "", &["name", "services", "volumes", "networks"])),
        }
    }
    let named = parts.get("name").map(|node| reader.text(node)).transpose()?;
    let stack = stack.map(str::to_owned).or(named).ok_or_else(|| {
        ComposeError::new(file, root.place, "the stack has no name: give it as an argument or as `name:` in the file")
    })?;
    check_name(&stack).map_err(|reason| ComposeError::new(file, root.place, &format!("the stack's name: {reason}")))?;
    reader.stack = stack;
    if let Some(node) = parts.get("volumes") {
        reader.read_volumes(node)?;
    }
    let services = parts.get("services").ok_or_else(|| ComposeError::new(file, root.place, "there are no services"))?;
    let mut specs = Vec::new();
    let entries = reader.map(services)?;
    for (key, node) in entries {
        specs.push(reader.service(key, node)?);
    }
    reader.warn_of_networks(&entries.iter().map(|(key, _)| key.text.as_str()).collect::<Vec<_>>());
    specs.sort_by(|a, b| a.name.cmp(&b.name));
    let warnings = reader.warnings.into_inner().into_iter().collect();
    Ok(Compose { stack: reader.stack, services: specs, warnings })
}

/// State shared by all parsing functions.
struct Reader<'a> {
    file: &'a str,
    folder: &'a Path,
    environment: &'a dyn Fn(&str) -> Option<String>,
    files: &'a dyn Fn(&Path) -> io::Result<String>,
    stack: String,
    /// Maps the key of each volume declared in the file to the volume's real name, by default
    /// `STACK_KEY`.
    volumes: BTreeMap<String, String>,
    networks: network::Networks,
    warnings: RefCell<BTreeSet<String>>,
}

impl Reader<'_> {
    fn fail(&self, place: Place, reason: impl AsRef<str>) -> ComposeError {
        ComposeError::new(self.file, place, reason.as_ref())
    }

    fn warn(&self, place: Place, what: &str) {
        self.warnings.borrow_mut().insert(self.fail(place, what).to_string());
    }

    fn unknown(&self, key: &Key, path: &str, known: &[&str]) -> ComposeError {
        let elsewhere = KEYS_ELSEWHERE.iter().find(|(word, _)| *word == key.text).map(|(_, instead)| *instead);
        let near = known.iter().find(|word| near(word, &key.text));
        let hint = match (elsewhere, near) {
            (Some(instead), _) => format!(": {instead}"),
            (None, Some(word)) => format!("; did you mean {word}?"),
            (None, None) => String::new(),
        };
        let shown = if path.is_empty() { key.text.clone() } else { format!("{path}.{}", key.text) };
        self.fail(key.place, format!("{shown} is not supported{hint}"))
    }

    fn map<'n>(&self, node: &'n Node) -> Result<&'n [(Key, Node)], ComposeError> {
        match &node.value {
            Value::Map(entries) => Ok(entries),
            Value::Null => Ok(&[]),
            _ => Err(self.fail(node.place, "a mapping is expected here")),
        }
    }

    fn list<'n>(&self, node: &'n Node) -> Result<&'n [Node], ComposeError> {
        match &node.value {
            Value::List(nodes) => Ok(nodes),
            Value::Null => Ok(&[]),
            _ => Err(self.fail(node.place, "a list is expected here")),
        }
    }

    fn text(&self, node: &Node) -> Result<String, ComposeError> {
        match &node.value {
            Value::Text(text) => {
                let unset = |name: &str| {
                    self.warn(node.place, &format!("variable {name} is not set: using an empty string"));
                };
                variable::expand(text, self.environment, &unset).map_err(|reason| self.fail(node.place, reason))
            }
            _ => Err(self.fail(node.place, "a single value is expected here")),
        }
    }

    fn texts(&self, node: &Node) -> Result<Vec<String>, ComposeError> {
        self.list(node)?.iter().map(|node| self.text(node)).collect()
    }

    fn parsed<T, E: std::fmt::Display>(
        &self,
        node: &Node,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<T, ComposeError> {
        let text = self.text(node)?;
        parse(&text).map_err(|error| self.fail(node.place, error.to_string()))
    }

    fn number<T: std::str::FromStr>(&self, node: &Node) -> Result<T, ComposeError> {
        let text = self.text(node)?;
        text.parse().map_err(|_| self.fail(node.place, format!("{text:?} is not a number, or is out of range")))
    }

    fn boolean(&self, node: &Node) -> Result<bool, ComposeError> {
        match self.text(node)?.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" => Ok(true),
            "false" | "no" | "off" => Ok(false),
            other => Err(self.fail(node.place, format!("{other:?} is neither true nor false"))),
        }
    }

    /// Parses a `KEY: VALUE` mapping or a list of `KEY=VALUE`. A key without a value yields `None`.
    fn pairs(&self, node: &Node) -> Result<Vec<(String, Option<String>)>, ComposeError> {
        if let Value::List(nodes) = &node.value {
            let pair = |node| {
                let text = self.text(node)?;
                Ok(match text.split_once('=') {
                    Some((key, value)) => (key.to_owned(), Some(value.to_owned())),
                    None => (text, None),
                })
            };
            return nodes.iter().map(pair).collect();
        }
        let entries = self.map(node)?.iter();
        entries
            .map(|(key, node)| match node.value {
                Value::Null => Ok((key.text.clone(), None)),
                _ => Ok((key.text.clone(), Some(self.text(node)?))),
            })
            .collect()
    }

    fn read_volumes(&mut self, node: &Node) -> Result<(), ComposeError> {
        for (key, node) in self.map(node)? {
            let (mut own, mut external) = (None, false);
            for (option, node) in self.map(node)? {
                match option.text.as_str() {
                    "name" => own = Some(self.text(node)?),
                    "driver" => match self.text(node)?.as_str() {
                        "local" => {}
                        other => return Err(self.fail(node.place, format!("driver {other}: only local is supported"))),
                    },
                    "external" => external = self.boolean(node)?,
                    _ => {
                        let path = format!("volumes.{}", key.text);
                        return Err(self.unknown(option, &path, &["name", "driver", "external"]));
                    }
                }
            }
            let made = || if external { key.text.clone() } else { format!("{}_{}", self.stack, key.text) };
            self.volumes.insert(key.text.clone(), own.unwrap_or_else(made));
        }
        Ok(())
    }
}

/// Returns true if two words differ by at most one letter (changed, added or missing) or by two
/// adjacent letters being swapped.
fn near(a: &str, b: &str) -> bool {
    let (a, b): (Vec<char>, Vec<char>) = (a.chars().collect(), b.chars().collect());
    if a.len().abs_diff(b.len()) > 1 {
        return false;
    }
    let same = a.iter().zip(&b).take_while(|(x, y)| x == y).count();
    let tail = a.iter().rev().zip(b.iter().rev()).take_while(|(x, y)| x == y).count();
    let longest = a.len().max(b.len());
    if same + tail + 1 >= longest {
        return true;
    }
    a.len() == b.len() && same + tail + 2 == longest && a[same] == b[same + 1] && a[same + 1] == b[same]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::RestartCondition::{self, OnFailure};
    use crate::service::{EndpointMode, Mode, UpdateOrder};
    use container::MountKind;

    fn read(text: &str) -> Result<Compose, ComposeError> {
        let environment = |name: &str| (name == "TAG").then(|| "1.4".to_owned());
        let files = |path: &Path| match path.to_str() {
            Some("/srv/shop/web.env") => Ok("A=file\nB=file\n".to_owned()),
            _ => Err(io::ErrorKind::NotFound.into()),
        };
        parse("compose.yaml", text, None, Path::new("/srv/shop"), &environment, &files)
    }

    #[test]
    fn swarm_files_are_accepted_unchanged() {
        let text = r#"
name: shop
services:
  web:
    image: web
    env_file: [./web.env, {path: none.env, required: false}]
    environment: {B: own}
    restart: on-failure:3
    depends_on: [db]
    ulimits: {nproc: 99, nofile: {soft: 10, hard: 20}}
    sysctls: [net.core.somaxconn=1024]
    extra_hosts: ["old=10.0.0.1", "new:10.0.0.2"]
    tty: true
    logging: {driver: json-file, options: {max-size: 10m, max-file: 3}}
    networks: [front, back]
  db: {image: db, restart: always, networks: {back: null}, deploy: {restart_policy: {condition: none}}}
  probe: {image: probe, networks: [node]}
networks:
  front: {driver: overlay, attachable: true}
  back:
  node: {external: true, name: host}
"#;
        let compose = read(text).unwrap();
        let [db, probe, web] = compose.services.as_slice() else { panic!("three services") };
        assert_eq!(web.template.container.env, ["A=file", "B=own"]);
        assert_eq!((web.template.restart.condition, web.template.restart.max_attempts), (OnFailure, 3));
        assert_eq!(db.template.restart.condition, RestartCondition::None, "deploy.restart_policy overrides restart");
        assert_eq!(
            (&probe.template.container.networks[..], web.template.container.networks.len()),
            (&["host".to_owned()][..], 0)
        );
        assert_eq!(web.template.container.ulimits, ["nproc=99", "nofile=10:20"]);
        assert_eq!(web.template.container.hosts, ["old:10.0.0.1", "new:10.0.0.2"]);
        let logging = &web.template.container.logging;
        assert_eq!((logging.driver.as_str(), logging.options["max-file"].as_str()), ("json-file", "3"));
        assert!(web.template.container.tty && web.template.container.sysctls["net.core.somaxconn"] == "1024");
        let [attachable, order] = &compose.warnings[..] else { panic!("two warnings: {:?}", compose.warnings) };
        assert!(attachable.contains(":19:28: attachable has no effect"), "{attachable}");
        assert!(order.contains(":9:5: ") && order.contains("does not delay the start"), "{order}");

        let apart = read(&text.replace("[front, back]", "[front]")).unwrap().warnings;
        assert!(apart.iter().any(|text| text.contains(":18:1: web and db share no network")), "{apart:?}");
        let error = read(&text.replace("./web.env", "./gone.env")).unwrap_err().to_string();
        assert!(error.contains(":6:16: failed to read /srv/shop/gone.env"), "{error}");
        assert!(read(&text.replace("[front, back]", "[frnt]")).unwrap_err().reason.contains("frnt is not declared"));
        assert!(read(&text.replace("back: null", "back: {aliases: [x]}")).unwrap_err().reason.contains("are found as"));
        assert!(read(&text.replace("attachable", "internal")).unwrap_err().reason.contains("one network"));
    }

    const SHOP: &str = r#"
name: shop
services:
  web:
    image: shop/web:${TAG}
    command: ["serve", "--port", "80"]
    environment: {DB: "db.shop.mesh:5432", DEBUG: "0"}
    ports:
      - "8080:80"
      - {target: 9000, published: "9000", mode: host, protocol: udp}
    volumes: ["data:/data", "./conf:/etc/web:ro", {type: tmpfs, target: /tmp, tmpfs: {size: 64m}}]
    healthcheck: {test: ["CMD","/hc"], interval: 10s, timeout: 3s, retries: 3, start_period: 20s}
    stop_grace_period: 20s
    deploy:
      replicas: 5
      resources: {reservations: {cpus: "0.25", memory: 128M}, limits: {cpus: "1", memory: 512M, pids: 200}}
      placement:
        constraints: ["node.labels.disk == ssd"]
        preferences: [{spread: node.site}]
        max_replicas_per_node: 2
      restart_policy: {condition: on-failure, delay: 2s, max_attempts: 3, window: 10s}
      update_config: {parallelism: 2, order: start-first, monitor: 10s, failure_action: rollback}
  agent:
    image: shop/agent
    deploy: {mode: global}
volumes: {data: {}}
"#;

    #[test]
    fn a_file_becomes_specs() {
        let compose = read(SHOP).unwrap();
        assert_eq!(compose.stack, "shop");
        let [agent, web] = compose.services.as_slice() else { panic!("two services") };
        assert_eq!((agent.name.as_str(), agent.mode), ("shop_agent", Mode::Global));
        assert_eq!((web.name.as_str(), web.replicas()), ("shop_web", Some(5)));
        assert_eq!(web.template.container.image, "shop/web:1.4");
        assert_eq!(web.template.container.env, ["DB=db.shop.mesh:5432", "DEBUG=0"]);
        assert_eq!(web.ports.len(), 2);
        let mounts = &web.template.container.mounts;
        assert_eq!((mounts[0].kind, mounts[0].source.as_str()), (MountKind::Volume, "shop_data"));
        assert_eq!((mounts[1].source.as_str(), mounts[1].read_only), ("/srv/shop/conf", true));
        assert_eq!(mounts[2].tmpfs_bytes, Some(64 << 20));
        assert_eq!(web.template.container.resources.limits.pids, 200);
        assert_eq!((web.update.order, web.update.parallelism), (UpdateOrder::StartFirst, 2));
        assert_eq!(web.labels[STACK_LABEL], "shop");
        assert!(web.clone().accept_new().is_ok());
    }

    #[test]
    fn attachable_warns_only_if_true() {
        let text = "name: a\nservices: {web: {image: x}}\nnetworks: {front: {attachable: true}}\n";
        assert_eq!(read(text).unwrap().warnings.len(), 1);
        assert!(read(&text.replace("true", "false")).unwrap().warnings.is_empty());
    }

    #[test]
    fn an_overridden_update_order_warns() {
        let warnings = read(SHOP).unwrap().warnings;
        let [warning] = warnings.as_slice() else { panic!("one warning: {warnings:?}") };
        assert!(warning.contains(":4:3: service shop_web uses stop-first"), "{warning}");
        assert!(read(&SHOP.replace("start-first", "stop-first")).unwrap().warnings.is_empty());
    }

    #[test]
    fn extensions_are_ignored_and_unset_variables_warn() {
        let text = "name: a\nx-common: &c {DB: x}\nservices:\n  web: {image: x, x-note: y, environment: *c, command: [\"$NONE\"]}\n";
        let compose = read(text).unwrap();
        assert_eq!(compose.services[0].template.container.env, ["DB=x"]);
        let [warning] = compose.warnings.as_slice() else { panic!("one warning: {:?}", compose.warnings) };
        assert!(warning.contains(":4:") && warning.contains("variable NONE is not set"), "{warning}");
    }

    #[test]
    fn errors_report_line_and_column() {
        let place = |text: &str| {
            let error = read(text).unwrap_err();
            (error.line, error.column, error.reason)
        };
        let text = "name: a\nservices:\n  web:\n    image: x\n    deploy:\n      replica: 3\n";
        let reason = "services.web.deploy.replica is not supported; did you mean replicas?";
        assert_eq!(place(text), (6, 7, reason.to_owned()));
        let text = "name: a\nservices:\n  web: {image: x, devices: [a]}\n";
        assert_eq!(place(text), (3, 19, "services.web.devices is not supported".to_owned()));
        let text = "name: a\nsecrets: {a: {}}\nservices: {}\n";
        let (line, column, reason) = place(text);
        assert_eq!((line, column), (2, 1));
        assert!(reason.starts_with("secrets is not supported: use a bind mount"), "{reason}");
        let text = "name: a\nservices:\n  web:\n    image: x\n    image: y\n";
        assert_eq!(place(text), (5, 5, "duplicate key image".to_owned()));
        let text = "name: a\nservices:\n  web:\n    image: x\n    stop_grace_period: 10\n";
        assert_eq!((place(text).0, place(text).1), (5, 24));
        let text = "name: a\nservices:\n  web:\n    image: x\n    x-mesh: {lost_after: 2s, autoscale: {min: 1}}\n";
        assert_eq!(place(text), (5, 30, "services.web.x-mesh.autoscale is not supported".to_owned()));
        let text = "name: a\nservices:\n  web:\n    image: x\n    x-mesh: {umask: 0888}\n";
        assert_eq!(place(text).0, 5);
        let text = "name: a\nservices:\n  web:\n    image: x\n    x-mesh: {partition: single}\n";
        assert_eq!(place(text), (5, 25, "\"single\" is not supported; use available".to_owned()));
        assert_eq!(place("name: a\nx-mesh: {}\nservices: {}\n").0, 2);
        let text = "name: a\nservices:\n  web: {image: x, volumes: ['nope:/data']}\n";
        assert!(place(text).2.contains("nope"), "{}", place(text).2);
    }

    #[test]
    fn alias_bombs_and_malformed_files_are_rejected() {
        let mut bomb = String::from("name: a\nx0: &x0 [1,1,1,1,1,1,1,1,1,1]\n");
        for level in 1..10 {
            let before = format!("*x{}", level - 1);
            bomb.push_str(&format!("x{level}: &x{level} [{}]\n", [before.as_str(); 10].join(",")));
        }
        assert!(read(&bomb).unwrap_err().reason.contains("50,000"));
        let deep = "[".repeat(100);
        assert!(read(&format!("name: {deep}")).is_err());
        for text in ["", "a: b: c", "- x", "name: a", "name: a\n---\nname: b", "services: {web: {image: x}}"] {
            assert!(read(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn every_documented_form_of_a_key_is_read() {
        let one = |body: &str| {
            let text = format!("name: a\nservices:\n  web:\n    image: x\n{body}volumes: {{data: {{}}}}\n");
            read(&text).map(|compose| compose.services[0].clone()).map_err(|error| error.to_string())
        };
        // Ports: one, a range, mapped ranges, a protocol, a bare number, and the long form.
        let ports = |line: &str| {
            one(&format!("    ports: [{line}]\n"))
                .map(|spec| spec.ports.iter().map(|port| (port.published, port.target)).collect::<Vec<_>>())
        };
        assert_eq!(ports("3000, \"3001-3002\""), Ok(vec![(0, 3000), (0, 3001), (0, 3002)]));
        assert_eq!(ports("\"9090-9091:8080-8081/udp\""), Ok(vec![(9090, 8080), (9091, 8081)]));
        assert_eq!(ports("{name: http, target: 80, published: 8080, app_protocol: http}"), Ok(vec![(8080, 80)]));
        for of_one_address in ["\"127.0.0.1:80:80\"", "\"[::1]:80:80\"", "{target: 80, host_ip: 127.0.0.1}"] {
            let error = ports(of_one_address).unwrap_err();
            assert!(error.contains("every node listens") && error.contains(":5:"), "{error}");
        }
        // Environment: a mapping with numbers, booleans and inherited variables, or a list.
        let environment = |lines: &str| one(&format!("    environment:\n{lines}")).unwrap().template.container.env;
        assert_eq!(
            environment("      A: 1\n      B: true\n      TAG:\n      NONE:\n      C: \"\"\n"),
            ["A=1", "B=true", "TAG=1.4", "C="]
        );
        assert_eq!(environment("      - A=b=c\n      - TAG\n      - NONE\n"), ["A=b=c", "TAG=1.4"]);
        // Commands and health checks: a string or a list of arguments.
        assert_eq!(one("    command: sh -c 'sleep 1'\n").unwrap().template.container.args, ["sh", "-c", "sleep 1"]);
        let check = |line: &str| {
            one(&format!("    healthcheck: {{test: {line}, timeout: 1m30s, interval: 1.5s, retries: 2}}\n"))
                .map(|spec| spec.template.container.healthcheck.unwrap())
        };
        let shell = check("curl -f localhost || exit 1").unwrap();
        assert_eq!(shell.test, ["CMD-SHELL", "curl -f localhost || exit 1"]);
        assert_eq!((shell.timeout, shell.interval), (90_000_000_000, 1_500_000_000));
        assert_eq!(check("[NONE]").unwrap().test, ["NONE"]);
        assert!(check("[curl, -f]").unwrap_err().contains("CMD, CMD-SHELL or NONE"));
        // Volumes: anonymous, named, and bind mounts relative to the compose file.
        let sources =
            one("    volumes: [/a, \"data:/b:rw\", \"./c:/c:ro\", \"../d:/d\"]\n").unwrap().template.container.mounts;
        let sources: Vec<&str> = sources.iter().map(|mount| mount.source.as_str()).collect();
        assert_eq!(sources, ["", "a_data", "/srv/shop/c", "/srv/d"]);
        // Numbers and sizes without quotes.
        let deploy = "    deploy: {endpoint_mode: dnsrr, resources: {limits: {cpus: 0.5, memory: 1gb}, reservations: {memory: 20M}}}\n";
        assert_eq!(one(deploy).unwrap().endpoint_mode, EndpointMode::Dnsrr);
        assert_eq!(one("    deploy: {endpoint_mode: vip}\n").unwrap().endpoint_mode, EndpointMode::Vip);
        assert!(one("    deploy: {endpoint_mode: dns}\n").unwrap_err().contains("neither vip nor dnsrr"));
        let limits = one(deploy).unwrap().template.container.resources.limits;
        assert_eq!((limits.cpu_nanos, limits.memory_bytes), (500_000_000, 1 << 30));
        assert!(one("    init: True\n").unwrap().template.container.init);
    }

    #[test]
    fn anchors_and_merges_are_followed() {
        let text = "name: a\nservices:\n  one: &base {image: x, command: [a]}\n  two: {<<: *base, command: [b]}\n";
        let services = read(text).unwrap().services;
        assert_eq!(services[1].template.container.image, "x");
        assert_eq!(services[1].template.container.args, ["b"]);
    }
}
