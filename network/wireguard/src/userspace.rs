//! The program `shoal-tunnel`: VXLAN inside WireGuard, between a TAP device and a UDP socket.
//!
//! The process adds the VXLAN header itself. The kernel can therefore hand it 64 KiB of TCP at a
//! time, which it could not do behind a VXLAN device. The UDP socket carries batches too.

mod offload;
mod peers;
mod socket;

use crate::config::{Request, SOCKET, VERSION};
use crate::process::PID_FILE;
use crate::{Error, failed};
use container::overlay::{Channel, TAP_DEVICE};
use kernel::file::Unsynced;
use kernel::process::ProcessId;
use kernel::seccomp::FileAccess;
use nix::poll::PollFlags;
use offload::Coalescer;
use peers::{Output, Peers};
use socket::{Sender, receive};
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddrV4, UdpSocket};
use std::os::fd::AsFd;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::time::{Duration, Instant};

/// The user and group id of the process. Distributions do not assign it.
const USER: u32 = 65_532;
/// Added to the nice value. As with the kernel's WireGuard, packets must not wait behind busy
/// programs, or the peers would take the path for broken.
const NICE: i32 = -10;
/// The interval at which WireGuard's timers run.
const TIMERS_EVERY: Duration = Duration::from_millis(250);
/// The further wait of a process without packets. The timers have a resolution of seconds.
const IDLE_DELAY: Duration = Duration::from_millis(750);
/// The most reads from one descriptor in a row, so that neither direction starves the other.
const READS_MAX: usize = 64;
/// The size of the read buffer: the largest IP packet with the headers in front of it.
const BUFFER_BYTES: usize = 66_000;
/// The time that the node has to send its request. No packets flow meanwhile.
const REQUEST_WITHIN: Duration = Duration::from_secs(1);
/// The longest request. The configuration of 4,096 peers fits.
const REQUEST_BYTES_MAX: u64 = 2 << 20;

/// Opens the devices and the control socket in `folder`, continues as an unprivileged daemon, and
/// serves until it is killed.
pub fn run(folder: &Path) -> Result<(), Error> {
    kernel::descriptor::close_inherited();
    std::env::set_current_dir(folder).map_err(failed(format!("enter {}", folder.display())))?;
    let port = Channel::WIREGUARD.local_port;
    let udp = socket::open(port).map_err(failed(format!("listen on port {port}/udp")))?;
    let tap = kernel::tap::open(TAP_DEVICE).map_err(failed(format!("create {TAP_DEVICE} with /dev/net/tun")))?;
    let control = kernel::file::absent(std::fs::remove_file(SOCKET)).and_then(|_| UnixListener::bind(SOCKET));
    let control = control.map_err(failed(format!("listen on {SOCKET}")))?;
    confine().map_err(failed("become an unprivileged daemon"))?;
    serve(&tap, &udp, &control).map_err(failed("forward packets"))
}

fn confine() -> io::Result<()> {
    let null = kernel::descriptor::open_null()?;
    kernel::process::daemonize()?;
    kernel::file::save_unsynced(&Path::new(".").join(PID_FILE), &ProcessId::own(), Unsynced::UntilReboot)
        .map_err(io::Error::other)?;
    // A tunnel that works at its old priority is better than none.
    let _ = rustix::process::nice(NICE);
    kernel::user::drop_privileges(USER, 0)?;
    kernel::seccomp::restrict_to_server(FileAccess::Read)?;
    kernel::descriptor::detach_streams(&null)
}

/// The two directions in which packets leave the process, each with its pending batch.
struct Batches<'a> {
    tap: &'a File,
    coalescer: Coalescer,
    sender: Sender<'a>,
}

impl Output for Batches<'_> {
    fn send(&mut self, to: SocketAddrV4, datagram: &[u8]) {
        self.sender.push(to, datagram);
    }

    fn deliver(&mut self, frame: &[u8]) {
        // A frame that the kernel refuses is lost, as on a wire.
        self.coalescer.push(frame, |bytes| drop(self.tap.write(bytes)));
    }
}

impl Batches<'_> {
    fn flush(&mut self) {
        self.sender.flush();
        self.coalescer.flush(|bytes| drop(self.tap.write(bytes)));
    }
}

#[derive(Clone, Copy)]
enum Source {
    Tap,
    Udp,
    Control,
}

fn serve(mut tap: &File, udp: &UdpSocket, control: &UnixListener) -> io::Result<()> {
    let sources = [(tap.as_fd(), Source::Tap), (udp.as_fd(), Source::Udp), (control.as_fd(), Source::Control)];
    let sources = sources.map(|(descriptor, source)| (descriptor, PollFlags::POLLIN, source));
    let mut output = Batches { tap, coalescer: Coalescer::default(), sender: Sender::new(udp) };
    let mut peers = Peers::default();
    let mut buffer = vec![0; BUFFER_BYTES];
    let mut segment = Vec::new();
    let mut timers_at = Instant::now();
    loop {
        let wake_at = if peers.counts_runs() { timers_at } else { timers_at + IDLE_DELAY };
        for source in kernel::poll::ready(&sources, Some(wake_at.saturating_duration_since(Instant::now())))? {
            match source {
                Source::Tap => {
                    for _ in 0..READS_MAX {
                        let length = match tap.read(&mut buffer) {
                            Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                            // The device was deleted. The node starts a new process.
                            length => length?,
                        };
                        offload::split(&mut buffer[..length], &mut segment, |frame| peers.send(frame, &mut output));
                    }
                }
                Source::Udp => {
                    for _ in 0..READS_MAX {
                        let Some((from, datagrams)) = receive(udp, &mut buffer) else { break };
                        datagrams.for_each(|datagram| peers.receive(from, datagram, &mut output));
                    }
                }
                // The node notices a failed request, and replaces this process.
                Source::Control => drop(answer(control, &mut peers, &mut output)),
            }
            output.flush();
        }
        if Instant::now() >= timers_at {
            timers_at = Instant::now() + TIMERS_EVERY;
            peers.run_timers(&mut output);
            output.flush();
        }
    }
}

fn answer(control: &UnixListener, peers: &mut Peers, output: &mut impl Output) -> io::Result<()> {
    let (mut stream, _) = control.accept()?;
    stream.set_read_timeout(Some(REQUEST_WITHIN))?;
    stream.set_write_timeout(Some(REQUEST_WITHIN))?;
    let mut line = Vec::new();
    BufReader::new((&stream).take(REQUEST_BYTES_MAX)).read_until(b'\n', &mut line)?;
    let Request { version: VERSION, config } = serde_json::from_slice(&line)? else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    peers.configure(&config, output);
    stream.write_all(&serde_json::to_vec(&peers.endpoints())?)
}
