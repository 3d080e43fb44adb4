//! Serves exec streams from the local API and from other nodes.
//!
//! Runs a process in an instance and relays its input, output and exit code. The process is killed
//! if the client disconnects.

use super::runner::Runner;
use base::peers::{self, Channel};
use base::streams::watched;
use client::exec::{ExecRequest, Frame, Frames};
use host::blocking;
use host::error::HostError;
use host::traits::Running;
use p2p::Mesh;
use p2p::supervisor::Supervisor;
use serve::limiter::{Limiter, Party, Permit};
use service::NodeId;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::{Arc, LazyLock};
use std::time::Duration;
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadHalf};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

/// Maximum number of concurrent exec sessions from other nodes.
const EXECS_MAX: usize = 64;
/// The part of [`EXECS_MAX`] that only operators can use.
const EXECS_RESERVED: usize = 8;
/// Maximum number of sessions of this node's own API. Each waits on one of tokio's 512 threads.
const LOCAL_MAX: usize = 512;
/// Maximum number of streams from other nodes, including those that have yet to name their party.
const STREAMS_MAX: usize = 2 * EXECS_MAX;
/// Number of frames buffered for a slow reader before the writer blocks.
const FRAMES_MAX: usize = 16;
/// Size of one read, equal to the default pipe capacity.
const BLOCK_BYTES: usize = 64 * 1024;
/// Maximum time to wait for the client to send its exec request after it opens a stream.
const ASK_WITHIN: Duration = Duration::from_secs(10);
/// Interval between keep-alive frames sent to the client. If the process does not read its stdin,
/// the node stops reading from the client, and can then detect a disconnect only by writing.
const SPEAK_EVERY: Duration = Duration::from_secs(2);
/// Time between SIGTERM and SIGKILL.
const END_WITHIN: Duration = Duration::from_secs(2);

const EXECS: Channel = Channel::among_members("exec").also_to_workers();
/// The channel of terminals. It has the frames of an exec stream, but the field `instance` of the
/// request holds the name or id of any container.
const TERMINALS: Channel = Channel::among_members("terminal").also_to_workers();

/// The sessions of this node's own API. Projects get as many as from other nodes.
static LOCAL: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(LOCAL_MAX, LOCAL_MAX - (EXECS_MAX - EXECS_RESERVED)));

/// Starts the process that a client asks for. It may block.
type Start = dyn Fn(&ExecRequest) -> Result<Running, ExecError> + Send + Sync;

/// A way to start processes on this host, with the channel on which other nodes ask for it.
#[derive(Clone)]
pub(crate) struct Service {
    channel: Channel,
    start: Arc<Start>,
}

impl Service {
    /// Runs commands in the instances of services.
    pub(crate) fn instances(runner: &Runner) -> Self {
        let runner = runner.clone();
        let start = move |ask: &ExecRequest| -> Result<Running, ExecError> {
            let container = runner.container(&ask.instance).ok_or(ExecError::NoContainer)?;
            Ok(runner.engine().exec(&container, ask)?)
        };
        Self { channel: EXECS, start: Arc::new(start) }
    }

    /// Opens terminals in all containers of a node.
    pub(crate) fn terminals(runner: &Runner) -> Self {
        let engine = runner.engine();
        Self::with_terminals(move |ask| engine.terminal(ask))
    }

    /// Opens terminals with `start`.
    pub(crate) fn with_terminals(
        start: impl Fn(&ExecRequest) -> Result<Running, HostError> + Send + Sync + 'static,
    ) -> Self {
        Self { channel: TERMINALS, start: Arc::new(move |ask: &ExecRequest| Ok(start(ask)?)) }
    }
}

/// Starts accepting the streams of `service` from other nodes.
pub(crate) async fn serve(mesh: &Mesh, service: Service, tasks: &mut Supervisor) -> Result<(), p2p::mesh::Error> {
    let streams = peers::accept(mesh, service.channel).await?;
    let name = format!("{} server", service.channel.name);
    let sessions = Limiter::new(EXECS_MAX, EXECS_RESERVED);
    let server = peers::serve_streams(streams, STREAMS_MAX, tasks.spawner(), move |_, stream| {
        let service = service.clone();
        let sessions = sessions.clone();
        async move { carry_within(stream, &service, &sessions).await }
    });
    tasks.spawn(&name, server);
    Ok(())
}

/// Connects an API client's exec stream to the node that runs the target container.
pub(crate) async fn pass(
    mut client: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    mesh: &Mesh,
    service: &Service,
    node: &NodeId,
) {
    if *node == NodeId::new(mesh.id()) {
        return carry(client, service).await;
    }
    let opened = match node.parse::<p2p::NodeId>() {
        Ok(peer) => peers::open(mesh, service.channel, peer).await,
        Err(error) => Err(error.into()),
    };
    match opened {
        Ok(mut stream) => drop(tokio::io::copy_bidirectional(&mut client, &mut stream).await),
        Err(error) => {
            let members = mesh.members().await.unwrap_or_default();
            let member = members.into_iter().find(|member| NodeId::new(member.id) == *node);
            let name = member.map(|member| format!(" {}", member.name)).unwrap_or_default();
            let text = format!("failed to reach its node{name}: {}; {}", error.reason(), peers::SILENCE_HINT);
            let _ = client.write_all(&Frame::Failed(text).encode()).await;
            let _ = client.shutdown().await;
        }
    }
}

/// Serves one exec session on this node.
pub(crate) async fn carry(stream: impl AsyncRead + AsyncWrite + Send + 'static, service: &Service) {
    carry_within(stream, service, &LOCAL).await;
}

/// Like [`carry`], but the session needs a slot of `sessions`.
async fn carry_within(stream: impl AsyncRead + AsyncWrite + Send + 'static, service: &Service, sessions: &Limiter) {
    let (reader, writer) = tokio::io::split(stream);
    let (sender, outgoing) = mpsc::channel::<Frame>(FRAMES_MAX);
    let mut writing = JoinSet::new();
    writing.spawn(speak(writer, outgoing));
    let mut incoming = Incoming::new(reader);
    // The slot is held until the client has read the output.
    let mut permit = None;
    let ended = match begin(&mut incoming, service, sessions, &mut permit).await {
        Ok(running) => run(running, incoming, &sender).await,
        Err(error) => Frame::Failed(error.to_string()),
    };
    let _ = sender.send(ended).await;
    drop(sender);
    let _ = writing.join_next().await;
}

/// Writes outgoing frames and keep-alives until the channel closes or the client disconnects.
async fn speak(mut writer: impl AsyncWrite + Unpin, mut outgoing: mpsc::Receiver<Frame>) {
    loop {
        let frame = match tokio::time::timeout(SPEAK_EVERY, outgoing.recv()).await {
            Ok(Some(frame)) => frame,
            Ok(None) => break,
            Err(_) => Frame::Output(Vec::new()),
        };
        if writer.write_all(&frame.encode()).await.is_err() || writer.flush().await.is_err() {
            break;
        }
    }
    let _ = writer.shutdown().await;
}

/// Failure to start a process in an instance.
#[derive(Debug, Error)]
enum ExecError {
    /// The first frame did not arrive in time or was not a request.
    #[error("no exec request was received")]
    NoRequest,
    #[error("your share of the node's exec sessions is in use; close one, and try again")]
    Busy,
    /// The instance has not started, or is gone.
    #[error("the instance has no container on its node")]
    NoContainer,
    /// The engine failed to start the process.
    #[error(transparent)]
    Host(#[from] HostError),
}

async fn begin<T: AsyncRead>(
    incoming: &mut Incoming<T>,
    service: &Service,
    sessions: &Limiter,
    permit: &mut Option<Arc<Permit>>,
) -> Result<Running, ExecError> {
    let first = tokio::time::timeout(ASK_WITHIN, incoming.next()).await;
    let Ok(Some(Frame::Request(ask))) = first else { return Err(ExecError::NoRequest) };
    let party = ask.party.as_deref().map_or(Party::Operators, Party::named);
    let slot = Arc::new(sessions.try_acquire(&party).ok_or(ExecError::Busy)?);
    *permit = Some(Arc::clone(&slot));
    let start = Arc::clone(&service.start);
    // The threads hold the slot too, because they go on if the session is dropped.
    blocking(move || -> Result<Running, ExecError> {
        let mut running = start(&ask)?;
        let wait = running.wait;
        running.wait = Box::new(move || (wait(), slot).0);
        Ok(running)
    })
    .await
}

/// Relays input and output until the process exits, and returns the final frame. Kills the process
/// if the client disconnects.
async fn run<T: AsyncRead>(running: Running, mut incoming: Incoming<T>, sender: &mpsc::Sender<Frame>) -> Frame {
    let Running { input, output, errors, wait, kill, resize } = running;
    let (over, is_over) = watch::channel(false);
    let mut outputs = JoinSet::new();
    if let Some(output) = output {
        outputs.spawn(pass_on(output, Frame::Output, sender.clone(), is_over.clone()));
    }
    if let Some(errors) = errors {
        outputs.spawn(pass_on(errors, Frame::Errors, sender.clone(), is_over.clone()));
    }
    let (typed, to_type) = mpsc::channel::<Vec<u8>>(FRAMES_MAX);
    let mut feeding = JoinSet::new();
    feeding.spawn(feed(input, to_type));
    let mut typed = Some(typed);
    let mut ended = tokio::task::spawn_blocking(wait);
    let listen = async {
        while let Some(frame) = incoming.next().await {
            match (frame, &typed) {
                (Frame::Input(bytes), _) if bytes.is_empty() => typed = None,
                // This send waits if the process is not reading its stdin, and so applies
                // backpressure to the client.
                (Frame::Input(bytes), Some(typed)) => drop(typed.send(bytes).await),
                (Frame::Size(rows, columns), _) => resize(rows, columns),
                _ => {}
            }
        }
    };
    let code = tokio::select! {
        code = &mut ended => code,
        () = async { tokio::select! { () = listen => {}, () = sender.closed() => {} } } => {
            kill();
            if let Ok(code) = tokio::time::timeout(END_WITHIN, &mut ended).await {
                code
            } else {
                kill();
                ended.await
            }
        }
    };
    feeding.abort_all();
    let _ = over.send(true);
    while outputs.join_next().await.is_some() {}
    code.map_or_else(|error| Frame::Failed(error.to_string()), Frame::End)
}

/// Forwards a process's output, including any still buffered when it exits. Later output from its
/// children is discarded.
async fn pass_on(
    from: OwnedFd,
    frame: fn(Vec<u8>) -> Frame,
    sender: mpsc::Sender<Frame>,
    mut over: watch::Receiver<bool>,
) {
    let Ok(from) = watched(from) else { return };
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        let last = tokio::select! {
            ready = from.readable() => match ready {
                Ok(mut ready) => {
                    ready.clear_ready();
                    false
                }
                Err(_) => return,
            },
            _ = over.wait_for(|over| *over) => true,
        };
        loop {
            match from.get_ref().read(&mut block) {
                Ok(0) => return,
                Ok(count) => {
                    if sender.send(frame(block[..count].to_vec())).await.is_err() {
                        return;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && !last => break,
                Err(_) => return,
            }
        }
    }
}

/// Writes the client's input to the process, and closes its stdin when the channel closes.
async fn feed(input: Option<OwnedFd>, mut typed: mpsc::Receiver<Vec<u8>>) {
    let Some(Ok(input)) = input.map(watched) else { return };
    while let Some(bytes) = typed.recv().await {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let Ok(mut ready) = input.writable().await else { return };
            match ready.try_io(|file| file.get_ref().write(rest)) {
                Ok(Ok(count)) => rest = &rest[count..],
                Ok(Err(error)) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(Err(_)) => return,
                Err(_) => {}
            }
        }
    }
}

/// Reads frames from a stream.
#[derive(Debug)]
pub struct Incoming<T> {
    reader: ReadHalf<T>,
    frames: Frames,
}

impl<T: AsyncRead> Incoming<T> {
    /// Reads frames from `reader`.
    pub fn new(reader: ReadHalf<T>) -> Self {
        Self { reader, frames: Frames::default() }
    }

    /// Returns the next frame, or `None` on disconnect or a protocol error. This method is cancel
    /// safe.
    pub async fn next(&mut self) -> Option<Frame> {
        let mut block = vec![0; BLOCK_BYTES];
        loop {
            if let Some(frame) = self.frames.next_frame().ok()? {
                return Some(frame);
            }
            let count = self.reader.read(&mut block).await.ok().filter(|count| *count > 0)?;
            self.frames.push(&block[..count]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::net::UnixStream;

    #[tokio::test]
    async fn a_process_that_reads_nothing_ends_when_its_caller_has_gone() {
        let (mut caller, node) = tokio::io::duplex(BLOCK_BYTES);
        let (reader, writer) = tokio::io::split(node);
        let (sender, outgoing) = mpsc::channel(FRAMES_MAX);
        let (input, _unread) = UnixStream::pair().unwrap();
        input.set_nonblocking(true).unwrap();
        let (killed, is_killed) = std::sync::mpsc::channel();
        let running = Running {
            input: Some(OwnedFd::from(input)),
            output: None,
            errors: None,
            wait: Box::new(move || is_killed.recv().map_or(1, |()| 143)),
            kill: Box::new(move || {
                let _ = killed.send(());
            }),
            resize: Box::new(|_, _| {}),
        };
        tokio::spawn(speak(writer, outgoing));
        let incoming = Incoming::new(reader);
        let ended = tokio::spawn(async move { run(running, incoming, &sender).await });
        // Send input until every buffer on the way to the process is full and a write blocks.
        let block = Frame::Input(vec![0; BLOCK_BYTES]).encode();
        while tokio::time::timeout(Duration::from_millis(200), caller.write_all(&block)).await.is_ok() {}
        drop(caller);
        let ended = tokio::time::timeout(Duration::from_secs(60), ended).await;
        assert_eq!(ended.expect("the process exits").unwrap(), Frame::End(143));
    }

    #[tokio::test]
    async fn local_sessions_have_a_share() {
        let party = Party::named("project:local");
        let _taken = Vec::from_iter(std::iter::from_fn(|| LOCAL.try_acquire(&party)));
        let service = Service { channel: EXECS, start: Arc::new(|_: &ExecRequest| Err(ExecError::NoContainer)) };
        let (mut caller, node) = tokio::io::duplex(BLOCK_BYTES);
        let ask = ExecRequest { party: Some(party.name()), ..ExecRequest::default() };
        caller.write_all(&Frame::Request(ask).encode()).await.unwrap();
        carry(node, &service).await;
        let mut answer = Vec::new();
        caller.read_to_end(&mut answer).await.unwrap();
        assert!(answer.ends_with(&Frame::Failed(ExecError::Busy.to_string()).encode()));
    }

    #[tokio::test]
    async fn a_project_leaves_sessions_to_others() {
        let sessions = Limiter::new(2, 0);
        let _taken = sessions.try_acquire(&Party::named("project:test"));
        let service = Service { channel: EXECS, start: Arc::new(|_: &ExecRequest| Err(ExecError::NoContainer)) };
        for (party, is_refused) in [(Some("project:test"), true), (Some("project:prod"), false), (None, false)] {
            let (mut caller, node) = tokio::io::duplex(BLOCK_BYTES);
            let ask = ExecRequest { party: party.map(str::to_owned), ..ExecRequest::default() };
            caller.write_all(&Frame::Request(ask).encode()).await.unwrap();
            carry_within(node, &service, &sessions).await;
            let expected = if is_refused { ExecError::Busy } else { ExecError::NoContainer };
            let mut answer = Vec::new();
            caller.read_to_end(&mut answer).await.unwrap();
            assert!(answer.ends_with(&Frame::Failed(expected.to_string()).encode()), "{party:?}");
        }
    }
}
