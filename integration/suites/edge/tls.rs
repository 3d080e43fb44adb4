//! Tests the start of a connection: TLS, client certificates, TCP routes and the PROXY protocol.

use crate::edge::rig::{self, CERTIFICATE, Certificate, HOST, Proxy, echo, exchange, get, route, snapshot};
use integration::{Cmd, binaries};
use serde_json::{Value, json};
use std::io::{BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr};

const POSTGRES_TLS_REQUEST: [u8; 8] = [0, 0, 0, 8, 0x04, 0xd2, 0x16, 0x2f];

fn push(list: &mut Value, item: Value) {
    list.as_array_mut().expect("a list").push(item);
}

/// Requests `https://HOST/PATH` with curl, and returns the status.
fn curl(host: &str, path: &str, more: &[&str]) -> String {
    let command = Cmd::new(binaries::tool("curl", "curl")).args(["-sk", "--noproxy", "*", "-o", "/dev/null"]);
    let command = command.args(["-w", "%{http_code}", "--resolve", &format!("{host}:443:127.0.0.1")]);
    command.args(more).arg(format!("https://{host}{path}")).run().stdout
}

#[test]
fn the_server_name_selects_the_certificate() {
    let wildcard = Certificate::new("*.shop.test");
    let mut routes = snapshot(&[route(json!({"rule": "PathPrefix(`/app`)"}))], &[echo("one")]);
    push(&mut routes["certificates"], json!({"names": ["*.shop.test"], "chain": wildcard.chain, "key": wildcard.key}));
    let proxy = Proxy::start(&routes);
    let status = |name: &str, trusted: &Certificate| {
        let mut stream = BufReader::new(proxy.connect_tls(name, trusted.client(&["http/1.1"])));
        exchange(&mut stream, format!("GET /app HTTP/1.1\r\nHost: {name}\r\n\r\n")).map(|answer| answer.status())
    };
    assert_eq!(status(HOST, &CERTIFICATE), Some(200));
    assert_eq!(status("www.shop.test", &wildcard), Some(200));
    assert_eq!(status("a.b.shop.test", &wildcard), None);
    // A name without a certificate gets a self-signed one, and then an ordinary answer.
    assert_eq!(curl("unknown.test", "/", &[]), "404");
}

#[test]
fn a_route_accepts_only_the_clients_of_its_own_authority() {
    let authority = |name: &str| {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        rcgen::CertifiedIssuer::self_signed(params, rcgen::KeyPair::generate().expect("a key")).expect("an authority")
    };
    let [staff, partners, strangers] = ["staff", "partners", "strangers"].map(authority);
    let guarded = |name: &str, ca: String| {
        let rule = format!("Host(`{HOST}`) && PathPrefix(`/{name}`)");
        route(json!({"name": name, "rule": rule, "tls": {"mode": "required", "client_ca": ca}}))
    };
    let routes = [route(json!({})), guarded("staff", staff.pem()), guarded("partners", partners.pem())];
    let proxy = Proxy::start(&snapshot(&routes, &[echo("one")]));
    let [ours, foreign] = [(&staff, "ours.pem"), (&strangers, "foreign.pem")].map(|(issuer, name)| {
        let key = rcgen::KeyPair::generate().expect("a key");
        let certificate = rcgen::CertificateParams::default().signed_by(&key, issuer).expect("a certificate");
        let path = proxy.dir().join(name);
        std::fs::write(&path, certificate.pem() + &key.serialize_pem()).expect("a file");
        path.to_string_lossy().into_owned()
    });
    assert_eq!(curl(HOST, "/staff", &["--cert", &ours]), "200");
    assert_eq!(curl(HOST, "/partners", &["--cert", &ours]), "403");
    assert_eq!(curl(HOST, "/staff", &[]), "403");
    assert_eq!(curl(HOST, "/staff", &["--cert", &foreign]), "000");
    assert_eq!(curl(HOST, "/", &[]), "200");
}

/// Starts a TLS server that answers four bytes with `pong`. It accepts PostgreSQL's request too.
fn tls_backend(certificate: &Certificate) -> SocketAddr {
    let config = certificate.server();
    rig::backend(move |mut stream| {
        let mut first = [1];
        let postgres = stream.peek(&mut first).is_ok() && first == [0];
        if postgres {
            let _ = stream.read_exact(&mut [0; 8]).and_then(|()| stream.write_all(b"S"));
        }
        let mut stream = rustls::StreamOwned::new(rustls::ServerConnection::new(config.clone()).expect("TLS"), stream);
        let _ =
            stream.read_exact(&mut [0; 4]).and_then(|()| stream.write_all(if postgres { b"psql" } else { b"pong" }));
    })
}

fn ping(mut stream: impl Read + Write) -> Option<[u8; 4]> {
    let mut answer = [0; 4];
    stream.write_all(b"ping").and_then(|()| stream.read_exact(&mut answer)).ok().map(|()| answer)
}

fn tcp_route(name: &str, rule: &str, mode: &str) -> Value {
    let targets = json!([{"endpoint": {"service": name, "port": 80}, "weight": 1}]);
    route(json!({"name": name, "kind": "tcp", "rule": rule, "tls": {"mode": mode}, "targets": targets}))
}

#[test]
fn tls_passes_through_by_name_beside_http_routes() {
    // The proxy does not have this certificate's key, so only the backend can finish a handshake.
    let database = Certificate::new("db.test");
    let routes = [route(json!({})), tcp_route("db", "HostSNI(`db.test`)", "passthrough")];
    let mut routes = snapshot(&routes, &[echo("one")]);
    push(&mut routes["pools"], rig::pool("db", &[tls_backend(&database)]));
    let proxy = Proxy::start(&routes);
    assert_eq!(ping(proxy.connect_tls("db.test", database.client(&[]))), Some(*b"pong"));
    assert_eq!(curl(HOST, "/", &[]), "200");

    let mut stream = proxy.connect(443);
    let mut answer = [0];
    stream.write_all(&POSTGRES_TLS_REQUEST).and_then(|()| stream.read_exact(&mut answer)).expect("an answer");
    assert_eq!(&answer, b"S");
    assert_eq!(ping(rig::tls_over(stream, "db.test", database.client(&[]))), Some(*b"psql"));

    routes["routes"][1]["middlewares"] = json!([{"ip_allow_list": {"ranges": ["192.0.2.0/24"]}}]);
    proxy.apply(&routes);
    assert_eq!(ping(proxy.connect_tls("db.test", database.client(&[]))), None);
}

#[test]
fn a_tcp_route_lets_the_server_speak_first_and_carries_a_half_close() {
    let mail = rig::backend(|mut stream| {
        let mut text = String::new();
        let _ = stream.write_all(b"220\n").and_then(|()| stream.read_to_string(&mut text));
        let _ = stream.write_all(text.to_uppercase().as_bytes());
    });
    let mut plain = tcp_route("mail", "HostSNI(`*`)", "off");
    plain["entry_points"] = json!(["smtp"]);
    let mut routes = snapshot(&[plain, tcp_route("mail", &format!("HostSNI(`{HOST}`)"), "required")], &[]);
    routes["routes"][1]["name"] = json!("mail-tls");
    push(&mut routes["entry_points"], json!({"names": ["smtp"], "port": 25}));
    push(&mut routes["pools"], rig::pool("mail", &[mail]));
    let proxy = Proxy::start(&routes);

    let mut stream = proxy.connect(25);
    let mut greeting = [0; 4];
    let mut rest = String::new();
    stream.read_exact(&mut greeting).expect("a greeting");
    stream.write_all(b"quit").and_then(|()| stream.shutdown(Shutdown::Write)).expect("a write");
    stream.read_to_string(&mut rest).expect("an answer");
    assert_eq!((&greeting, rest.as_str()), (b"220\n", "QUIT"));
    assert_eq!(ping(proxy.connect_tls(HOST, CERTIFICATE.client(&[]))), Some(*b"220\n"));
}

#[test]
fn a_proxy_header_counts_only_from_listed_networks() {
    let mut routes = snapshot(&[route(json!({}))], &[echo("one")]);
    routes["entry_points"][0]["proxy_protocol"] = json!(["127.0.0.0/8"]);
    let proxy = Proxy::start(&routes);
    let send =
        |header: &[u8]| exchange(&mut BufReader::new(proxy.connect(80)), [header, get("/", &[]).as_bytes()].concat());
    let client = |header: &[u8]| send(header).expect("an answer").echoed().header("x-forwarded-for").map(str::to_owned);
    let first = b"PROXY TCP4 192.0.2.7 192.0.2.1 4000 80\r\n";
    let second = [&b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c"[..], &[192, 0, 2, 8, 192, 0, 2, 1, 15, 160, 0, 80]].concat();
    assert_eq!(client(first).as_deref(), Some("192.0.2.7"));
    assert_eq!(client(&second).as_deref(), Some("192.0.2.8"));
    assert_eq!(client(b"PROXY UNKNOWN\r\n").as_deref(), Some("127.0.0.1"));
    assert!(send(b"").is_none(), "a listed network must send the header");

    routes["entry_points"][0]["proxy_protocol"] = json!(["192.0.2.0/24"]);
    proxy.apply(&routes);
    assert_eq!(send(first).expect("an answer").status(), 400);
}
