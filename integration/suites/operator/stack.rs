//! The compose file of the shop, and the image of its nginx.
//!
//! Each image has another source. PostgreSQL is only on the nodes, the application is in the mesh's
//! registry, and nginx is in an outside one.

use crate::mesh::rig::Mesh;
use crate::operator::plan::{Release, Service};
use crate::operator::{postgres, registries};
use integration::image::Builder;
use integration::{Cmd, Scratch, binaries};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::time::Duration;

pub(crate) const VOLUME: &str = "shop_data";
/// The node label that the services require.
pub(crate) const LABEL: &str = "tier=app";
/// The shortest lease that outlasts the death of the leader of the locks.
pub(crate) const LEASE: Duration = Duration::from_secs(10);
/// It covers the time until a hung disk counts as failed.
pub(crate) const MAX_LOSS: Duration = Duration::from_secs(120);
pub(crate) const BACKUP_EVERY: Duration = Duration::from_secs(120);

/// The start of the scripts of the database and the application, which acts out a bad release.
const PROLOGUE: &str = "set -e
case $RELEASE in Good | BadMigration) ;; Failing) export STATUS=500 ;;
NeverReady) trap exit INT TERM; sleep 9999 & wait ;; *) echo bad release; exit 1 ;; esac";

/// Answers with its version, the number of its deploy, its config and its secret.
const APP: &str = r#"export VERSION="$VERSION $DEPLOY $(cat /settings) $(cat /run/secrets/key)"
exec probe serve 8000"#;

const MIGRATE: &str = r#"[ $RELEASE != BadMigration ] || { echo bad migration; exit 1; }
change="create table if not exists migrations (number int); insert into migrations values ($DEPLOY)"
for attempt in $(seq 10); do
    timeout 5 psql -c "$change" && exit
    sleep 1
done
exit 1"#;

const NGINX: &str = "daemon off;
user root;
pid /tmp/nginx.pid;
# A stalled disk would block a longer log.
error_log stderr crit;
events {}
http {
    access_log off;
    upstream app { server app:8000 max_fails=0; }
    server {
        listen 8080;
        location = /own { return 200; }
        location / { proxy_pass http://app; proxy_connect_timeout 1s; proxy_read_timeout 2s; }
    }
}
";

/// Copies the program `$2` with its libraries into the folder `$1`, and stdin to its configuration.
const COPY: &str = r#"
set -e
cp -L --parents "$2" $(ldd "$2" | grep -o '/[^ ]* (' | tr -d '(') "$1"
mkdir -p "$1/etc/nginx" "$1/var/lib/nginx"; cat > "$1/etc/nginx/nginx.conf"; chmod 755 "$1"
"#;

/// Writes two images of Debian's nginx into `folder`. They differ only in their digest.
pub(crate) fn nginx_archives(folder: &Path) -> [PathBuf; 2] {
    let files = Scratch::new("nginx");
    let copy = Cmd::new("sh").args(["-c", COPY, "sh"]).arg(files.path()).arg(binaries::tool("nginx", "nginx"));
    let _ = copy.input(NGINX).ok();
    let mut builder = Builder::busybox("localhost/nginx:1");
    builder.layer_of(files.path());
    ["earlier", "current"].map(|name| {
        let path = folder.join(format!("nginx-{name}.tar"));
        builder.config["Labels"] = json!({"name": name});
        let _ = builder.write(&path);
        path
    })
}

pub(crate) fn image(mesh: &Mesh, service: Service) -> String {
    match service {
        Service::Database => postgres::IMAGE.to_owned(),
        Service::App => format!("{}/team/app:1", registries::own(mesh)),
        Service::Web => format!("{}/nginx:prod", registries::outside(mesh)),
    }
}

/// Returns the keys that all long-running services have.
fn service(mesh: &Mesh, service: Service, script: &str) -> Value {
    let (replicas, order) = if service == Service::Database { (1, "stop-first") } else { (2, "start-first") };
    let rollout = json!({"order": order, "monitor": "1s"});
    let mut keys = json!({
        "image": image(mesh, service),
        "command": ["sh", "-c", script],
        "ports": [format!("{0}:{0}", service.port())],
        "stop_grace_period": "3s",
        "deploy": {
            "replicas": replicas,
            "placement": {"constraints": [format!("node.labels.{}", LABEL.replace('=', "=="))]},
            "restart_policy": {"delay": "1s"},
            "update_config": rollout,
            "rollback_config": rollout,
        },
    });
    if service != Service::Database {
        let route = json!({"host": service.host(), "port": service.port(), "tls": "off"});
        keys["x-mesh"] = json!({"routes": [route], "ready": {"tcp": service.port()}});
    }
    keys
}

fn database(mesh: &Mesh) -> Value {
    let seconds = |time: Duration| format!("{}s", time.as_secs());
    let mut keys = service(mesh, Service::Database, &format!("{PROLOGUE}\n{}", postgres::START));
    keys["environment"] = json!({"RELEASE": "Good"});
    keys["user"] = json!("1000");
    keys["stop_signal"] = json!("SIGINT");
    keys["volumes"] = json!(["data:/data"]);
    keys["healthcheck"] = json!({
        "test": "pg_isready -h 127.0.0.1 -U postgres",
        "interval": "5s", "start_period": "5m", "start_interval": "500ms",
    });
    keys["x-mesh"] = json!({
        "partition": "single",
        "lease": seconds(LEASE),
        "standby": {"every": "5s", "max_loss": seconds(MAX_LOSS)},
        "backup": {"schedule": seconds(BACKUP_EVERY), "keep": {"last": 3}},
    });
    keys
}

/// Returns the keys of a job that uses the database.
fn job(script: &str) -> Value {
    json!({
        "image": postgres::IMAGE,
        "command": ["sh", "-c", script],
        "environment": {"PGHOST": "db", "PGUSER": "postgres", "PGCONNECT_TIMEOUT": "2"},
        "secrets": ["key"],
        "stop_grace_period": "0s",
        "depends_on": {"db": {"condition": "service_healthy"}},
    })
}

/// Returns the compose file of the deploy `number`.
pub(crate) fn file(mesh: &Mesh, number: u32, release: Release, has_canaries: bool) -> String {
    let number = number.to_string();
    let release = format!("{release:?}");
    let mut migrate = job(MIGRATE);
    migrate["environment"]["DEPLOY"] = json!(number);
    migrate["environment"]["RELEASE"] = json!(release);
    let mut report = job("timeout 5 psql -c 'select count(*) from writes'");
    report["x-mesh"] = json!({"job": {"cron": "@every 10s", "overlap": "allow", "history": 5}});
    let mut app = service(mesh, Service::App, &format!("{PROLOGUE}\n{APP}"));
    app["environment"] = json!({"RELEASE": release, "VERSION": number, "DEPLOY": number});
    app["secrets"] = json!(["key"]);
    app["configs"] = json!(["settings"]);
    app["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
    if has_canaries {
        app["x-mesh"]["rollout"] = json!({"canary": 2, "min_requests": 10});
    }
    let mut web = service(mesh, Service::Web, "exec nginx");
    web["stop_signal"] = json!("SIGQUIT");
    web["depends_on"] = json!({"app": {"condition": "service_healthy"}});
    let file = json!({
        "x-mesh": {"on_failure": "rollback"},
        "services": {"db": database(mesh), "migrate": migrate, "report": report, "app": app, "web": web},
        "volumes": {"data": {}},
        "secrets": {"key": {"external": true}},
        "configs": {"settings": {"content": number}},
    });
    format!("{file:#}").replace('$', "$$")
}
