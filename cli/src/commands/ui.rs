//! `shoal ui`.

use super::Global;
use super::image::serve::stopped;
use crate::commands::connection::{MEMBERSHIP, roots};
use crate::error::Error;
use access::Role;
use kernel::file::Unsynced;
use native::standalone::{self, OneTimeKeys, Options};
use std::io::{self, BufRead as _, ErrorKind, IsTerminal as _};
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

/// The port that is used if it is free.
const DEFAULT_PORT: u16 = 4780;
/// Number of ports that are tried, starting at the default, before the kernel chooses one.
const PORTS_TRIED: u16 = 10;
/// Time for a running server to answer `--new-key`.
const KEY_WITHIN: Duration = Duration::from_secs(20);

/// Serve the web page with graphs, logs and terminals for this host and its mesh
///
/// Prints an address with a key that works once, and serves until it is interrupted. `/metrics`
/// needs no key. To open the page on another machine, forward the port:
/// `ssh -L 4780:127.0.0.1:4780 HOST`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Loopback address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    listen: IpAddr,
    /// Port to listen on; 0 selects any free port [default: 4780, or the next free one]
    #[arg(short, long)]
    port: Option<u16>,
    /// Allow only looking: no changes, no terminals, no values of environment variables
    #[arg(long)]
    read_only: bool,
    /// Do not open a browser
    #[arg(long)]
    no_open: bool,
    /// Print an address with a new key for the `shoal ui` that already runs, and exit
    #[arg(long, conflicts_with_all = ["listen", "read_only"])]
    new_key: bool,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let _log = global.log.begin_server()?;
    let roots = roots(global)?;
    let folder = roots.run.join("ui");
    if args.new_key {
        println!("{}", new_key(&folder, args.port)?);
        return Ok(());
    }
    let listener = listen(args.listen, args.port)?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    let host = observe::Host::open(&roots)?;
    let _sampling = host.sample()?;
    let role = if args.read_only { Role::Reader } else { Role::Operator };
    let membership = roots.data.join("mesh").join(MEMBERSHIP);
    let operations = node::host_operations(host);
    let options = Options { socket: roots.run.join("node.sock"), membership, role, operations, roots };
    // Two servers with one port differ in their address or in their network namespace.
    let socket = folder.join(format!("{}-{}.sock", address.port(), std::process::id()));
    let control = ::client::socket::listen(&socket)?;
    let files = Files { page: socket.with_extension("html"), socket };
    let keys = OneTimeKeys::default();
    let link = || format!("http://{address}/#{}", keys.issue());
    // The registry blocks in place, which needs this kind of runtime.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let served = runtime.block_on(async {
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let control = tokio::net::UnixListener::from_std(control)?;
        println!("{}", link());
        if io::stdout().is_terminal() {
            eprintln!(
                "The key in this address works once; `shoal ui --new-key` prints another. Ctrl-C stops the page."
            );
            if !args.no_open && ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some()) {
                open_browser(&files.page, &link());
            }
        }
        tokio::select! {
            () = standalone::serve(listener, options, keys.clone(), stopped()) => {}
            () = hand_out(control, link) => {}
        }
        Ok(())
    });
    // Do not wait for a search or for the processes of terminals, which end by themselves.
    runtime.shutdown_background();
    served
}

/// The files of a running server, which are removed when it ends.
struct Files {
    socket: PathBuf,
    page: PathBuf,
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.socket);
        let _ = std::fs::remove_file(&self.page);
    }
}

fn listen(ip: IpAddr, port: Option<u16>) -> Result<TcpListener, Error> {
    if !ip.is_loopback() {
        return Err(Error::new(format!("{ip} is not a loopback address, and `shoal ui` does not encrypt"))
            .hint(format!("forward the port: ssh -L {DEFAULT_PORT}:127.0.0.1:{DEFAULT_PORT} HOST"))
            .hint("or serve the page over TLS: shoal mesh up --api IP:PORT")
            .code(2));
    }
    let fallbacks = || (DEFAULT_PORT..DEFAULT_PORT + PORTS_TRIED).chain([0]).collect();
    let ports: Vec<u16> = port.map_or_else(fallbacks, |port| vec![port]);
    let addresses: Vec<SocketAddr> = ports.into_iter().map(|port| SocketAddr::new(ip, port)).collect();
    TcpListener::bind(addresses.as_slice()).map_err(|error| {
        Error::new(format!("failed to listen on {}: {error}", addresses[0])).hint("choose another port with --port")
    })
}

/// Writes an address with a new key to each client of the control socket. Only the socket's owner
/// can connect.
async fn hand_out(control: tokio::net::UnixListener, link: impl Fn() -> String) {
    let me = nix::unistd::geteuid().as_raw();
    loop {
        match control.accept().await {
            // The socket gets its permissions a moment after it appears, so check the caller too.
            Ok((mut stream, _)) if stream.peer_cred().is_ok_and(|peer| peer.uid() == me) => {
                let _ = stream.write_all(format!("{}\n", link()).as_bytes()).await;
            }
            Ok(_) => {}
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

/// Asks the running server for an address with a new key, and removes the files of killed servers.
fn new_key(folder: &Path, port: Option<u16>) -> Result<String, Error> {
    let prefix = port.map(|port| format!("{port}-")).unwrap_or_default();
    let mut servers = Vec::new();
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if !entry.file_name().to_str().is_some_and(|name| name.starts_with(&prefix) && name.ends_with(".sock")) {
            continue;
        }
        let socket = entry.path();
        match client::socket::connect(&socket) {
            Ok(stream) => servers.push(stream),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                drop(Files { page: socket.with_extension("html"), socket });
            }
            Err(error) => return Err(Error::new(format!("failed to connect to {}: {error}", socket.display()))),
        }
    }
    let server = match servers.as_slice() {
        [server] => server,
        [] => return Err(Error::new("no `shoal ui` runs here").hint("start it with `shoal ui`")),
        _ => return Err(Error::new("several `shoal ui` run here").hint("choose one with --port").code(2)),
    };
    server.set_read_timeout(Some(KEY_WITHIN))?;
    let line = io::BufReader::new(server).lines().next().unwrap_or_else(|| Err(ErrorKind::UnexpectedEof.into()));
    line.map_err(|error| Error::new(format!("failed to get a key from `shoal ui`: {error}")))
}

/// Opens `link` in a browser. All users can read the arguments of a process, so the browser gets a
/// private file that redirects to the link.
fn open_browser(page: &Path, link: &str) {
    let html = format!("<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={link}\">\n");
    let started = kernel::file::replace_private_unsynced(page, html.as_bytes(), Unsynced::UntilReboot).and_then(|()| {
        Command::new("xdg-open").arg(page).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()
    });
    match started {
        Ok(mut child) => drop(std::thread::spawn(move || child.wait())),
        Err(error) => eprintln!("shoal: failed to open a browser with xdg-open: {error}; open the address yourself"),
    }
}
