//! Tests that a stack is released as a unit: in order, without its node, and back again.

mod partitions;
mod rotations;

use crate::mesh::rig::{IMAGE, Mesh, Node, PATIENCE, ask};
use integration::image::Builder;
use integration::{Cmd, Outcome, Scratch, eventually, soon};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const SLOW: Duration = Duration::from_secs(180);

fn deploy(node: &Node, file: &str, flags: &[&str]) -> Cmd {
    node.shoal(["stack", "deploy", "-c", "-", "shop"]).args(flags).input(file).deadline(SLOW)
}

fn history(node: &Node) -> String {
    let lines = node.shoal(["stack", "history", "--format", "{{.Release}}:{{.State}}", "shop"]).ok();
    lines.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_says(outcome: &Outcome, text: &str) {
    assert!(outcome.stderr.contains(text), "no {text:?} in: {}", outcome.stderr);
}

#[test]
fn a_release_keeps_its_order_outlives_its_node_and_is_rolled_back() {
    let mesh = Mesh::new();
    let [first, _, doomed] = &mesh.nodes[..] else { panic!("three nodes") };
    let state = Scratch::new("release");
    let file = |schema: &str, version: &str, more: &str| {
        format!(
            r#"
services:
  migrate:
    image: {IMAGE}
    command: [sh, -c, "echo {schema} >> /state/runs; while [ -e /state/hold ]; do sleep 0.1; done; [ {schema} != bad ]"]
    volumes: ["{}:/state"]
    deploy: {{placement: {{constraints: ["node.name == n1"]}}}}
  web:
    image: {IMAGE}
    command: [sh, -c, "[ {version} != bad ] && exec probe serve 8000"]
    environment: {{VERSION: {version}}}
    ports: ["8086:8000"]
    stop_grace_period: 0s
    healthcheck: {{test: [CMD, probe, "true"], interval: 200ms}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
    deploy:
      placement: {{constraints: ["node.name == n1"]}}
      update_config: {{order: start-first, monitor: 500ms}}
      rollback_config: {{order: start-first, monitor: 100ms}}
{more}"#,
            state.path().display()
        )
    };
    let runs = || std::fs::read_to_string(state.join("runs")).unwrap_or_default().replace('\n', " ");
    let assert_serves = |version: &str| assert!(mesh.answers(first, 8086).contains(&format!(" {version} ")));
    let services = || first.shoal(["stack", "services", "shop"]).ok();

    let old = format!("  old: {{image: '{IMAGE}', deploy: {{replicas: 0}}}}");
    let plan = first.shoal(["stack", "plan", "-c", "-", "shop"]).input(file("1", "one", &old)).run().expect_code(10);
    assert!(plan.stdout.ends_with("create    shop_web (after shop_migrate completed)\n"), "{}", plan.stdout);
    deploy(first, &file("1", "one", &old), &[]).ok();

    // The node that took the release dies while the migration runs.
    std::fs::write(state.join("hold"), "").expect("the scratch folder is writable");
    deploy(doomed, &file("2", "two", ""), &["--detach", "--prune"]).ok();
    eventually("the migration runs", PATIENCE, || (runs() == "1 2 ").then_some(()));
    eventually("web says why it waits", PATIENCE, || {
        let explanation = first.shoal(["service", "explain", "shop_web"]).run().stdout;
        explanation.contains("release 2 waits for shop_migrate").then_some(())
    });
    doomed.kill();
    assert_serves("one");
    assert!(services().contains("shop_old"), "nothing is pruned before the success");
    std::fs::remove_file(state.join("hold")).expect("the scratch folder is writable");
    eventually("another node ends the release", SLOW, || (history(first) == "1:succeeded 2:succeeded").then_some(()));
    assert_serves("two");
    assert!(!services().contains("shop_old"));

    let failed = deploy(first, &file("bad", "three", ""), &[]).run().expect_code(1);
    assert_says(&failed, "shop_migrate: failed on n1");
    assert_says(&failed, "shoal service explain shop_migrate");
    assert_serves("two");
    assert!(first.shoal(["service", "explain", "shop_web"]).run().stdout.contains("release 3 failed"));
    let reverted = deploy(first, &file("4", "bad", ""), &["--on-failure", "rollback"]).run().expect_code(1);
    assert_says(&reverted, "rolled back to release 2");
    assert_serves("two");

    let refused = first.shoal(["stack", "rollback", "shop"]).run().expect_failure();
    assert_says(&refused, "already rolled back to release 2");
    first.shoal(["stack", "rollback", "--to", "1", "shop"]).deadline(SLOW).ok();
    assert_serves("one");
    assert_eq!(runs(), "1 2 bad 4 ", "no migration ran twice");
    assert_eq!(history(first), "1:succeeded 2:succeeded 3:failed 4:failed 5:succeeded 6:succeeded");
    first.shoal(["stack", "rm", "shop"]).ok();
    assert_says(&first.shoal(["stack", "history", "shop"]).run().expect_failure(), "has no releases");
}

#[test]
fn a_deploy_follows_its_release_after_a_freeze_of_its_node() {
    let mesh = Mesh::new();
    let [first, _, frozen] = &mesh.nodes[..] else { panic!("three nodes") };
    let folder = Scratch::new("frozen");
    let file = folder.join("compose.yaml");
    // Returns the number of printed steps, the exit status and the error output.
    let deploy = |revision: u8, last: &str, expected: &str| {
        let service =
            |index| format!("  s{index}: {{image: '{IMAGE}', labels: [v={revision}], deploy: {{replicas: 0}}}}\n");
        let services: String = (0..40).map(service).collect();
        std::fs::write(&file, format!("services:\n{services}{last}")).expect("the scratch folder is writable");
        let agent = Pid::from_raw(frozen.agent());
        let errors = std::fs::File::create(folder.join("errors")).expect("the scratch folder is writable");
        let mut command = frozen.shoal(["stack", "deploy", "shop", "-c"]).arg(&file).command();
        let mut deploy = command.stdout(Stdio::piped()).stderr(errors).spawn().expect("the command starts");
        let lines = BufReader::new(deploy.stdout.take().expect("a pipe")).lines();
        let mut steps = lines.map_while(Result::ok).filter(|line| line.contains("shop_s"));
        let has_begun = steps.next().is_some();

        kill(agent, Signal::SIGSTOP).expect("the node runs");
        let ended = soon(SLOW, || (history(first) == expected).then_some(()));
        kill(agent, Signal::SIGCONT).expect("the node runs");
        let count = 1 + steps.count();
        let status = deploy.wait().expect("the command ends");
        assert!(has_begun && ended.is_some(), "another node ends the release: {}", history(first));
        assert_eq!(history(frozen), expected);
        (count, status.code(), std::fs::read_to_string(folder.join("errors")).expect("it was written"))
    };
    let (steps, code, errors) = deploy(1, "", "1:succeeded");
    assert_eq!((steps, code), (40, Some(0)), "each step is printed once: {errors}");
    let job = format!("  z: {{image: '{IMAGE}', command: ['false'], restart: 'no'}}\n");
    let (_, code, errors) = deploy(2, &job, "1:succeeded 2:failed");
    assert!(code == Some(1) && errors.contains("exit code 1"), "{errors}");
}

const DJANGO_IMAGE: &str = "localhost/django:1";

/// A Django project with one view, which writes and reads the database. Version `N` has `N - 1`
/// further columns and the migrations that add them.
const SETTINGS: &str = r#"
SECRET_KEY = "test"
ALLOWED_HOSTS = ["*"]
INSTALLED_APPS = ["shop"]
ROOT_URLCONF = "shop.urls"
USE_TZ = False
USE_I18N = False
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
ENGINE = "django.db.backends.postgresql"
DATABASES = {"default": {"ENGINE": ENGINE, "HOST": "db", "NAME": "postgres", "USER": "postgres"}}
"#;
const URLS: &str = r#"
import os
from django.http import HttpResponse
from django.urls import path
from shop.models import Visit

def index(request):
    Visit.objects.create().refresh_from_db()
    return HttpResponse(os.path.basename(os.getcwd()), status=STATUS)

urlpatterns = [path("", index)]
"#;

/// Writes version `number` of the project. Its last migration runs `sql`, and its view answers with
/// `status`.
fn write_project(root: &Scratch, number: usize, sql: &str, status: u16) {
    let folder = root.join(&format!("srv/v{number}/shop"));
    std::fs::create_dir_all(folder.join("migrations")).expect("the scratch folder is writable");
    let write = |name: &str, text: &str| std::fs::write(folder.join(name), text).expect("the folder is writable");
    write("__init__.py", "");
    write("migrations/__init__.py", "");
    write("settings.py", SETTINGS);
    write("wsgi.py", "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()\n");
    write("urls.py", &URLS.replace("STATUS", &status.to_string()));
    let field = "models.IntegerField(db_default=0)";
    let columns: String = (2..=number).map(|column| format!("    c{column} = {field}\n")).collect();
    write("models.py", &format!("from django.db import models\nclass Visit(models.Model):\n    pass\n{columns}"));
    for step in 1..=number {
        let (before, operation) = match step {
            1 => (String::new(), "CreateModel('Visit', [('id', models.AutoField(primary_key=True))])".to_owned()),
            _ => (format!("('shop', 'm{}')", step - 1), format!("AddField('visit', 'c{step}', {field})")),
        };
        let sql = if step == number { sql } else { "select 1" };
        let text = format!(
            "from django.db import migrations, models\nclass Migration(migrations.Migration):\n    \
             dependencies = [{before}]\n    operations = [migrations.{operation}, migrations.RunSQL('{sql}')]\n"
        );
        write(&format!("migrations/m{step}.py"), &text);
    }
}

/// Returns the stack with version `number`. Python and PostgreSQL are those of the host.
fn django_stack(number: usize, packages: &str) -> String {
    format!(
        r#"
x-mesh: {{on_failure: rollback}}
x-base: &base
  image: {DJANGO_IMAGE}
  volumes: ["/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "{packages}:/packages:ro"]
x-app: &app
  <<: *base
  working_dir: /srv/v{number}
  environment: {{PYTHONPATH: "/packages:.", DJANGO_SETTINGS_MODULE: shop.settings}}
  depends_on: {{migrate: {{condition: service_completed_successfully}}}}
services:
  db:
    <<: *base
    user: "999"
    tmpfs: ["/data:mode=1777"]
    command:
      - sh
      - -c
      - cd /usr/lib/postgresql/*/bin && ./initdb -A trust -U postgres /data/db
        && echo 'host all all all trust' >> /data/db/pg_hba.conf && exec ./postgres -D /data/db -h '*' -k /data
    stop_signal: SIGINT
    healthcheck: {{test: "/usr/lib/postgresql/*/bin/pg_isready -h 127.0.0.1", interval: 2s, start_period: 2m}}
  migrate:
    <<: *app
    command: /usr/bin/python3 -m django migrate
    depends_on: {{db: {{condition: service_healthy}}}}
  web:
    <<: *app
    command: /usr/bin/python3 -m gunicorn -b :8000 shop.wsgi
    ports: ["8086:8000"]
    healthcheck: {{test: "/bin/wget -qO- http://127.0.0.1:8000/", interval: 1s, start_period: 20s}}
    deploy:
      replicas: 3
      update_config: {{order: start-first, monitor: 2s}}
      rollback_config: {{order: start-first, monitor: 2s}}
  worker:
    <<: *app
    command: /usr/bin/python3 -m django shell -c "import time; Visit.objects.first(); time.sleep(9999)"
    stop_grace_period: 0s
"#
    )
}

/// Sets its flag when it is dropped, so that a failed assertion also ends the client.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
#[ignore = "needs Django from PyPI; run it with `cargo xtask soak django`"]
fn django_is_released_with_a_migration_and_bad_releases_fail_no_request() {
    let packages = std::env::var("SHOAL_DJANGO").expect("xtask names the folder with the packages");
    let rounds: usize = std::env::var("SHOAL_DJANGO_ROUNDS").map_or(1, |count| count.parse().expect("a number"));
    let root = Scratch::new("django");
    write_project(&root, 1, "select 1", 200);
    write_project(&root, 2, "select 1", 200);
    write_project(&root, 3, "select * from missing", 200);
    write_project(&root, 4, "select 1", 500);
    std::fs::create_dir(root.join("etc")).expect("the scratch folder is writable");
    let users = "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/data:/bin/sh\n";
    std::fs::write(root.join("etc/passwd"), users).expect("the scratch folder is writable");
    let images = Scratch::new("django-image");
    let archive = Builder::busybox(DJANGO_IMAGE).layer_of(root.path()).archive_in(images.path());

    let mesh = Mesh::new();
    let node = &mesh.nodes[0];
    node.shoal(["load", "-i"]).arg(&archive).ok();
    let release = |number| deploy(node, &django_stack(number, &packages), &[]).run();
    print!("{}", release(1).expect_success().stderr);
    mesh.nodes.iter().for_each(|node| assert_eq!(mesh.answers(node, 8086), "v1"));

    let is_over = AtomicBool::new(false);
    let netns = mesh.client.netns_path();
    let addresses: Vec<_> = mesh.nodes.iter().map(|node| node.address).collect();
    let client = || {
        let mut answers: BTreeMap<String, usize> = BTreeMap::new();
        for address in addresses.iter().cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
            *answers.entry(ask(&netns, *address, 8086).unwrap_or_else(|| "failed".to_owned())).or_default() += 1;
        }
        answers
    };
    let answers = std::thread::scope(|scope| {
        let client = scope.spawn(client);
        let stop = Stop(&is_over);
        for _ in 0..rounds {
            print!("{}", release(2).expect_success().stderr);
            for (number, cause) in [(3, "failed: shop_migrate"), (4, "failed: shop_web")] {
                let outcome = release(number).expect_code(1);
                print!("{}", outcome.stderr);
                assert_says(&outcome, cause);
                assert_says(&outcome, "rolled back to release");
                assert_eq!(mesh.answers(node, 8086), "v2");
            }
            // A further round needs a database in which the third migration has not run.
            let undo = "/usr/lib/postgresql/*/bin/psql -h /data -U postgres -c \"alter table shop_visit drop c3, drop c4; \
                        delete from django_migrations where name > 'm2'\"";
            node.shoal(["service", "exec", "shop_db", "sh", "-c", undo]).ok();
        }
        drop(stop);
        client.join().expect("the client does not panic")
    });
    print!("{}", node.shoal(["stack", "history", "shop"]).ok());
    println!("answers: {answers:?}");
    assert_eq!(Vec::from_iter(answers.keys()), ["v1", "v2"]);
}
