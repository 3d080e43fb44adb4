//! Tests mirrors of whole projects, pulls from a node's own site, and the pull-through cache.

use crate::mesh::rig::{self, Mesh, PATIENCE, SERVE, archive};
use crate::registry::deltas::{DELTA_BYTES_MAX, release};
use crate::registry::place::{Process, noise, shoal};
use crate::registry::proxy::Proxy;
use integration::image::htpasswd;
use integration::{Cmd, Scratch, binaries, eventually, unchanged};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// Starts `image serve` on a free port, and returns it with its address.
fn serve(command: Cmd) -> (Process, String) {
    let mut command = command.args(["--listen", "127.0.0.1:0"]).command();
    let mut process = Process(command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().expect("shoal starts"));
    let mut line = String::new();
    BufReader::new(process.0.stdout.take().expect("a pipe")).read_line(&mut line).expect("it prints its address");
    let address = line.split('/').nth(2).unwrap_or_else(|| panic!("not an address: {line:?}")).to_owned();
    (process, address)
}

/// Writes an image with one layer of `bytes` random bytes, and returns its archive and digest.
fn image(scratch: &Scratch, name: &str, bytes: usize) -> (PathBuf, String) {
    std::fs::create_dir(scratch.join(name)).expect("writable");
    noise(&scratch.join(name), 1, bytes)
}

fn push(client: Cmd, archive: &Path, name: &str) {
    client
        .args(["image", "copy", "-q", &format!("oci-archive:{}", archive.display()), &format!("docker://{name}")])
        .ok();
}

fn curl(address: &str, path: &str) -> Cmd {
    Cmd::new("curl").args(["-s", "--noproxy", "*", &format!("http://{address}/v2/{path}")])
}

fn status(request: Cmd) -> String {
    request.args(["-o", "/dev/null", "-w", "%{http_code}"]).run().stdout
}

/// Returns the digest with which a registry answers a request for a manifest.
fn digest(request: Cmd) -> Option<String> {
    let headers = request.arg("-fI").run().stdout;
    headers.lines().find_map(|line| line.strip_prefix("docker-content-digest: ")).map(|digest| digest.trim().to_owned())
}

#[test]
fn two_sites_mirror_each_other_without_undoing_changes() {
    let scratch = Scratch::new("two-way");
    let client = || shoal(&scratch.join("client"), &[]);
    let (mut first, a) = serve(shoal(&scratch.join("a"), &["image", "serve"]));
    let (_second, behind) = serve(shoal(&scratch.join("b"), &["image", "serve"]));
    let link = Proxy::new(&behind, None);
    let b = &link.address;
    let [x, y, z] = ["x", "y", "z"].map(|name| image(&scratch, name, 1000));
    let put = |host: &str, name: &str, image: &(PathBuf, String)| push(client(), &image.0, &format!("{host}/{name}"));
    let url = |name: &str| format!("shop/{}", name.replace(':', "/manifests/"));
    let delete = |host: &str, name: &str| assert_eq!(status(curl(host, &url(name)).arg("-XDELETE")), "202");
    let both = |name: &str| [&a, &behind].map(|host| digest(curl(host, &url(name))));
    let agreed = |image: &(PathBuf, String)| [Some(image.1.clone()), Some(image.1.clone())];
    let sides = [&a, b].map(|host| format!("{host}/shop/*"));
    let mirror =
        |flags: &[&str]| client().args(["image", "mirror", "-q", "--all", "--two-way"]).args(&sides).args(flags);
    for name in ["shop/web:moved", "shop/web:both", "shop/web:gone", "shop/web:old", "shop/db/main:1", "other/app:1"] {
        put(&a, name, &x);
    }
    put(&behind, "shop/web:old", &x);
    put(&behind, "shop/far:1", &y);
    mirror(&[]).ok();
    assert_eq!([both("db/main:1"), both("far:1")], [agreed(&x), agreed(&y)]);
    assert_eq!(digest(curl(&behind, "other/app/manifests/1")), None);
    assert!(!link.requests().iter().any(|line| line.starts_with("PUT /v2/shop/web/blobs")), "known blobs are not sent");

    put(&behind, "shop/web:moved", &y);
    put(&a, "shop/web:both", &y);
    put(&behind, "shop/web:both", &z);
    delete(&behind, "web:gone");
    delete(&a, "web:old");
    let printed = mirror(&[]).ok();
    assert!(printed.contains(&format!("in conflict with {}", z.1)), "{printed}");
    assert_eq!([both("web:moved"), both("web:both")], [agreed(&y), agreed(&y)]);
    link.reset();
    assert!(mirror(&[]).ok().lines().all(|line| line.ends_with(" equal")));
    assert!(link.requests().iter().all(|line| line.starts_with("GET") || line.starts_with("HEAD")), "it has settled");
    assert_eq!(both("web:gone"), [Some(x.1.clone()), None], "a deleted tag does not come back");
    assert!(
        mirror(&["--delete", "--dry-run"]).ok().contains("obsolete at the source") && both("web:gone")[0].is_some()
    );
    mirror(&["--delete"]).ok();
    assert_eq!(both("web:gone"), [None, None]);
    assert_eq!(both("web:old"), [None, Some(x.1.clone())], "the mirror has not copied this one");

    // A registry that has lost its disk must not empty the other one.
    drop(first);
    let empty = shoal(&scratch.join("empty"), &["image", "serve", "--listen", &a]);
    first = Process(empty.command().stdout(Stdio::null()).spawn().expect("shoal starts"));
    eventually("the registry is back", PATIENCE, || (status(curl(&a, "")) == "200").then_some(()));
    put(&a, "shop/web:new", &z);
    put(&a, "shop/db/main:1", &x);
    let refused = mirror(&["--delete"]).run().expect_failure();
    assert!(refused.stdout.contains("not deleted"), "{refused:?}");
    assert_eq!([both("web:moved"), both("web:new")], [[None, Some(y.1.clone())], agreed(&z)]);
    drop(first);
    let nested = client().args(["image", "mirror", &format!("{b}/*"), &sides[1]]).run().expect_code(2);
    assert!(nested.stderr.contains("overlap"), "{nested:?}");
}

#[test]
fn a_killed_mirror_still_owns_its_copies() {
    let scratch = Scratch::new("killed");
    let client = || shoal(&scratch.join("client"), &[]);
    let (_registry, host) = serve(shoal(&scratch.join("server"), &["image", "serve"]));
    let link = Proxy::new(&host, None);
    for (tag, bytes) in [("small", 100), ("large", 2 << 20)] {
        push(client(), &image(&scratch, tag, bytes).0, &format!("{host}/from:{tag}"));
    }
    let sides = [format!("{host}/from"), format!("{}/to", link.address)];
    let mirror = || client().args(["image", "mirror", "-q", "--delete"]).args(&sides);
    let mut running = Process(mirror().args(["--bandwidth", "256K"]).command().spawn().expect("shoal starts"));
    eventually("the small image is copied", PATIENCE, || digest(curl(&host, "to/manifests/small")));
    running.0.kill().expect("it runs");
    drop(running);
    curl(&host, "from/manifests/small").arg("-fXDELETE").ok();
    mirror().ok();
    assert_eq!(digest(curl(&host, "to/manifests/small")), None);
}

#[test]
fn copies_keep_the_age_of_their_tags() {
    let scratch = Scratch::new("ages");
    let client = |line: &str| shoal(&scratch.join("client"), &[]).args(line.split(' ')).folder(scratch.path());
    let (_registry, host) = serve(shoal(&scratch.join("server"), &["image", "serve"]));
    std::fs::create_dir(scratch.join("context")).expect("writable");
    std::fs::write(scratch.join("context/Dockerfile"), "FROM scratch\nCOPY Dockerfile /\n").expect("writable");
    client("build -t old --build-arg SOURCE_DATE_EPOCH=1500000000 context").ok();
    client("image copy old oci:layout:1").ok();
    client(&format!("image mirror oci:layout {host}/a")).ok();
    client(&format!("image mirror {host}/a {host}/b")).ok();
    let tag = std::fs::metadata(scratch.join("server/data/images/registry/repositories/b/_tags/1"));
    assert_eq!(std::os::unix::fs::MetadataExt::mtime(&tag.expect("it was copied")), 1_500_000_000);
}

#[test]
fn a_signed_image_pushed_at_the_office_verifies_and_runs_two_hops_away() {
    if !integration::binaries::has_client("cosign") {
        return integration::skip("cosign");
    }
    let mesh = Mesh::with(&[&["--site", "dc2"]]);
    let node = &mesh.nodes[0];
    let scratch = Scratch::new("sites");
    let at = |root: &str| node.host.cmd(binaries::shoal()).arg("--root").arg(scratch.join(root));
    let [office, dc1, dc2] = ["office", "dc1", "dc2"].map(|site| {
        at(site).args(["project", "create", "shop"]).args((site == "dc2").then_some("--public")).ok();
        let token = at(site).args(["robot", "create", "--role", "developer", "shop/mirror"]).ok();
        let login = format!("shop/mirror:{}", token.trim());
        node.shoal(["secret", "create", site, "-"]).input(login.clone()).ok();
        let (process, address) = serve(at(site).args(["image", "serve"]));
        (process, address, login)
    });
    let add = |name: &str, from: &str, to: &str| {
        let sides = [from, to].map(|host| format!("{host}/shop/*"));
        node.shoal(["image", "mirror", "add", name, "--all", "--delete", "--every", "1s"]).args(sides)
    };
    add("one", &office.1, &dc1.1).args(["--src-secret", "office", "--dest-secret", "dc1", "--bandwidth", "100M"]).ok();
    add("two", &dc1.1, &dc2.1).args(["--src-secret", "dc1", "--dest-secret", "dc2", "--dest-site", "dc2"]).ok();
    let ring = add("ring", &dc2.1, &office.1).run().expect_failure();
    assert!(ring.stderr.contains("--two-way"), "{ring:?}");

    let name = format!("{}/shop/api", office.1);
    for tag in ["1", "old"] {
        push(at("client").env("SHOAL_REGISTRY_CREDS", &office.2), archive(), &format!("{name}:{tag}"));
    }
    let cosign = |line: &str| {
        let cosign = node.host.cmd(binaries::clients().join("bin/cosign")).folder(scratch.path());
        cosign.env("COSIGN_PASSWORD", "").env("HOME", scratch.path()).args(line.split(' ')).deadline(PATIENCE)
    };
    let (user, password) = office.2.split_once(':').expect("a login");
    cosign("generate-key-pair").ok();
    cosign(&format!("login {} -u {user} -p {password}", office.1)).ok();
    cosign(&format!("sign -y --key cosign.key --use-signing-config=false --tlog-upload=false {name}:1")).ok();
    let far = |path: &str| node.host.cmd("curl").args(["-s", &format!("http://{}/v2/shop/api/{path}", dc2.1)]);
    let pushed = eventually("both tags are at dc2", PATIENCE, || {
        digest(far("manifests/old")).and_then(|_| digest(far("manifests/1")))
    });
    eventually("the signature is at dc2", PATIENCE, || {
        far(&format!("referrers/{pushed}")).ok().contains("digest").then_some(())
    });
    cosign(&format!("verify --key cosign.pub --insecure-ignore-tlog {}/shop/api:1", dc2.1)).ok();

    let old = format!("http://{}/v2/shop/api/manifests/old", office.1);
    node.host.cmd("curl").args(["-fsS", "-XDELETE", "-u", &office.2, &old]).ok();
    eventually("the deletion is at dc2", PATIENCE, || digest(far("manifests/old")).is_none().then_some(()));

    // The office is away, and the service still names it.
    drop(office.0);
    let create = node.shoal(["service", "create", "--name", "api", "--stop-grace-period", "1s", "--wait"]);
    create.args(["--health-cmd", "true", "--health-interval", "100ms", &format!("{name}:1")]).args(SERVE).ok();
    assert!(node.shoal(["service", "inspect", "api"]).ok().contains(&pushed), "the site's copy resolved the tag");
}

#[test]
fn a_mirror_fails_if_it_sees_nothing_or_only_another_platform() {
    let scratch = Scratch::new("unseen");
    let server = |args: &[&str]| shoal(&scratch.join("server"), args);
    server(&["project", "create", "acme"]).ok();
    let login = format!("acme/ci:{}", server(&["robot", "create", "--role", "developer", "acme/ci"]).ok().trim());
    let (_source, from) = serve(server(&["image", "serve"]));
    let (_destination, to) = serve(shoal(&scratch.join("far"), &["image", "serve"]));
    let client = || shoal(&scratch.join("client"), &[]);
    push(client().env("SHOAL_REGISTRY_CREDS", &login), archive(), &format!("{from}/acme/app:1"));
    let mirror = || client().args(["image", "mirror", "-q"]).args([&from, &to].map(|host| format!("{host}/acme/*")));
    let unseen = mirror().run().expect_failure();
    assert!(unseen.stderr.contains("no tag in") && unseen.stderr.contains("login"), "{unseen:?}");
    let other = mirror().args(["--src-creds", &login, "--only-platform", "linux/s390x"]).run().expect_failure();
    assert!(other.stdout.contains("no image for linux/s390x"), "{other:?}");
    assert_eq!(digest(curl(&to, "acme/app/manifests/1")), None);
    let own = format!("linux/{}", std::env::consts::ARCH);
    assert!(mirror().args(["--src-creds", &login, "--only-platform", &own]).ok().contains("copied"));
}

#[test]
fn mirrors_use_the_registry_of_the_mesh_without_a_login_and_report_a_pattern_without_a_match() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let scratch = Scratch::new("own");
    let at = |root: &str| node.host.cmd(binaries::shoal()).arg("--root").arg(scratch.join(root));
    let (_outside, outside) = serve(at("outside").args(["image", "serve"]));
    let pushed = image(&scratch, "app", 1000);
    push(at("client"), &pushed.0, &format!("{outside}/old/app:1"));
    node.shoal(["project", "create", "acme"]).ok();
    node.shoal(["registry", "enable", "--plain-http", &node.address.to_string()]).ok();
    let add = |name: &str, from: String, to: String| {
        node.shoal(["image", "mirror", "add", name, "--every", "1s", "--tls-verify=false", &from, &to]).ok();
    };
    add("none", format!("{outside}/absent/*"), format!("{outside}/copy/*"));
    eventually("the pattern without a match is a condition", PATIENCE, || {
        node.shoal(["mesh", "doctor"]).run().stdout.contains("no tag in").then_some(())
    });
    add("in", format!("{outside}/old/*"), format!("{}/acme/*", node.address));
    add("out", format!("{}/acme/*", node.address), format!("{outside}/new/*"));
    let copy = || node.host.cmd("curl").args(["-s", &format!("http://{outside}/v2/new/app/manifests/1")]);
    assert_eq!(eventually("the image has passed the private project", 2 * PATIENCE, || digest(copy())), pushed.1);
    // `mirror add` does not see this ring, because the registry has another name in it.
    let alias = outside.replace("127.0.0.1", "localhost");
    let original = || node.host.cmd("curl").args(["-s", &format!("http://{outside}/v2/old/app/manifests/1")]);
    original().arg("-fXDELETE").ok();
    add("back", format!("{alias}/new/*"), format!("{alias}/old/*"));
    eventually("the deletion is not undone", PATIENCE, || {
        assert_eq!(digest(original()), None);
        node.json(&["image", "mirror", "status", "back"]).to_string().contains("opposite mirrors").then_some(())
    });
    let url = format!("http://{}/v2/acme/app/tags/list", node.address);
    let stranger = || node.host.cmd("curl").args(["-s", "--noproxy", "*", "-H", "authorization: Bearer guess", &url]);
    eventually("other clients still need a login", PATIENCE, || (status(stranger()) == "401").then_some(()));
}

#[test]
fn the_cache_keeps_names_and_secrets_and_serves_while_the_origin_is_away() {
    let scratch = Scratch::new("cache");
    let client = || shoal(&scratch.join("client"), &[]);
    let file =
        |name: &str, text: String| std::fs::write(scratch.join(name), text).map(|()| scratch.join(name)).unwrap();
    let (hub, behind) = serve(shoal(&scratch.join("hub"), &["image", "serve"]));
    let link = Proxy::slow(&behind);
    let users = file("htpasswd", htpasswd("site:secret"));
    let (_private, private) = serve(shoal(&scratch.join("private"), &["image", "serve", "--htpasswd"]).arg(users));
    let [large, next, wrong, secret] =
        [("a", 2 << 20), ("b", 100), ("c", 100), ("d", 100)].map(|(name, bytes)| image(&scratch, name, bytes));
    for (image, name) in [(&large, "library/base:1"), (&wrong, "library/wrong:1"), (&next, "shop/web:1")] {
        push(client(), &image.0, &format!("{behind}/{name}"));
    }
    push(client().env("SHOAL_REGISTRY_CREDS", "site:secret"), &secret.0, &format!("{private}/team/app:1"));
    let own = |args: &[&str]| shoal(&scratch.join("cache"), args);
    own(&["project", "create", "shop"]).ok();
    let robot = format!("shop/reader:{}", own(&["robot", "create", "shop/reader"]).ok().trim());
    let rules = format!("[[registry]]\nprefix = \"docker.io\"\nlocation = \"{}\"\n", link.address);
    let logins = json!({"auths": {&private: {"username": "site", "password": "secret"}}});
    let command = own(&["image", "serve", "--cache", "docker.io", "--cache", &private, "--cache-logins"])
        .env("CONTAINERS_REGISTRIES_CONF", file("origin.conf", rules))
        .env("REGISTRY_AUTH_FILE", file("auth.json", logins.to_string()));
    let (_cache, cache) = serve(command);
    let layer = |request: Cmd| {
        let manifest: Value = serde_json::from_str(&request.ok()).expect("JSON");
        manifest["layers"][0]["digest"].as_str().unwrap_or_else(|| panic!("{manifest}")).to_owned()
    };

    let blob = layer(curl(&cache, "base/manifests/1"));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                curl(&cache, &format!("library/base/blobs/{blob}?ns=docker.io")).args(["-fo", "/dev/null"]).ok()
            });
        }
    });
    assert_eq!(link.requests().iter().filter(|line| line.starts_with("GET") && line.contains(&blob)).count(), 1);
    let skopeo = Cmd::new(binaries::tool("skopeo", "skopeo")).args(["copy", "-q", "--src-tls-verify=false"]);
    skopeo.arg(format!("docker://{cache}/library/base:1")).arg(format!("dir:{}", scratch.join("copy").display())).ok();

    push(client(), &next.0, &format!("{behind}/library/base:2"));
    let listed = |path: &str| curl(&cache, &format!("library/base/{path}&ns=docker.io")).arg("-i").ok();
    let page = listed("tags/list?n=1");
    assert!(page.contains(r#"["1"]"#) && page.contains("tags/list?n=1&last=1&ns=docker.io>"), "{page}");
    assert!(listed("tags/list?n=1&last=1").contains(r#"["2"]"#));
    assert!(listed(&format!("referrers/{}?artifactType=a", large.1)).contains("oci-filters-applied"));

    let blob = layer(curl(&cache, "wrong/manifests/1"));
    let path = scratch.join("hub/data/images/blobs").join(blob.replace(':', "/"));
    std::fs::write(&path, vec![0; std::fs::read(&path).expect("it was pushed").len()]).expect("writable");
    assert_eq!(status(curl(&cache, &format!("wrong/blobs/{blob}?ns=docker.io"))), "502");
    assert_eq!(status(curl(&cache, "shop/web/manifests/1").args(["-u", &robot])), "404", "the name is a project's");
    assert_eq!(status(curl(&cache, &format!("library/base/manifests/1?ns={behind}"))), "401", "it is no origin");

    let hidden = |path: &str| curl(&cache, &format!("team/app/{path}?ns={private}"));
    let blob = layer(hidden("manifests/1").args(["-u", &robot]));
    for path in
        ["manifests/1".to_owned(), format!("manifests/{}", secret.1), format!("blobs/{blob}"), "tags/list".into()]
    {
        assert_eq!([status(hidden(&path).args(["-u", &robot])), status(hidden(&path))], ["200", "401"], "{path}");
    }
    assert_ne!(status(curl(&cache, &format!("base/blobs/{blob}?ns=docker.io"))), "200");

    push(client(), &next.0, &format!("{behind}/library/base:1"));
    let current = || digest(curl(&cache, "base/manifests/1"));
    eventually("the cache follows the tag", PATIENCE, || current().filter(|digest| *digest == next.1));
    let rules = format!("[[registry]]\nlocation = \"docker.io\"\n[[registry.mirror]]\nlocation = \"{cache}\"\n");
    let conf = file("client.conf", rules);
    let pull = |root: &str, name: &str| {
        shoal(&scratch.join(root), &["pull", name]).env("CONTAINERS_REGISTRIES_CONF", &conf).ok()
    };
    pull("before", "base:1");
    drop(hub);
    // This outlasts the time for which the cache does not ask the origin.
    unchanged("the tag without its origin", Duration::from_millis(2500), current);
    assert!(
        pull("after", "base:1").contains(&next.1) && pull("after", &format!("base@{}", large.1)).contains(&large.1)
    );
}

mod shared {
    use super::*;

    #[test]
    fn a_redeploy_without_the_registry_keeps_the_deployed_image() {
        let mesh = Mesh::shared();
        let _cleanup = mesh.cleanup(&["stack rm outage"]);
        let node = &mesh.nodes[0];
        let scratch = Scratch::new("outage");
        let at = |root: &str| node.host.cmd(binaries::shoal()).arg("--root").arg(scratch.join(root));
        let (registry, address) = serve(at("registry").args(["image", "serve"]));
        let name = format!("{address}/outage/app:prod");
        let file = scratch.join("compose.yaml");
        let text = format!("services: {{app: {{image: '{name}', command: [x], deploy: {{replicas: 0}}}}}}");
        std::fs::write(&file, text).expect("writable");
        let deploy = || node.shoal(["stack", "deploy", "--detach", "outage", "-c"]).arg(&file);
        let deployed = || {
            let views = node.json(&["service", "inspect", "outage_app"]);
            views[0]["service"]["spec"]["template"]["image"].as_str().expect("an image").to_owned()
        };
        let [old, new] = ["old", "new"].map(|name| image(&scratch, name, 1000));
        push(at("client"), &old.0, &name);
        node.shoal(["image", "copy", "-q", &format!("docker://{name}"), &format!("store:{name}")]).ok();
        push(at("client"), &new.0, &name);
        deploy().ok();
        assert_eq!(deployed(), format!("{name}@{}", new.1));

        drop(registry);
        let keeps_image = || {
            for command in [deploy(), node.shoal(["service", "update", "--detach", "--image", &name, "outage_app"])] {
                let outcome = command.run().expect_success();
                assert_eq!(deployed(), format!("{name}@{}", new.1));
                assert!(outcome.stderr.contains(&format!("using the deployed digest, {}", new.1)), "{outcome:?}");
            }
        };
        keeps_image();
        let listener = rig::at(&node.host.netns_path(), move || TcpListener::bind(address).expect("the port is free"));
        listener.set_nonblocking(true).expect("the socket is open");
        for status in [401, 429, 503] {
            std::thread::scope(|scope| {
                let commands = scope.spawn(keeps_image);
                eventually("the commands end", 2 * PATIENCE, || {
                    while let Ok((mut stream, _)) = listener.accept() {
                        let _ = stream.read(&mut [0; 8192]);
                        let _ =
                            write!(stream, "HTTP/1.1 {status} No\r\ncontent-length: 0\r\nconnection: close\r\n\r\n");
                    }
                    commands.is_finished().then_some(())
                });
            });
        }
    }
}

#[test]
fn a_mirror_of_the_mesh_sends_deltas_and_shows_what_they_save() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let scratch = Scratch::new("saved");
    let at = |root: &str| node.host.cmd(binaries::shoal()).arg("--root").arg(scratch.join(root));
    let (_outside, outside) = serve(at("outside").args(["image", "serve"]));
    node.shoal(["project", "create", "acme"]).ok();
    node.shoal(["registry", "enable", "--plain-http", &node.address.to_string()]).ok();
    let publish = |tag: &str| push(at("client"), &release(&scratch, tag), &format!("{outside}/app:{tag}"));
    publish("v1");
    let own = format!("{}/acme/app", node.address);
    let create = |name: &str, from: &str, to: &str| {
        node.shoal(["image", "mirror", "create", name, "--every", "1s", "--tls-verify=false", from, to]).ok();
    };
    let state = |name: &str| node.json(&["image", "mirror", "status", name])[0]["state"].clone();
    let total = |name: &str, field: &str| state(name)[field].as_u64().filter(|bytes| *bytes > 0);
    create("in", &format!("{outside}/app"), &own);
    eventually("the first version is in the mesh", 2 * PATIENCE, || total("in", "bytes_total"));
    create("out", &own, &format!("{outside}/copy"));
    let first = eventually("the first version has left the mesh", 2 * PATIENCE, || total("out", "bytes_total"));
    let printed = node.shoal(["image", "mirror", "status", "out"]).run().expect_success();
    assert!(printed.stderr.contains("travels whole, because the receiver has no earlier version"), "{printed:?}");
    publish("v2");
    for name in ["in", "out"] {
        eventually("a delta has saved bytes", 2 * PATIENCE, || total(name, "saved_total"));
        assert!(total(name, "bytes_total") < Some(first + DELTA_BYTES_MAX), "{}", state(name));
        assert_eq!(state(name)["report"]["whole"], Value::Null);
    }
}
