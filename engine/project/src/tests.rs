//! Runs operations as dry runs on an empty state directory, and checks their events.

use crate::template::Template;
use crate::{Error, ErrorKind, Event, Frontend, Host, Member, Session, Source, build, config_hash, converge, order};
use builder::host::batch::Job;
use compose::graph::Direction;
use compose::labels;
use container::ContainerConfig;
use engine::container::record::Status;
use engine::{Engine, Roots};
use kernel::sync::locked;
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};

const CHAIN: &str = "services: {app: {image: a, depends_on: [db]}, db: {image: d}}";

/// A front end that has one compose file and records events.
#[derive(Debug, Default)]
pub(crate) struct Recorder {
    file: String,
    events: Mutex<Vec<String>>,
}

impl Frontend for Recorder {
    fn event(&self, event: Event<'_>) {
        locked(&self.events).push(match event {
            Event::Step { name, status, .. } => format!("{name} {status}"),
            Event::Failed(error) => error.to_string(),
            other => format!("{other:?}"),
        });
    }

    fn confirm(&self, _: &str) -> Result<bool, Error> {
        Ok(false)
    }

    fn is_remote(&self) -> bool {
        false
    }

    fn variables(&self) -> compose::Environment {
        BTreeMap::new()
    }

    fn load(&self, options: &compose::Options) -> Result<compose::Project, Error> {
        let read = |path: &Path| {
            path.ends_with("compose.yaml").then(|| self.file.clone()).ok_or_else(|| io::ErrorKind::NotFound.into())
        };
        let mut report = compose::Report::default();
        let project = compose::load(options, &read, &mut report);
        assert!(report.errors.is_empty(), "{report:?}");
        Ok(project.unwrap())
    }

    fn mountable(&self, path: &Path) -> io::Result<PathBuf> {
        Ok(path.to_owned())
    }

    fn seccomp_profile(&self, _: &ContainerConfig, _: &Path) -> Result<Option<String>, Error> {
        Ok(None)
    }

    fn build(&self, _: &[Job], _: bool) -> Result<(), Error> {
        panic!("a dry run builds nothing")
    }

    fn shoal(&self) -> io::Result<Command> {
        Ok(Command::new("false"))
    }
}

/// The project `shop`.
pub(crate) struct Fixture {
    pub(crate) session: Session,
    recorder: Arc<Recorder>,
    _root: tempfile::TempDir,
}

impl Fixture {
    pub(crate) fn new(file: &str) -> Self {
        let root = tempfile::tempdir().unwrap();
        let recorder = Arc::new(Recorder { file: file.to_owned(), ..Recorder::default() });
        let options = compose::Options { current_dir: "/shop".into(), ..compose::Options::default() };
        let source = Source::load(&options, recorder.clone()).unwrap();
        let host = Host {
            engine: Engine::open(&Roots::from_option(Some(root.path())).unwrap()).unwrap(),
            frontend: recorder.clone(),
            api_socket: PathBuf::new(),
            dry_run: true,
            parallel: None,
            all_resources: false,
        };
        Self { session: Session::of_files(source, host), recorder, _root: root }
    }

    /// Returns a replica that matches the file. It does not exist in the engine.
    pub(crate) fn replica(&self, service: &str, number: u32, status: Status) -> Member {
        let template = Template::of(&self.session, service, &BTreeMap::new(), &BTreeMap::new()).unwrap();
        let mut member = template.create(template.replica(number), None, None).unwrap();
        member.container.state.status = status;
        member.container.monitored = true;
        member
    }

    /// Returns the events since the previous call.
    pub(crate) fn events(&self) -> Vec<String> {
        std::mem::take(&mut locked(&self.recorder.events))
    }
}

#[test]
fn dependencies_start_first_and_running_containers_are_skipped() {
    let shop = Fixture::new(CHAIN);
    let members = [
        shop.replica("app", 1, Status::Created),
        shop.replica("db", 1, Status::Exited),
        shop.replica("db", 2, Status::Running),
    ];
    order::start(&shop.session, &shop.session.graph, &members).unwrap();
    assert_eq!(shop.events(), ["shop-db-1 Starting", "shop-db-1 Started", "shop-app-1 Starting", "shop-app-1 Started"]);
}

#[test]
fn a_missing_dependency_fails_only_if_it_is_required() {
    for required in [true, false] {
        let edge = format!("{{db: {{condition: service_healthy, required: {required}}}}}");
        let shop = Fixture::new(&CHAIN.replace("[db]", &edge));
        let result = order::start(&shop.session, &shop.session.graph, &[shop.replica("app", 1, Status::Created)]);
        assert_eq!(result.is_err(), required);
        assert_eq!(shop.events().contains(&"shop-app-1 Started".to_owned()), !required);
    }
}

#[test]
fn a_failed_service_skips_its_successors() {
    let shop = Fixture::new(CHAIN);
    for (direction, first) in [(Direction::DependenciesFirst, "db"), (Direction::DependantsFirst, "app")] {
        let result = shop.session.in_order(&shop.session.graph, direction, |service| Err(Error::new(service)));
        assert_eq!(result.unwrap_err().to_string(), first);
        assert!(shop.events().is_empty());
    }
}

#[test]
fn each_distinct_error_is_reported_once() {
    let shop = Fixture::new(CHAIN);
    let returned = shop.session.each(&["a", "b", "a"], |text| Err(Error::new(*text))).unwrap_err();
    let mut all = [shop.events(), vec![returned.to_string()]].concat();
    all.sort();
    assert_eq!(all, ["a", "b"]);
}

#[test]
fn missing_inputs_fail_before_the_first_step() {
    let error_of = |file| {
        let shop = Fixture::new(file);
        let error = converge::run(&shop.session, &shop.session.graph, &converge::Options::default()).unwrap_err();
        assert!(shop.events().is_empty());
        error
    };
    let secret = error_of("{services: {a: {image: a, secrets: [s]}}, secrets: {s: {file: missing}}}");
    assert!(matches!(*secret.kind, ErrorKind::Files { .. }));
    let volume = error_of("{services: {a: {image: a, volumes: ['data:/d']}}, volumes: {data: {external: true}}}");
    assert_eq!(volume.hints, ["create it with `shoal volume create data`"]);
}

#[test]
fn orphans_are_unknown_replicas_and_exited_one_off_containers() {
    let shop = Fixture::new("services: {app: {image: a}, debug: {image: d, profiles: [debug]}}");
    for (service, number, status, expected) in [
        ("gone", Some(1), Status::Running, true),
        ("debug", Some(1), Status::Exited, false),
        ("app", None, Status::Exited, true),
        ("app", None, Status::Running, false),
    ] {
        let member = Member { service: service.to_owned(), number, ..shop.replica("app", 1, status) };
        assert_eq!(shop.session.is_orphan(&member), expected, "{service} {status:?}");
    }
}

#[test]
fn the_hash_covers_inline_files_but_not_the_replica_count() {
    let file = "{services: {a: {image: a, scale: 1, configs: [c]}}, configs: {c: {content: old}}}";
    let hash = |file: &str| config_hash(Fixture::new(file).session.files().unwrap(), "a").unwrap();
    assert_eq!(hash(file), hash(&file.replace('1', "2")));
    assert_ne!(hash(file), hash(&file.replace("old", "new")));
}

#[test]
fn builds_include_their_contexts_and_a_shared_image_has_one_owner() {
    let shop = Fixture::new(
        "services:
  a: {image: same, build: {context: ., additional_contexts: {base: 'service:c'}}}
  b: {image: same, build: .}
  c: {build: .}",
    );
    let jobs = build::jobs(&shop.session, &["a", "b"], &build::Overrides::default()).unwrap();
    assert_eq!(jobs.iter().map(|job| &job.request.labels[labels::SERVICE]).collect::<Vec<_>>(), ["a", "a", "c"]);
}

#[test]
fn flags_in_messages_become_keys() {
    assert_eq!(crate::in_file_terms("--memory-swap: less than -m"), "memswap_limit: less than mem_limit");
    assert_eq!(crate::in_file_terms("--health-start-period is short"), "healthcheck.start_period is short");
}
