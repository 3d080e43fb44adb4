//! The build's side: asks members for cached steps, and has them run steps.

use super::wire::{self, Call, Job, Reply};
use crate::error::BuildError;
use crate::graph::{Mount, Network, Run};
use crate::host::run;
use crate::host::session::Session;
use crate::host::solved::RemoteCache;
use crate::host::transfer::Task;
use crate::progress::{Cancel, Event};
use crate::record::Record;
use crate::request::RunSettings;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use image::store::built::{Layer, Sealed};
use kernel::sync::locked;
use oci::manifest::media;
use oci::{Descriptor, Digest, Platform};
use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

/// The most members that one build asks for cached steps. Each starts a process to answer.
const QUERIED_MAX: usize = 16;
/// The time after which a silent member is no longer asked for cached steps.
const FIND_PATIENCE: Duration = Duration::from_secs(5);
/// The longest lookup. A member may have to hash a large layer, but must not hold up every build.
const FIND_MAX: Duration = Duration::from_secs(30);
/// The time after which a silent member is given up during a step or a transfer.
const WORK_PATIENCE: Duration = Duration::from_secs(30);
/// The most warnings that are accepted for one step.
const WARNINGS_MAX: usize = 100;
/// The longest wait for a stream between two checks for a cancellation.
const TICK: Duration = Duration::from_millis(100);

/// Another member of the mesh.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: String,
    pub name: String,
    /// The platforms whose steps it takes. Empty if it takes no work.
    pub platforms: Vec<Platform>,
}

/// The access to the other members of a mesh.
pub trait Members: Send + Sync {
    /// Lists the members that are alive and trusted, the preferred ones first.
    fn list(&self) -> Vec<Member>;

    /// Opens a stream to a process on `member` that runs [`serve`](super::serve).
    fn connect(&self, member: &Member) -> io::Result<UnixStream>;
}

/// A RUN step and the layers that it reads.
pub(in crate::host) struct RemoteStep<'a> {
    pub(in crate::host) run: &'a Run,
    pub(in crate::host) instruction: &'a str,
    pub(in crate::host) base: &'a [Layer],
    /// The layers of the source of each mount.
    pub(in crate::host) sources: &'a [Vec<Layer>],
}

/// The members as one build sees them. None is contacted before the local cache has a miss.
pub(in crate::host) struct Peers<'a> {
    mesh: &'a dyn Members,
    session: Session<'a>,
    epoch: Option<i64>,
    members: OnceLock<Vec<Member>>,
    /// The streams for lookups. A stream that fails is dropped.
    streams: OnceLock<Mutex<Vec<(Member, Stream)>>>,
    answers: Mutex<HashMap<Digest, Option<Record>>>,
    /// The layers that members have offered, by diff id, each with the key of its step.
    offers: Mutex<HashMap<Digest, (Member, Digest, Sealed)>>,
}

impl<'a> Peers<'a> {
    pub(in crate::host) fn new(mesh: &'a dyn Members, session: Session<'a>, epoch: Option<i64>) -> Self {
        let (members, streams, answers, offers) = Default::default();
        Self { mesh, session, epoch, members, streams, answers, offers }
    }

    fn members(&self) -> &[Member] {
        self.members.get_or_init(|| self.mesh.list())
    }

    fn open(&self, member: &Member, cancel: &Cancel, patience: Duration) -> io::Result<Stream> {
        let socket = self.mesh.connect(member)?;
        socket.set_read_timeout(Some(TICK))?;
        socket.set_write_timeout(Some(TICK))?;
        Ok(Stream(BufReader::new(Socket { socket, cancel: cancel.clone(), patience, deadline: None })))
    }

    /// Asks all members at once. The answer of the first one that has the key counts.
    fn query(&self, key: &Digest) -> Option<Record> {
        let open =
            |member: &Member| Some((member.clone(), self.open(member, self.session.cancel, FIND_PATIENCE).ok()?));
        let connect = || Mutex::new(self.members().iter().take(QUERIED_MAX).filter_map(open).collect());
        let mut streams = locked(self.streams.get_or_init(connect));
        streams.retain_mut(|(_, stream)| {
            stream.0.get_mut().deadline = Some(Instant::now() + FIND_MAX);
            stream.send(&Call::Find { key: *key, epoch: self.epoch }).is_ok()
        });
        let mut first = None;
        streams.retain_mut(|(member, stream)| match stream.reply() {
            Ok(Reply::Found { record, layer }) if layer.as_deref().is_none_or(is_ordinary) => {
                first.get_or_insert_with(|| (member.clone(), record, layer));
                true
            }
            reply => matches!(reply, Ok(Reply::Missing)),
        });
        let (member, record, layer) = first?;
        let diff_id = layer.as_ref().map(|layer| layer.diff_id);
        locked(&self.offers).extend(layer.map(|layer| (layer.diff_id, (member, *key, *layer))));
        Some(Record { layer: diff_id, ..record })
    }

    /// Returns the members that could run a step for another processor than this host's. A step
    /// that uses this host's secrets, network or devices has none.
    pub(in crate::host) fn candidates(&self, run: &Run) -> Vec<&Member> {
        let settings = &self.session.request.run;
        let is_private = |mount: &Mount| matches!(mount, Mount::Secret { .. } | Mount::Ssh { .. });
        let is_bound = run.mounts.iter().any(is_private)
            || run.insecure
            || !run.devices.is_empty()
            || [run.network, settings.network].contains(&Network::Host)
            || settings.network_name.is_some()
            || settings.shell_on_failure;
        let fits = |platform: &Platform| platform.architecture == run.platform.architecture;
        if is_bound || fits(&Platform::base()) {
            return Vec::new();
        }
        self.members().iter().filter(|member| member.platforms.iter().any(fits)).collect()
    }

    /// Runs a step on the first of `members` that can. Returns its layer and its warnings, or
    /// `None` if all of them fail. A command that fails is not repeated.
    pub(in crate::host) fn run(
        &self,
        members: &[&Member],
        step: &RemoteStep<'_>,
        task: Task<'_>,
    ) -> Result<Option<(Layer, Vec<String>)>, BuildError> {
        for member in members {
            task.line(&format!("running on {}", member.name));
            match self.run_on(member, step, task) {
                Ok(result) => return Ok(Some(result)),
                Err(_) if task.cancel.is_cancelled() => return Err(BuildError::Cancelled),
                Err(exit @ BuildError::Exit { .. }) => return Err(exit),
                Err(error) => task.line(&format!("{} could not run the step: {}", member.name, error.with_causes())),
            }
        }
        Ok(None)
    }

    fn run_on(
        &self,
        member: &Member,
        step: &RemoteStep<'_>,
        task: Task<'_>,
    ) -> Result<(Layer, Vec<String>), BuildError> {
        let store = self.session.store;
        let job = self.job(step)?;
        let blobs: Vec<Digest> = job.sources.iter().flatten().chain(&job.base).map(|layer| layer.blob.digest).collect();
        let mut stream = self.open(member, task.cancel, WORK_PATIENCE).map_err(BuildError::failed("connect"))?;
        stream.send(&Call::Run(job.into()))?;
        let mut warnings = Vec::new();
        loop {
            match stream.reply()? {
                Reply::Need(blob) if blobs.contains(&blob) => wire::send_blob(stream.0.get_mut(), store, &blob)?,
                Reply::Output { is_stderr, data } => {
                    let bytes = &BASE64_STANDARD.decode(data).map_err(BuildError::failed("read the output"))?;
                    task.progress.event(Event::Output { task: task.id, is_stderr, bytes });
                }
                Reply::Warning(text) if warnings.len() < WARNINGS_MAX => warnings.push(text),
                // The digest of an uncompressed blob is its diff id, so the store verifies both.
                Reply::Layer(layer) if layer.blob.digest == layer.diff_id && is_ordinary(&layer) => {
                    wire::receive_blob(&mut stream.0, store, &layer.blob)?;
                    return Ok((Layer::Blob(layer), warnings));
                }
                Reply::Exit(code) => return Err(BuildError::Exit { code }),
                _ => return Err(unexpected()),
            }
        }
    }

    fn job(&self, step: &RemoteStep<'_>) -> Result<Job, BuildError> {
        let Session { store, request, .. } = self.session;
        let seal = |layers: &[Layer]| -> Result<Vec<Sealed>, _> {
            layers.iter().map(|layer| store.seal(layer, None).map_err(BuildError::failed("hash a layer"))).collect()
        };
        let RunSettings {
            network,
            extra_hosts,
            ulimits,
            shm_size,
            limits,
            has_writable_hosts,
            network_name: _,
            secrets: _,
            ssh: _,
            entitlements: _,
            shell_on_failure: _,
        } = &request.run;
        let mut args = request.args.clone();
        args.retain(|name, _| run::is_implicit_argument(name));
        Ok(Job {
            run: step.run.clone(),
            instruction: step.instruction.to_owned(),
            base: seal(step.base)?,
            sources: step.sources.iter().map(|layers| seal(layers)).collect::<Result<_, _>>()?,
            args,
            network: *network,
            has_writable_hosts: *has_writable_hosts,
            extra_hosts: extra_hosts.clone(),
            ulimits: ulimits.iter().map(ToString::to_string).collect(),
            shm_size: *shm_size,
            limits: limits.clone(),
            epoch: self.epoch,
        })
    }
}

impl RemoteCache for Peers<'_> {
    fn record(&self, key: &Digest) -> Option<Record> {
        locked(&self.answers).entry(*key).or_insert_with(|| self.query(key)).clone()
    }

    /// Uses a stream of its own, so that lookups and other transfers go on meanwhile.
    fn fetch(&self, diff_id: &Digest, task: Task<'_>) -> Result<Descriptor, BuildError> {
        let (member, key, layer) = locked(&self.offers).get(diff_id).cloned().ok_or_else(unexpected)?;
        let store = self.session.store;
        let blob = &layer.blob;
        // The descriptor enters the new image, so its size must be that of the blob.
        if let Ok(Some(size)) = store.hold(&blob.digest).and_then(|()| store.blob_size(&blob.digest)) {
            return if size == blob.size { Ok(layer.blob) } else { Err(unexpected()) };
        }
        task.line(&format!("fetching {} from {}", blob.digest, member.name));
        let transfer = || {
            let mut stream = self.open(&member, task.cancel, WORK_PATIENCE).map_err(BuildError::failed("connect"))?;
            stream.send(&Call::Find { key, epoch: self.epoch })?;
            stream.send(&Call::Fetch { blob: blob.digest })?;
            stream.reply()?;
            match stream.reply()? {
                Reply::Layer(sent) if *sent == layer => wire::receive_blob(&mut stream.0, store, blob),
                _ => Err(unexpected()),
            }
        };
        match transfer() {
            Ok(()) => Ok(layer.blob),
            Err(_) if task.cancel.is_cancelled() => Err(BuildError::Cancelled),
            Err(error) => Err(BuildError::failed(format!("fetch a layer from {}", member.name))(error)),
        }
    }
}

/// A stream to a member.
struct Stream(BufReader<Socket>);

impl Stream {
    fn send(&mut self, call: &Call) -> Result<(), BuildError> {
        wire::send(self.0.get_mut(), call).map_err(BuildError::failed("send the request"))
    }

    /// Returns the next message that is neither a sign of life nor a failure.
    fn reply(&mut self) -> Result<Reply, BuildError> {
        loop {
            match wire::receive(&mut self.0).map_err(BuildError::failed("read the answer"))? {
                Reply::Busy => {}
                Reply::Failed(message) => return Err(BuildError::invalid(message)),
                reply => return Ok(reply),
            }
        }
    }
}

/// A socket whose reads and writes fail after a cancellation, or after `patience` without progress.
struct Socket {
    socket: UnixStream,
    cancel: Cancel,
    patience: Duration,
    /// The time after which they fail even if the member keeps sending.
    deadline: Option<Instant>,
}

impl Socket {
    fn retry(&self, mut attempt: impl FnMut(&UnixStream) -> io::Result<usize>) -> io::Result<usize> {
        let began = Instant::now();
        while !self.cancel.is_cancelled() {
            if self.deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            match attempt(&self.socket) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && began.elapsed() < self.patience => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let message = format!("the member was silent for {} s", self.patience.as_secs());
                    return Err(io::Error::new(io::ErrorKind::TimedOut, message));
                }
                result => return result,
            }
        }
        Err(io::Error::other(BuildError::Cancelled))
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.retry(|mut socket| socket.read(buffer))
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.retry(|mut socket| socket.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns false for a layer whose descriptor would send those who pull the image to other servers.
fn is_ordinary(Sealed { blob, .. }: &Sealed) -> bool {
    media::is_layer(&blob.media_type) && !media::is_foreign_layer(&blob.media_type) && blob.urls.is_empty()
}

fn unexpected() -> BuildError {
    BuildError::invalid("the member sent an unexpected answer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_layer_that_points_to_another_server_is_not_accepted() {
        let digest = Digest::sha256(b"");
        let mut layer = Sealed { blob: Descriptor::new(media::OCI_LAYER, digest, 0), diff_id: digest };
        assert!(is_ordinary(&layer));
        layer.blob.urls.push("https://example.org/layer".to_owned());
        assert!(!is_ordinary(&layer));
    }

    #[test]
    fn signs_of_life_do_not_extend_a_deadline() {
        let (socket, mut member) = UnixStream::pair().unwrap();
        std::thread::spawn(move || while wire::send(&mut member, &Reply::Busy).is_ok() {});
        let socket =
            Socket { socket, cancel: Cancel::default(), patience: FIND_MAX, deadline: Some(Instant::now() + TICK) };
        assert!(Stream(BufReader::new(socket)).reply().is_err());
    }
}
