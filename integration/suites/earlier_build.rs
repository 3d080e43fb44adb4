//! Tests this build on files that commit 087c2536 wrote.
//!
//! The archive holds the data directory of a stopped node with the image `localhost/tiny:1` and the
//! volume `notes`, a repository with a backup of that volume, and a backup file of the mesh.

use integration::{Cmd, Host, eventually};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Duration;

const PATIENCE: Duration = Duration::from_secs(30);
/// A node that refuses all parameters. It ends at the first request without any, and answers that
/// only if its second argument is a body.
const PLAIN_NODE: &str = r#"
import socket, sys
node = socket.socket(socket.AF_UNIX)
node.bind(sys.argv[1])
node.listen()
def answer(client, status, body):
    client.sendall(f"HTTP/1.1 {status}\r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
while True:
    client, _ = node.accept()
    request = client.recv(4096)
    if request.startswith(b"POST /v1/down "):
        break
    if request:
        answer(client, "400 Bad Request", '{"detail": "unknown query parameter"}')
    client.close()
if sys.argv[2]:
    answer(client, "200 OK", sys.argv[2])
"#;

fn recorded_host() -> Host {
    let host = Host::new("earlier");
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("suites/earlier_build/087c2536.tar.gz");
    let _ = Cmd::new("tar").arg("-xzf").arg(archive).folder(host.root()).ok();
    host
}

fn shoal(host: &Host, line: &str) -> Cmd {
    host.shoal(line.split(' ')).folder(host.root())
}

#[test]
fn images_volumes_and_their_backups_stay_readable() {
    let host = recorded_host();
    let _ = shoal(&host, "image verify").ok();
    let _ = shoal(&host, "save -o image.tar localhost/tiny:1").ok();
    let _ = Cmd::new("grep").args(["-qa", "from-image", "image.tar"]).folder(host.root()).ok();
    assert_eq!(shoal(&host, "volume inspect -f {{.Labels.keep}} notes").ok(), "yes\n");
    let _ = shoal(&host, "volume restore notes --as restored --local --from ./backups --key-file recovery.key").ok();
    for volume in ["notes", "restored"] {
        assert!(shoal(&host, "volume export").arg(volume).ok().contains("from-volume"), "{volume}");
    }
}

#[test]
fn mesh_state_is_refused_unchanged_and_its_backup_restores() {
    const UP: &str = "mesh up --name n1 --listen 127.0.0.1:4700";
    let host = recorded_host();
    let folder = host.root().join("data/mesh");
    let checksums = Cmd::new("sh").args(["-ec", "find data -type f | sort | xargs sha256sum"]).folder(host.root());
    let before = checksums.ok();
    let refusal = format!("{}: an earlier build of shoal wrote it", folder.display());
    let advice = format!("mv {0} {0}.old", folder.display());
    for command in [shoal(&host, UP), shoal(&host, UP).arg("--detach"), shoal(&host, "mesh leave --yes")] {
        let stderr = command.run().expect_failure().stderr;
        assert!(stderr.contains(&refusal) && stderr.contains(&advice), "{stderr}");
        assert!(stderr.contains("mesh backup --passphrase-file"), "the advised backup must have the keys: {stderr}");
    }
    assert_eq!(checksums.ok(), before);
    let report = shoal(&host, "mesh doctor").run().expect_failure().stdout;
    assert!(report.contains(&refusal), "{report}");

    let _ = Cmd::new("sh").args(["-ec", &advice]).ok();
    let _ = shoal(&host, UP).arg("--detach").ok();
    let _ = shoal(&host, "mesh restore mesh.backup").ok();
    assert_eq!(shoal(&host, "kv get colour").ok(), "blue");
    assert!(shoal(&host, "service ls").ok().contains("localhost/tiny:1"));
    let _ = shoal(&host, "mesh down").ok();
}

#[test]
fn status_and_doctor_point_to_another_build_if_the_answer_does_not_parse() {
    let host = Host::new("other-build");
    let run = host.root().join("run");
    std::fs::create_dir_all(&run).expect("the test has permission");
    let node = UnixListener::bind(run.join("node.sock")).expect("the socket is free");
    std::thread::spawn(move || {
        for mut stream in node.incoming().flatten() {
            // The request ends with an empty line.
            let _ = BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n{}");
        }
    });
    let stderr = shoal(&host, "mesh status").run().expect_failure().stderr;
    assert!(stderr.contains("another build of shoal; check it with: shoal mesh doctor"), "{stderr}");
    let report = shoal(&host, "mesh doctor").run().expect_failure().stdout;
    assert!(report.contains("the node answers, but runs another build of shoal"), "{report}");
    assert!(report.contains("use the node's build"), "{report}");
}

#[test]
fn down_stops_a_node_without_plans_and_reports_one_that_dies() {
    let host = Host::new("plain-node");
    let socket = host.root().join("run/node.sock");
    std::fs::create_dir_all(host.root().join("run")).expect("the test has permission");
    for (body, text) in [(r#"{"subject": "n1"}"#, "the node process has stopped"), ("", "shoal mesh doctor")] {
        let program = Cmd::new("python3").args(["-c", PLAIN_NODE]).arg(&socket).arg(body);
        let node = std::thread::spawn(move || program.ok());
        eventually("the node listens", PATIENCE, || UnixStream::connect(&socket).ok().map(drop));
        let stderr = shoal(&host, "mesh down --dry-run").run().expect_failure().stderr;
        assert!(stderr.contains("unknown query parameter"), "{stderr}");
        let outcome = shoal(&host, "mesh down --yes").run();
        assert!(outcome.stderr.contains(text) && outcome.status.success() != body.is_empty(), "{outcome:?}");
        node.join().expect("the node has ended by itself");
        std::fs::remove_file(&socket).expect("the test has permission");
    }
}
