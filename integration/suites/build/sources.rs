//! Tests the inputs of a build that come from elsewhere: archives, URLs, git and registries.

use crate::build::project::Project;
use integration::Cmd;
use nix::sched::{CloneFlags, setns};
use serde_json::json;
use sha2::{Digest, Sha256};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

const SERVER: &str = "127.0.0.1:8000";
/// `user:secret` in base64.
const LOGIN: &str = "dXNlcjpzZWNyZXQ=";

/// Serves the folder `www` on the project's host, and returns that folder.
fn serve(project: &Project) -> PathBuf {
    let www = project.host.root().join("www");
    let listener = listen(project, SERVER);
    let folder = www.clone();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| answer(&stream, &folder)));
    fs::create_dir(&www).unwrap();
    www
}

fn listen(project: &Project, address: &'static str) -> TcpListener {
    let namespace = File::open(project.host.netns_path()).unwrap();
    let bind = move || setns(namespace, CloneFlags::CLONE_NEWNET).map(|()| TcpListener::bind(address).unwrap());
    std::thread::spawn(bind).join().unwrap().unwrap()
}

/// Answers one request. Paths below `/v2/` need [`LOGIN`], and `/short` ends early.
fn answer(mut stream: &TcpStream, www: &Path) {
    let head: Vec<_> =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some(path) = head.first().and_then(|line| line.split([' ', '?']).nth(1)) else { return };
    let has = |text: &str| head.iter().any(|line| line.contains(text));
    let body = fs::read(www.join(path.trim_start_matches('/')));
    let tag = format!("\"{}\"", sha256(body.as_deref().unwrap_or_default()));
    let (status, body) = match body {
        _ if path.starts_with("/v2/") && !has(LOGIN) => ("401 No\r\nWWW-Authenticate: Basic realm=\"test\"", vec![]),
        _ if path == "/v2/" => ("200 OK", vec![]),
        _ if has(&tag) => ("304 Not Modified", vec![]),
        Ok(body) if path.contains("/manifests/") => {
            ("200 OK\r\nContent-Type: application/vnd.oci.image.manifest.v1+json", body)
        }
        Ok(body) => ("200 OK", body),
        Err(_) => ("404 Not Found", vec![]),
    };
    let length = body.len() + usize::from(path == "/short");
    let _ = write!(stream, "HTTP/1.1 {status}\r\nETag: {tag}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    let _ = stream.write_all(if head[0].starts_with("HEAD") { &[] } else { &body });
}

fn sha256(bytes: &[u8]) -> String {
    format!("sha256:{}", hex::encode(Sha256::digest(bytes)))
}

/// Returns a tar archive whose names are not checked. A content of `-> TARGET` makes a symlink.
fn archive(entries: &[(&str, &str)]) -> Vec<u8> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, content) in entries {
        let mut header = tar::Header::new_ustar();
        let mut content = *content;
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        if let Some(target) = content.strip_prefix("-> ") {
            header.set_entry_type(tar::EntryType::Symlink);
            header.set_link_name_literal(target).unwrap();
            content = "";
        }
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        header.set_cksum();
        archive.append(&header, content.as_bytes()).unwrap();
    }
    archive.into_inner().unwrap()
}

/// Returns a build that writes the files of its result to the folder `out`.
fn build(project: &Project, words: &str) -> Cmd {
    let _ = fs::remove_dir_all(project.host.root().join("out"));
    project.shoal(&format!("build --progress plain -o ../out {words}")).env("no_proxy", "*").env("NO_PROXY", "*")
}

fn output(project: &Project, name: &str) -> String {
    fs::read_to_string(project.host.root().join("out").join(name)).unwrap()
}

#[track_caller]
fn refused(command: &Cmd, text: &str) {
    let outcome = command.run().expect_code(1);
    assert!(outcome.stderr.contains(text), "{text:?} is missing: {}", outcome.stderr);
}

fn assert_no_leftovers(project: &Project) {
    let found = Cmd::new("find").arg(project.host.root().join("data")).args(["-path", "*/tmp/source*"]).ok();
    assert_eq!(found, "");
}

#[test]
fn a_context_may_be_an_archive_and_cannot_reach_outside() {
    const COPY: &str = "FROM scratch\nCOPY a /\n";
    let project = Project::new("archives", "FROM scratch\nCOPY --from=other a /\n");
    let good = archive(&[("Dockerfile", COPY), ("a", "one")]);
    fs::write(serve(&project).join("c.tar"), &good).unwrap();
    project.write("c.tar", &good);
    let url = format!("http://{SERVER}/c.tar");
    for context in ["-", "c.tar", &url, &format!("--build-context other={url} .")] {
        let _ = build(&project, context).input(good.clone()).ok();
        assert_eq!(output(&project, "a"), "one");
    }

    let outside = project.host.root().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("Dockerfile"), "FROM scratch\nCOPY . /\n").unwrap();
    let link = |name: &str| format!("-> {}/{name}", outside.display());
    let hostile = [
        archive(&[("Dockerfile", &link("Dockerfile"))]),
        archive(&[("Dockerfile", COPY), ("a", &link("Dockerfile")), ("up", &link("")), ("up/written", "")]),
        archive(&[("Dockerfile", COPY), ("../../../../../../outside/written", "")]),
        good[..1537].to_vec(),
        Vec::new(),
    ];
    for bytes in hostile {
        let _ = build(&project, "-").input(bytes).run().expect_code(1);
    }
    assert_eq!(fs::read_dir(outside).unwrap().count(), 1);
    assert_no_leftovers(&project);
}

#[test]
fn add_notices_a_changed_download_and_a_lying_server() {
    let project = Project::new("downloads", &format!("FROM scratch\nADD http://{SERVER}/file /\n"));
    let www = serve(&project);
    for text in ["one", "one", "two"] {
        fs::write(www.join("file"), text).unwrap();
        let _ = build(&project, ".").ok();
        assert_eq!(output(&project, "file"), text);
    }
    fs::write(www.join("short"), "half").unwrap();
    for (source, message) in [
        (format!("--checksum={} http://{SERVER}/file", sha256(b"three")), "has the checksum"),
        (format!("http://{SERVER}/absent"), "404"),
        (format!("http://{SERVER}/short"), "failed to download"),
    ] {
        project.write("Dockerfile", format!("FROM scratch\nADD {source} /\n"));
        refused(&build(&project, "."), message);
    }
    assert_no_leftovers(&project);
}

#[test]
fn a_git_repository_is_a_context_or_a_source_of_add() {
    let url = format!("http://{SERVER}/app.git");
    let project = Project::new("git", &format!("FROM scratch\nADD --keep-git-dir {url}#v1 /src\n"));
    let script = "git init -qb main work; cd work; mkdir app; ln -s /etc out
        printf 'FROM scratch\\nCOPY . /\\n' > app/Dockerfile
        commit() { echo $1 > app/a; git add .; git -c user.name=a -c user.email=a@b commit -qm $1; }
        commit one; git tag v1; commit two; git checkout -qb nested; mkdir sub
        printf '[submodule \"sub\"]\\npath = sub\\nurl = ssh://127.0.0.1:1/sub\\n' > .gitmodules
        git update-index --add --cacheinfo 160000,$(git rev-parse v1),sub; commit three; git checkout -q main
        git tag wrong; git clone -q --bare . ../app.git; git -C ../app.git update-server-info
        printf '%s\\trefs/tags/wrong^{}\\n' $(git rev-parse v1) >> ../app.git/info/refs";
    let _ = Cmd::new("sh").args(["-ec", script]).env("GIT_CONFIG_GLOBAL", "/dev/null").folder(&serve(&project)).ok();

    let _ = build(&project, &format!("{url}#:app")).ok();
    assert_eq!(output(&project, "a"), "two\n");
    let _ = build(&project, ".").ok();
    assert_eq!(output(&project, "src/app/a"), "one\n");
    assert_eq!(output(&project, "src/.git/HEAD").len(), 41);
    refused(&build(&project, &format!("{url}#absent")), "no branch or tag");
    refused(&build(&project, &format!("{url}#main:out")), "is not a directory");
    refused(&build(&project, &format!("{url}#wrong:app")), "sent another commit than it announced");
    // Without `--ssh`, a repository at an HTTP address cannot use the user's agent.
    refused(&build(&project, &format!("{url}#nested:app")), "transport 'ssh' not allowed");
    project.write("Dockerfile", format!("FROM scratch\nADD --checksum={} {url}#main /\n", "0".repeat(40)));
    refused(&build(&project, "."), "is the commit");
    assert_no_leftovers(&project);
}

#[test]
fn base_images_are_pulled_with_dockers_login_and_verified() {
    let project = Project::new("bases", &format!("ARG TAG=1\nFROM {SERVER}/base:$TAG\n"));
    let repository = serve(&project).join("v2/base");
    let store = |kind: &str, name: &str, bytes: &[u8]| {
        fs::create_dir_all(repository.join(kind)).unwrap();
        fs::write(repository.join(kind).join(name), bytes).unwrap();
    };
    // The manifest's size of the layer is wrong by `error`.
    let publish = |tag: &str, text: &str, error: isize| {
        let blob = |kind: &str, bytes: &[u8], error| {
            store("blobs", &sha256(bytes), bytes);
            let size = bytes.len().saturating_add_signed(error);
            json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": sha256(bytes), "size": size})
        };
        let layer = archive(&[("a", text)]);
        let config =
            json!({"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": [sha256(&layer)]}});
        let config = blob("config.v1+json", config.to_string().as_bytes(), 0);
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [blob("layer.v1.tar", &layer, error)]});
        let manifest = manifest.to_string().into_bytes();
        store("manifests", tag, &manifest);
        store("manifests", &sha256(&manifest), &manifest);
    };
    publish("1", "one", 0);
    refused(&build(&project, "."), "login");
    project.write("../docker/config.json", json!({"auths": {SERVER: {"auth": LOGIN}}}).to_string());
    let _ = build(&project, ".").ok();
    publish("1", "two", 0);
    for (flags, text) in [(".", "one"), ("--pull .", "two")] {
        let _ = build(&project, flags).ok();
        assert_eq!(output(&project, "a"), text);
    }
    publish("small", "three", -512);
    refused(&build(&project, "--build-arg TAG=small ."), "sha256:");
}

#[test]
fn a_registry_that_speaks_plain_http_is_not_asked_again() {
    // Only loopback addresses may fall back to HTTP.
    let project = Project::new("plain", "FROM 10.0.0.1:8000/base\n");
    let _ = project.host.cmd("ip").args(["address", "add", "10.0.0.1/32", "dev", "lo"]).ok();
    let listener = listen(&project, "10.0.0.1:8000");
    let connections = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&connections);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            count.fetch_add(1, Ordering::SeqCst);
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n");
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    refused(&build(&project, "."), "plain HTTP");
    assert_eq!(connections.load(Ordering::SeqCst), 1);
}
