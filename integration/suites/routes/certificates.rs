//! Certificates of routes: ACME against pebble, own files and the internal authority.

use crate::mesh::rig::{Mesh, Node, PATIENCE};
use integration::{Cmd, eventually};
use serde_json::{Value, json};
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

/// Timeout for an order, including a node's wait for its turn or for the death of another node.
const ORDER_WITHIN: Duration = Duration::from_secs(120);
/// The HMAC key for external account binding, in base64url.
const BINDING_KEY: &str = "c2hvYWwtdGVzdC1iaW5kaW5nLWtleS0wMTIzNDU2Nzg5";
/// The dns-01 hook. It logs each call, and waits while the file `pause` exists.
const HOOK: &str = r#"#!/bin/sh
cd "$(dirname "$0")"
echo "$1 $2 $SHOAL_ROOT" >> hook.log
while [ -e pause ]; do sleep 0.1; done
case $1 in present) call=set-txt ;; cleanup) call=clear-txt ;; esac
exec curl -fsS --noproxy '*' -d "{\"host\":\"$2\",\"value\":\"$3\"}" "http://SERVER:8055/$call"
"#;

/// An ACME server and its DNS server, on the client host of a mesh.
struct Pebble<'a> {
    mesh: &'a Mesh,
    processes: Vec<Child>,
}

impl<'a> Pebble<'a> {
    fn start(mesh: &'a Mesh) -> Self {
        let mut pebble = Self { mesh, processes: Vec::new() };
        let address = mesh.client_address.to_string();
        let (certificate, key) = self_signed(mesh, "pebble", &address);
        let config = json!({"pebble": {
            "listenAddress": ":14000", "managementListenAddress": ":15000", "httpPort": 80, "tlsPort": 443,
            "certificate": certificate, "privateKey": key,
            "externalAccountBindingRequired": true, "externalAccountMACKeys": {"shop": BINDING_KEY},
        }});
        let config = write(mesh, "pebble.json", &config.to_string());
        write(mesh, "binding", &format!("shop:{BINDING_KEY}\n"));
        let hook = write(mesh, "hook", &HOOK.replace("SERVER", &address));
        std::fs::set_permissions(hook, std::fs::Permissions::from_mode(0o755)).unwrap();
        // A name without a record of its own leads to the client host, where nothing answers.
        let dns = ["-defaultIPv6", "", "-http01", "", "-https01", "", "-tlsalpn01", ""];
        pebble.spawn("dns.log", mesh.client.cmd("pebble-challtestsrv").args(dns));
        let server = mesh.client.cmd("pebble").args(["-dnsserver", "127.0.0.1:8053", "-config"]).arg(config);
        pebble.spawn("pebble.log", server.env("PEBBLE_VA_NOSLEEP", "1").env("PEBBLE_WFE_NONCEREJECT", "0"));
        let answer = |url: &str| Some(curl(mesh).args(["-k", url]).run()).filter(|run| run.status.success());
        let root = eventually("pebble answers", ORDER_WITHIN, || {
            answer("http://127.0.0.1:8055/")?;
            answer("https://127.0.0.1:14000/dir")?;
            answer("https://127.0.0.1:15000/roots/0")
        });
        write(mesh, "root.pem", &root.stdout);
        pebble
    }

    fn spawn(&mut self, log: &str, command: Cmd) {
        let log = File::create(file(self.mesh, log)).unwrap();
        self.processes.push(command.command().stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    /// Restarts all nodes with this server as their authority.
    fn configure(&self, challenge: &str) {
        let directory = format!("https://{}:14000/dir", self.mesh.client_address);
        for node in &self.mesh.nodes {
            let _ = node.shoal(["mesh", "down"]).ok();
            let up = node.shoal(["mesh", "up", "--detach", "--acme-email", "ops@shop.test"]);
            let mut up = up.args(["--acme-directory", &directory, "--acme-challenge", challenge]);
            for (flag, name) in [("--acme-ca", "pebble.pem"), ("--acme-dns-hook", "hook"), ("--acme-eab", "binding")] {
                up = up.arg(flag).arg(file(self.mesh, name));
            }
            let _ = up.env("NO_PROXY", self.mesh.client_address.to_string()).ok();
        }
        self.mesh.all_alive();
    }

    /// Adds a route for `name`, which the DNS server resolves to `node` only.
    fn route(&self, name: &str, node: &Node) {
        let record = json!({"host": name, "addresses": [node.address]}).to_string();
        let _ = curl(self.mesh).args(["-f", "-d", &record, "http://127.0.0.1:8055/add-a"]).ok();
        add_route(node, name);
    }

    fn log(&self, name: &str) -> String {
        std::fs::read_to_string(file(self.mesh, name)).unwrap_or_default()
    }

    /// Returns the numbers of accounts and orders that were created.
    fn accounts_and_orders(&self) -> (usize, usize) {
        let log = self.log("pebble.log");
        (log.matches("accounts in memory").count(), log.matches("Added order").count())
    }
}

impl Drop for Pebble<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log("pebble.log"));
            for node in &self.mesh.nodes {
                eprintln!(
                    "{}",
                    std::fs::read_to_string(node.host.root().join("data/mesh/node.log")).unwrap_or_default()
                );
            }
        }
        for process in &mut self.processes {
            let _ = (process.kill(), process.wait());
        }
    }
}

fn file(mesh: &Mesh, name: &str) -> PathBuf {
    mesh.client.root().join(name)
}

fn write(mesh: &Mesh, name: &str, text: &str) -> PathBuf {
    std::fs::write(file(mesh, name), text).unwrap();
    file(mesh, name)
}

/// Writes a self-signed certificate for `host` to `STEM.pem` and its key to `STEM.key`.
fn self_signed(mesh: &Mesh, stem: &str, host: &str) -> (PathBuf, PathBuf) {
    let made = rcgen::generate_simple_self_signed([host.to_owned()]).unwrap();
    let key = write(mesh, &format!("{stem}.key"), &made.signing_key.serialize_pem());
    (write(mesh, &format!("{stem}.pem"), &made.cert.pem()), key)
}

fn curl(mesh: &Mesh) -> Cmd {
    mesh.client.cmd("curl").args(["-sS", "--noproxy", "*", "--max-time", "10"]).deadline(PATIENCE)
}

/// Adds a route to a service that does not exist. It answers 503, which needs no container.
fn add_route(node: &Node, host: &str) {
    let name = host.replace("*.", "").replace('.', "-");
    let target = json!({"service": "none", "port": 80});
    let route =
        json!({"name": name, "rule": format!("Host(`{host}`)"), "targets": [{"endpoint": target, "weight": 1}]});
    let _ = api(node, &format!("http-routes/{name}")).args(["-X", "PUT", "-d", &route.to_string()]).ok();
}

/// Waits until `node` serves a certificate for `name` that curl verifies with `root`.
fn serves(mesh: &Mesh, node: &Node, name: &str, root: &Path) {
    let request = curl(mesh).args(["--connect-to", &format!("::{}:", node.address), &format!("https://{name}/")]);
    let request = request.arg("--cacert").arg(root);
    eventually(&format!("{} serves {name}", node.name), ORDER_WITHIN, || request.run().status.success().then_some(()));
}

fn listed(node: &Node, name: &str) -> Option<Value> {
    node.json(&["route", "cert", "ls"]).as_array()?.iter().find(|view| view["name"] == name).cloned()
}

#[test]
fn two_nodes_order_each_certificate_once_with_every_challenge_and_do_not_repeat_a_failure() {
    let mesh = Mesh::with(&[&[], &[]]);
    let pebble = Pebble::start(&mesh);
    let root = file(&mesh, "root.pem");
    let [first, second] = &mesh.nodes[..] else { unreachable!() };
    let all_serve = |name| mesh.nodes.iter().for_each(|node| serves(&mesh, node, name, &root));
    pebble.configure("http-01");
    // Whichever node orders, the other one must answer one of these two challenges.
    pebble.route("one.test", first);
    pebble.route("two.test", second);
    add_route(first, "*.wild.test");
    add_route(first, "absent.test");
    ["one.test", "two.test", "any.wild.test"].into_iter().for_each(all_serve);
    let has_failed = |node| listed(node, "absent.test").filter(|view| view["state"] == "failed");
    eventually("the order fails", ORDER_WITHIN, || has_failed(first));
    let failure = eventually("the failure is replicated", PATIENCE, || has_failed(second));
    assert!(failure["error"].as_str().unwrap().contains("absent.test"), "{failure}");
    let hook = pebble.log("hook.log");
    let calls: Vec<&str> = hook.lines().filter_map(|line| Some(line.rsplit_once(' ')?.0)).collect();
    assert_eq!(calls, ["present _acme-challenge.wild.test.", "cleanup _acme-challenge.wild.test."]);

    // Orders run alphabetically, so a repetition of `absent.test` would come before this one.
    pebble.configure("tls-alpn-01");
    pebble.route("three.test", second);
    all_serve("three.test");
    let used_http = |name| pebble.log("pebble.log").contains(&format!("http://{name}:80/"));
    assert!(used_http("two.test") && !used_http("three.test") && pebble.log("hook.log") == hook);
    assert_eq!(has_failed(first), Some(failure));
    assert_eq!(pebble.accounts_and_orders(), (1, 5));
}

/// An HTTPS server that answers one request with 503 and `Retry-After`.
const BUSY: &str = r"
import socket, ssl, sys
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
listener = tls.wrap_socket(socket.create_server(('', 14000)), server_side=True)
print('listening', flush=True)
client, _ = listener.accept()
client.recv(9999)
client.sendall(b'HTTP/1.1 503 Busy\r\nRetry-After: 10800\r\nContent-Length: 0\r\n\r\n')
";

/// An ACME server whose validation has failed by the time it answers the challenge. Pebble is that
/// fast only at times. One object serves as directory, account, order, authorization and challenge.
const HASTY: &str = r"
import http.server, json, socketserver, ssl, sys
state = dict(status='pending')
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers.get('Content-Length', 0)))
        url = 'https://' + self.headers['Host'] + '/'
        if self.path == '/challenge':
            state.update(status='invalid', error=dict(status=400, detail='failed at once'))
        challenge = dict(state, type='http-01', url=url + 'challenge', token='t' * 43)
        links = dict.fromkeys(['newNonce', 'newAccount', 'newOrder', 'finalize'], url)
        name = dict(type='dns', value='shop.test')
        body = json.dumps(dict(challenge, **links, authorizations=[url], identifier=name, challenges=[challenge]))
        self.send_response(200)
        for header in ('Replay-Nonce', 'n'), ('Location', url), ('Content-Length', len(body)):
            self.send_header(*header)
        self.end_headers()
        self.wfile.write(body.encode() if self.command != 'HEAD' else b'')
    do_GET = do_HEAD = do_POST
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain(*sys.argv[1:])
socketserver.TCPServer.allow_reuse_address = True
server = socketserver.TCPServer(('', 14000), Handler)
server.socket = tls.wrap_socket(server.socket, server_side=True)
print('listening', flush=True)
server.serve_forever()
";

#[test]
fn the_delay_after_a_failed_order_follows_its_cause_and_a_command_ends_it() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let mut pebble = Pebble::start(&mesh);
    let cert = |verb| node.shoal(["route", "cert", verb, "shop.test"]);
    let minutes_after = |cause: &str| {
        let has_cause = |view: &Value| view["error"].to_string().contains(cause);
        let view = eventually(cause, ORDER_WITHIN, || listed(node, "shop.test").filter(has_cause));
        let next = Duration::from_millis(view["next_attempt_ms"].as_u64().unwrap());
        next.saturating_sub(std::time::UNIX_EPOCH.elapsed().unwrap()).as_secs() / 60
    };
    pebble.configure("http-01");
    // Pebble's certificate is the second one in the file of `--acme-ca`.
    let (chain, key) = self_signed(&mesh, "busy", &mesh.client_address.to_string());
    write(&mesh, "pebble.pem", &(pebble.log("busy.pem") + &pebble.log("pebble.pem")));
    add_route(node, "shop.test");
    assert!((3..=5).contains(&minutes_after("the authority refused")));
    pebble.route("shop.test", node);
    let _ = cert("retry").ok();
    serves(&mesh, node, "shop.test", &file(&mesh, "root.pem"));
    eventually("the order has ended", PATIENCE, || {
        (!api(node, "rows/secret").ok().contains("/my-order/")).then_some(())
    });
    assert!(cert("retry").run().expect_failure().stderr.contains("no failed order"));

    let mut order_from = |script: &str| {
        let mut server = pebble.processes.pop().unwrap();
        server.kill().and_then(|()| server.wait()).unwrap();
        pebble.spawn("script.log", mesh.client.cmd("python3").args(["-c", script]).arg(&chain).arg(&key));
        eventually("the server listens", PATIENCE, || pebble.log("script.log").contains("listening").then_some(()));
        let _ = cert("rm").ok();
    };
    order_from(HASTY);
    assert!((3..=5).contains(&minutes_after("failed at once")));
    order_from(BUSY);
    assert!((178..=180).contains(&minutes_after("503")));
    let _ = cert("rm").ok();
    assert_eq!(minutes_after("Connection refused"), 0);
}

#[test]
fn a_key_rotation_replaces_the_account_and_the_certificate() {
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let pebble = Pebble::start(&mesh);
    pebble.configure("http-01");
    pebble.route("shop.test", node);
    serves(&mesh, node, "shop.test", &file(&mesh, "root.pem"));
    assert!(node.shoal(["mesh", "rotate-keys", "--yes"]).ok().contains("shop.test"));
    let is_revoking = || pebble.log("pebble.log").contains("POST /revoke-cert").then_some(());
    eventually("the node asks for the revocation", ORDER_WITHIN, is_revoking);
    serves(&mesh, node, "shop.test", &file(&mesh, "root.pem"));
    assert_eq!(pebble.accounts_and_orders(), (2, 2));
}

#[test]
fn the_next_node_completes_the_order_of_a_node_that_died() {
    let mesh = Mesh::with(&[&[], &[]]);
    let pebble = Pebble::start(&mesh);
    let pause = write(&mesh, "pause", "");
    pebble.configure("dns-01");
    add_route(&mesh.nodes[0], "shop.test");
    let is_ordering = |node: &Node| pebble.log("hook.log").contains(&format!("{}\n", node.host.root().display()));
    let at = eventually("a node runs the hook", ORDER_WITHIN, || mesh.nodes.iter().position(is_ordering));
    let survivor = &mesh.nodes[1 - at];
    let has_order = || api(survivor, "rows/secret").ok().contains("/my-order/").then_some(());
    eventually("the order is replicated", PATIENCE, has_order);
    mesh.nodes[at].kill();
    std::fs::remove_file(pause).unwrap();
    serves(&mesh, survivor, "shop.test", &file(&mesh, "root.pem"));
    assert_eq!(pebble.accounts_and_orders(), (1, 1));
}

#[test]
fn own_and_internal_certificates_are_served_by_every_node_and_their_keys_stay_hidden() {
    let mesh = Mesh::with(&[&[], &[]]);
    let first = &mesh.nodes[0];
    let root = write(&mesh, "root.pem", &first.shoal(["route", "cert", "ca"]).ok());
    let (chain, key) = self_signed(&mesh, "own", "own.test");
    let (_, other_key) = self_signed(&mesh, "other", "own.test");
    let add = |key| first.shoal(["route", "cert", "add"]).arg(&chain).arg(key);
    assert!(add(&other_key).run().expect_failure().stderr.contains("does not belong"));
    assert_eq!(add(&key).ok().trim(), "own.test");
    for (name, root) in [("shop.localhost", &root), ("a.b.shop.mesh", &root), ("own.test", &chain)] {
        add_route(first, name);
        mesh.nodes.iter().for_each(|node| serves(&mesh, node, name, root));
    }
    assert_eq!(first.json(&["secret", "ls"]), json!([]));
    for path in ["certificates", "certificate-authority", "rows/secret"] {
        let answer = api(first, path).ok();
        assert!(answer.len() > 100 && !answer.contains("PRIVATE KEY"), "{path}: {answer}");
    }
    let _ = first.shoal(["route", "cert", "rm", "own.test"]).ok();
    assert_eq!(listed(first, "own.test").unwrap()["state"], "unavailable");
}

#[test]
fn chains_that_openssl_verifies_are_served() {
    // The arguments are the authority's curve, options for the server's certificate, and the files.
    let script = r#"new() { openssl req -x509 -config /dev/null -nodes -newkey ec -keyout $1.key -out $1 -subj /CN=$2 \
            -pkeyopt ec_paramgen_curve:$3 -addext subjectKeyIdentifier=hash $4; }
        for name in root namesake; do new $name root $1 "-addext basicConstraints=critical,CA:true"; done
        new plain plain $1 "-addext basicConstraints=CA:false"
        new leaf leaf P-256 "-CA root -CAkey root.key -addext subjectAltName=DNS:$0 $2"
        printf '\357\273\277' > mark; cat $3 > chain; cat $4 > key"#;
    let policies = "-addext 2.5.29.32=critical,DER:3006300406022a03";
    let mesh = Mesh::with(&[&[]]);
    let node = &mesh.nodes[0];
    let add = |name: &str, words: [&str; 4]| {
        let _ = mesh.client.cmd("sh").args(["-ec", script, name]).args(words).folder(&file(&mesh, "")).ok();
        node.shoal(["route", "cert", "add"]).arg(file(&mesh, "chain")).arg(file(&mesh, "key"))
    };
    for (name, words) in [
        ("curve.test", ["P-521", "", "leaf root", "leaf.key"]),
        ("hash.test", ["P-384", "-sha512", "leaf root", "leaf.key"]),
        ("policies.test", ["P-256", policies, "leaf root", "leaf.key"]),
        ("order.test", ["P-256", "", "root leaf leaf", "leaf.key"]),
        ("mark.test", ["P-256", "", "mark leaf mark root", "mark leaf.key"]),
    ] {
        assert_eq!(add(name, words).ok().trim(), name);
        add_route(node, name);
        serves(&mesh, node, name, &file(&mesh, "root"));
    }
    for (cause, words) in [
        ("does not match the key", ["P-256", "", "leaf namesake", "leaf.key"]),
        ("does not match the key", ["P-521", "", "leaf namesake", "leaf.key"]),
        ("not marked as an authority", ["P-521", "-CA plain -CAkey plain.key", "leaf plain", "leaf.key"]),
        ("not meant for a server", ["P-256", "-addext extendedKeyUsage=clientAuth", "leaf", "leaf.key"]),
        ("SHA-1", ["P-256", "-sha1", "leaf root", "leaf.key"]),
        ("extension 1.2.3", ["P-256", "-addext 1.2.3=critical,DER:0500", "leaf", "leaf.key"]),
        ("use RSA", ["P-521", "", "root", "root.key"]),
    ] {
        let error = add("bad.test", words).run().expect_failure().stderr;
        assert!(error.contains(cause), "{cause}: {error}");
    }
}

/// Returns a request for `/v1/PATH` of the node's API.
fn api(node: &Node, path: &str) -> Cmd {
    let curl = node
        .host
        .cmd("curl")
        .args(["-sS", "--fail-with-body", "--unix-socket"])
        .arg(node.host.root().join("run/node.sock"));
    curl.arg(format!("http://node/v1/{path}")).deadline(PATIENCE)
}
