//! Snapshot tests of `ps` and `inspect`, using in-memory containers.

use super::ps;
use crate::output::Format;
use docker::document::container as inspect;
use engine::Container;
use network::Attachment;
use serde_json::{from_value, json};

const ID: &str = "4f5c1a2b3c4d5e6f708192a3b4c5d6e7f8091a2b3c4d5e6f708192a3b4c5d6e7";
const NETWORK_ID: &str = "9a0b1c2d3e4f5061728394a5b6c7d8e9fa0b1c2d3e4f5061728394a5b6c7d8e9";
const CREATED: u64 = 1_760_000_000_000_000_000;
const MINUTE: u64 = 60_000_000_000;

/// Returns a running container that started one minute after its creation.
fn running() -> Container {
    let record = json!({
        "version": 2, "id": ID, "name": "web", "created": CREATED, "image": "docker.io/library/nginx:1.27",
        "image_id": "sha256:0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef",
        "config": {
            "image": "docker.io/library/nginx:1.27", "env": ["MODE=fast"], "labels": {"tier": "front"},
            "hostname": "web", "networks": ["front"], "publish": ["8080:80"], "read_only": true,
            "cap_drop": ["NET_RAW"], "stop_signal": "SIGQUIT", "umask": "0027",
            "mounts": [
                {"kind": "bind", "source": "/srv/www", "target": "/www", "read_only": true},
                {"kind": "volume", "source": "data", "target": "/data"},
            ],
            "resources": {"limits": {"memory_bytes": 64 << 20, "cpu_nanos": 1_500_000_000}},
        },
        "defaults": {
            "cmd": ["nginx", "-g", "daemon off;"], "env": ["PATH=/usr/sbin:/usr/bin"], "exposed": ["80/tcp", "443/tcp"],
        },
    });
    let state = json!({
        "version": 1, "status": "running", "started": CREATED + MINUTE,
        "process": {"pid": 4711, "start": 1},
    });
    Container {
        record: from_value(record).expect("a record"),
        state: from_value(state).expect("a state"),
        data: "/data/containers/ID".into(),
        run: "/run/containers/ID".into(),
        monitored: true,
        abandoned: false,
    }
}

/// Returns a container that exited with code 3 after five minutes.
fn ended() -> Container {
    let mut container = running();
    (container.record.name, container.record.config.args) = ("job".to_owned(), vec!["true".to_owned()]);
    let state = json!({
        "version": 1, "status": "exited", "started": CREATED + MINUTE, "finished": CREATED + 6 * MINUTE, "exit_code": 3,
    });
    container.state = from_value(state).expect("a state");
    container
}

fn attachment() -> Attachment {
    let attachment = json!({
        "version": 1, "container": ID, "network": "front", "network_id": NETWORK_ID, "driver": "bridge",
        "interface": "eth0", "host_interface": "shv4f5c1a2b", "mac": "02:42:0a:01:00:02",
        "addresses": ["10.1.0.2/16"], "gateways": ["10.1.0.1"], "nameservers": ["10.1.0.1"], "hostname": "web",
        "ports": [{"host_port": 8080, "container_port": 80, "protocol": "tcp"}],
    });
    from_value(attachment).expect("an attachment")
}

#[test]
fn the_table_of_containers() {
    let now = CREATED + 60 * MINUTE;
    let rows = [ps::fields(&running(), &[attachment()], None, false, now), ps::fields(&ended(), &[], None, false, now)];
    let format = Format::parse(None).expect("the table");
    insta::assert_snapshot!(format.render(&rows, &ps::COLUMNS, &[]).expect("a table"));
}

#[test]
fn the_document_of_a_container() {
    let facts = inspect::Facts {
        attachments: vec![attachment()],
        volumes: [("data".to_owned(), "/data/volumes/data/_data".into())].into(),
        apparmor: "shoal-default".to_owned(),
        upper: Some("/data/containers/ID/rootfs/upper".into()),
        sizes: Some((1_000, 50_000)),
        ..inspect::Facts::default()
    };
    let document = inspect::document_of(&running(), &facts);
    insta::assert_snapshot!(serde_json::to_string_pretty(&document).expect("JSON"));
}
