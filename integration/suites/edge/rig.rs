//! Starts a proxy and backends in a network namespace of the test's own.

use integration::{Scratch, binaries, eventually};
use nix::sched::{CloneFlags, unshare};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::{Value, json};
use std::cell::{Cell, RefCell};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The longest wait for anything that must happen.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// The host of [`route`] and [`CERTIFICATE`].
pub(crate) const HOST: &str = "app.test";

/// Moves this thread to a new network namespace, once. Threads and processes that it starts later
/// are in that namespace too, so every test may use ports 80 and 443.
pub(crate) fn isolate() {
    thread_local!(static DONE: Cell<bool> = const { Cell::new(false) });
    if !DONE.replace(true) {
        unshare(CloneFlags::CLONE_NEWNET).expect("the tests run as root");
        let _ = integration::Cmd::new("ip").args(["link", "set", "lo", "up"]).ok();
    }
}

/// Starts a backend that calls `serve` on a new thread for each connection.
pub(crate) fn backend(serve: impl Fn(TcpStream) + Send + Sync + 'static) -> SocketAddr {
    isolate();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("the listener has an address");
    let serve = Arc::new(serve);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let serve = serve.clone();
            std::thread::spawn(move || serve(stream));
        }
    });
    address
}

/// Starts an HTTP/1.1 backend. Its answer has the header `X-Backend: NAME`, and its body is the
/// request: the head as received, then the decoded body.
pub(crate) fn echo(name: &'static str) -> SocketAddr {
    backend(move |stream| {
        let mut stream = BufReader::new(stream);
        while let Some(request) = Message::read(&mut stream) {
            let body = [request.head.as_bytes(), &request.body].concat();
            let head = format!("HTTP/1.1 200 OK\r\nX-Backend: {name}\r\nContent-Length: {}\r\n\r\n", body.len());
            let body = if request.head.starts_with("HEAD ") { &[][..] } else { &body };
            let _ = stream.get_mut().write_all(&[head.as_bytes(), body].concat());
        }
    })
}

/// Starts an HTTPS backend. It answers 204, with the TLS server name in the header `Name`.
pub(crate) fn tls_backend(certificate: &Certificate) -> SocketAddr {
    let config = certificate.server();
    backend(move |stream| {
        let session = rustls::ServerConnection::new(config.clone()).expect("a TLS server");
        let mut stream = BufReader::new(rustls::StreamOwned::new(session, stream));
        while Message::read(&mut stream).is_some() {
            let name = stream.get_ref().conn.server_name().unwrap_or_default().to_owned();
            _ = write!(stream.get_mut(), "HTTP/1.1 204 No Content\r\nName: {name}\r\n\r\n");
        }
    })
}

/// An HTTP/1.1 request or response.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    /// The start line and the headers, with the empty line.
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
    pub(crate) trailers: String,
}

impl Message {
    /// Reads a message whose body has a length or chunks. Returns `None` if the stream ends first.
    pub(crate) fn read(stream: &mut impl BufRead) -> Option<Self> {
        let mut message = Self::read_head(stream)?;
        if message.header("transfer-encoding").is_some() {
            loop {
                let mut line = String::new();
                stream.read_line(&mut line).ok()?;
                let size = usize::from_str_radix(line.trim(), 16).ok()?;
                if size == 0 {
                    message.trailers = lines_until_empty(stream)?;
                    break;
                }
                let mut chunk = vec![0; size + 2];
                stream.read_exact(&mut chunk).ok()?;
                message.body.extend(&chunk[..size]);
            }
        } else if let Some(length) = message.header("content-length") {
            message.body = vec![0; length.parse().ok()?];
            stream.read_exact(&mut message.body).ok()?;
        }
        Some(message)
    }

    /// Reads the head of a message, and leaves its body in the stream.
    pub(crate) fn read_head(stream: &mut impl BufRead) -> Option<Self> {
        Some(Self { head: lines_until_empty(stream)?, body: Vec::new(), trailers: String::new() })
    }

    /// Returns the status of a response.
    pub(crate) fn status(&self) -> u16 {
        self.head
            .get(9..12)
            .and_then(|status| status.parse().ok())
            .unwrap_or_else(|| panic!("no status: {}", self.head))
    }

    /// Returns the first value of a header.
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().skip(1).filter_map(|line| line.split_once(':'));
        headers.find(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim())
    }

    /// Returns the head of the request that an [`echo`] backend received.
    pub(crate) fn echoed(&self) -> Self {
        Self::read_head(&mut &self.body[..]).unwrap_or_else(|| panic!("not an echo: {}", self.head))
    }
}

fn lines_until_empty(stream: &mut impl BufRead) -> Option<String> {
    let mut lines = Vec::new();
    while lines != b"\r\n" && !lines.ends_with(b"\r\n\r\n") {
        stream.read_until(b'\n', &mut lines).ok().filter(|bytes| *bytes > 0)?;
    }
    Some(String::from_utf8_lossy(&lines).into_owned())
}

/// A self-signed certificate and its key, in PEM.
#[derive(Debug, Clone)]
pub(crate) struct Certificate {
    pub(crate) chain: String,
    pub(crate) key: String,
}

/// The certificate for [`HOST`] in every [`snapshot`]. `shoal-edge` trusts it at backends too.
pub(crate) static CERTIFICATE: LazyLock<Certificate> = LazyLock::new(|| Certificate::new(HOST));

impl Certificate {
    pub(crate) fn new(name: &str) -> Self {
        let made = rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate");
        Self { chain: made.cert.pem(), key: made.signing_key.serialize_pem() }
    }

    /// Returns the settings of a server that shows this certificate.
    pub(crate) fn server(&self) -> Arc<rustls::ServerConfig> {
        let chain = vec![CertificateDer::from_pem_slice(self.chain.as_bytes()).expect("PEM")];
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes()).expect("PEM");
        let builder = rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("TLS versions").with_no_client_auth();
        Arc::new(builder.with_single_cert(chain, key).expect("a certificate"))
    }

    /// Returns the settings of a client that trusts this certificate and offers `protocols`.
    pub(crate) fn client(&self, protocols: &[&str]) -> rustls::ClientConfig {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.chain.as_bytes()).expect("PEM")).expect("a root");
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("TLS versions");
        let mut config = builder.with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
        config
    }
}

/// Returns the route `app`, which sends [`HOST`] to the pool `app:80`, with and without TLS. The
/// fields of `changes` replace its own.
pub(crate) fn route(changes: Value) -> Value {
    let mut route = json!({
        "name": "app",
        "rule": format!("Host(`{HOST}`)"),
        "tls": {"mode": "optional"},
        "targets": [{"endpoint": {"service": "app", "port": 80}, "weight": 1}],
    });
    for (key, value) in changes.as_object().expect("an object") {
        route[key] = value.clone();
    }
    route
}

/// Returns the pool `SERVICE:80`. Its backends are called `SERVICE.1`, `SERVICE.2` and so on.
pub(crate) fn pool(service: &str, backends: &[SocketAddr]) -> Value {
    let backend = |(address, number)| json!({"name": format!("{service}.{number}"), "address": address, "node": "n1"});
    json!({"endpoint": {"service": service, "port": 80}, "backends": backends.iter().zip(1..).map(backend).collect::<Vec<_>>()})
}

/// Returns a snapshot with ports 80 and 443, [`CERTIFICATE`], `routes` and the pool `app:80`.
pub(crate) fn snapshot(routes: &[Value], backends: &[SocketAddr]) -> Value {
    json!({
        "version": 1,
        "node": "n1",
        "entry_points": [
            {"names": ["web", "http"], "port": 80},
            {"names": ["websecure", "https"], "port": 443, "http3": true},
        ],
        "routes": routes,
        "pools": [pool("app", backends)],
        "certificates": [{"names": [HOST], "chain": CERTIFICATE.chain, "key": CERTIFICATE.key}],
        "settings": {},
    })
}

/// Returns the name of the proxy under test.
pub(crate) fn program() -> String {
    std::env::var("SHOAL_PROXY").unwrap_or_else(|_| "shoal".to_owned())
}

/// A proxy on ports 80 and 443 of the test's network namespace. It is killed on drop.
pub(crate) struct Proxy {
    scratch: Scratch,
    processes: RefCell<Vec<Child>>,
}

impl Proxy {
    /// Starts `shoal-edge` with two workers, and waits until it serves `snapshot`.
    pub(crate) fn start(snapshot: &Value) -> Self {
        let proxy = Self::empty();
        proxy.write(snapshot);
        proxy.start_process();
        proxy
    }

    /// Starts the program that `SHOAL_PROXY` names, by default `shoal-edge`. It sends [`HOST`] to
    /// the HTTP/1.1 server `backend`. See [`Self::named`] for the ports.
    pub(crate) fn standard(backend: SocketAddr) -> Self {
        Self::named(&program(), backend)
    }

    /// Starts the program of [`Self::standard`] for a backend that speaks HTTP/2 without TLS.
    pub(crate) fn standard_h2c(backend: SocketAddr) -> Self {
        Self::named_h2c(&program(), backend)
    }

    /// Starts a program, as [`Self::named`] does, for a backend that speaks HTTP/2 without TLS.
    pub(crate) fn named_h2c(program: &str, backend: SocketAddr) -> Self {
        match program {
            "shoal" => {
                // A test plays the backend, and may be slow to answer the handshake.
                let changes = json!({"upstream": {"protocol": "h2c"}, "limits": {"connect_ms": 60_000}});
                Self::start(&snapshot(&[route(changes)], &[backend]))
            }
            "nginx" => Self::peer(program, &format!("grpc_pass grpc://{backend}")),
            "nghttpx" => Self::peer(program, &format!("127.0.0.1,{};;proto=h2", backend.port())),
            _ => Self::peer(program, &format!("{backend} proto h2")),
        }
    }

    /// Starts `shoal`, `haproxy`, `nginx` or `nghttpx`. Ports 80 and 443 serve HTTP/1.1 and HTTP/2,
    /// except that nginx has no HTTP/2 on port 80.
    pub(crate) fn named(program: &str, backend: SocketAddr) -> Self {
        match program {
            "shoal" => Self::start(&snapshot(&[route(json!({}))], &[backend])),
            "nginx" => Self::peer(program, &format!("proxy_pass http://{backend}")),
            "nghttpx" => Self::peer(program, &format!("127.0.0.1,{}", backend.port())),
            _ => Self::peer(program, &backend.to_string()),
        }
    }

    fn peer(program: &str, backend: &str) -> Self {
        let proxy = Self::empty();
        let pem = proxy.dir().join("site.pem");
        let config = proxy.dir().join("config");
        std::fs::write(&pem, format!("{}{}", CERTIFICATE.chain, CERTIFICATE.key)).expect("a file");
        let (text, flag) = match program {
            "haproxy" => (include_str!("haproxy.cfg"), "-f"),
            "nginx" => (include_str!("nginx.conf"), "-c"),
            "nghttpx" => (include_str!("nghttpx.conf"), "--conf"),
            _ => panic!("SHOAL_PROXY must be shoal, haproxy or nginx"),
        };
        let text = text.replace("@BACKEND@", backend).replace("@DIR@", &proxy.dir().to_string_lossy());
        std::fs::write(&config, text).expect("a file");
        proxy.spawn(
            Command::new(binaries::tool(program, &program.replace("nghttpx", "nghttp2-proxy"))).arg(flag).arg(config),
        );
        eventually("the proxy listens", PATIENCE, || TcpStream::connect("127.0.0.1:443").ok());
        proxy
    }

    fn empty() -> Self {
        isolate();
        Self { scratch: Scratch::new("edge"), processes: RefCell::default() }
    }

    fn spawn(&self, command: &mut Command) -> u32 {
        let child = command.stdin(Stdio::null()).spawn().expect("the proxy starts");
        let pid = child.id();
        self.processes.borrow_mut().push(child);
        pid
    }

    /// Starts one more `shoal-edge`, waits until it owns the control socket, and returns its pid.
    pub(crate) fn start_process(&self) -> u32 {
        self.start_command(Command::new(binaries::built("shoal-edge")))
    }

    /// Like [`Self::start_process`], for a command that executes `shoal-edge`.
    pub(crate) fn start_command(&self, mut command: Command) -> u32 {
        // Stands in for the authorities of the system.
        let trusted = self.dir().join("trusted.pem");
        std::fs::write(&trusted, &CERTIFICATE.chain).expect("a file");
        command.env("SSL_CERT_FILE", trusted);
        let pid = self.spawn(command.args(["--workers", "2", "--dir"]).arg(self.dir()));
        eventually("the proxy answers", PATIENCE, || {
            self.try_control(&json!("status")).filter(|status| status["Ok"]["pid"] == pid)
        });
        pid
    }

    /// Returns true if the process `pid`, which this proxy started, has exited.
    pub(crate) fn has_exited(&self, pid: u32) -> bool {
        self.processes.borrow_mut().iter_mut().any(|child| child.id() == pid && matches!(child.try_wait(), Ok(Some(_))))
    }

    /// Returns the directory with the snapshot and the access log.
    pub(crate) fn dir(&self) -> &Path {
        self.scratch.path()
    }

    fn write(&self, snapshot: &Value) {
        let fresh: PathBuf = self.dir().join("snapshot.new");
        std::fs::write(&fresh, snapshot.to_string()).expect("a file");
        std::fs::rename(fresh, self.dir().join("snapshot.json")).expect("a rename");
    }

    /// Replaces the snapshot, and returns the proxy's status once it has read the new one.
    pub(crate) fn offer(&self, snapshot: &Value) -> Value {
        self.write(snapshot);
        self.control(&json!("status"))
    }

    /// Replaces the snapshot, and returns once the proxy serves it.
    pub(crate) fn apply(&self, snapshot: &Value) {
        assert_eq!(self.offer(snapshot)["error"], Value::Null);
    }

    /// Sends a request on the control socket, and returns the successful answer.
    pub(crate) fn control(&self, request: &Value) -> Value {
        let answer = self.try_control(request).expect("the proxy answers");
        answer.get("Ok").unwrap_or_else(|| panic!("{request}: {answer}")).clone()
    }

    fn try_control(&self, request: &Value) -> Option<Value> {
        let mut stream = UnixStream::connect(self.dir().join("control.sock")).ok()?;
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).ok()?;
        stream.write_all(format!("{}\n", json!({"version": 1, "request": request})).as_bytes()).ok()?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).ok()?;
        serde_json::from_str(&answer).ok()
    }

    /// Opens a connection to `port`. Reads and writes on it fail after [`PATIENCE`].
    pub(crate) fn connect(&self, port: u16) -> TcpStream {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("the proxy accepts");
        stream.set_read_timeout(Some(integration::scaled(PATIENCE))).expect("a timeout");
        stream.set_write_timeout(Some(PATIENCE)).expect("a timeout");
        stream.set_nodelay(true).expect("an option");
        stream
    }

    /// Opens a TLS connection to port 443. The handshake runs with the first read or write.
    pub(crate) fn connect_tls(&self, name: &str, config: rustls::ClientConfig) -> TlsStream {
        tls_over(self.connect(443), name, config)
    }

    /// Sends `request` on a new connection to port 80, and reads one response.
    pub(crate) fn send(&self, request: impl AsRef<[u8]>) -> Message {
        exchange(&mut BufReader::new(self.connect(80)), request).expect("the proxy answers")
    }

    /// Requests `path` of [`HOST`] on port 80. Each of `headers` has the form `Name: value`.
    pub(crate) fn get(&self, path: &str, headers: &[&str]) -> Message {
        self.send(get(path, headers))
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        for child in self.processes.get_mut() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The client's end of a TLS connection.
pub(crate) type TlsStream = rustls::StreamOwned<rustls::ClientConnection, TcpStream>;

/// Starts TLS on `stream`, for the server `name`.
pub(crate) fn tls_over(stream: TcpStream, name: &str, config: rustls::ClientConfig) -> TlsStream {
    let name = name.to_owned().try_into().expect("a server name");
    rustls::StreamOwned::new(rustls::ClientConnection::new(Arc::new(config), name).expect("a TLS client"), stream)
}

/// Returns the text of a GET request for [`HOST`].
pub(crate) fn get(path: &str, headers: &[&str]) -> String {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    format!("GET {path} HTTP/1.1\r\nHost: {HOST}\r\n{headers}\r\n")
}

/// Sends `request` and reads one response. A failed write is ignored, because a proxy may answer
/// and close before it has read everything.
pub(crate) fn exchange(stream: &mut BufReader<impl Read + Write>, request: impl AsRef<[u8]>) -> Option<Message> {
    let _ = stream.get_mut().write_all(request.as_ref());
    Message::read(stream)
}

/// Sets a flag on drop, so that a test's load ends also when the test panics.
pub(crate) struct SetOnDrop<'a>(pub(crate) &'a std::sync::atomic::AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}
