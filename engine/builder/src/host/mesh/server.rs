//! The member's side: answers the calls of one stream.

use super::wire::{self, BUSY_EVERY, Call, Job, Reply};
use crate::error::BuildError;
use crate::graph::{LAYERS_MAX, Network};
use crate::host::cache::local::{Closed, Local};
use crate::host::locks::{self, Locks};
use crate::host::run::{Runner, Step, directories};
use crate::host::transfer::require_space;
use crate::host::{cache, now};
use crate::progress::{Cancel, Event, Progress, TaskId};
use crate::record::Record;
use crate::request::{Request, RunSettings};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use engine::Engine;
use image::Store;
use image::store::built::{Layer, Sealed};
use kernel::sync::locked;
use oci::{Digest, Platform};
use std::collections::HashMap;
use std::io::{self, BufReader, Read, Write};
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};

/// Answers the calls of another member's build until it closes the stream or has run a step.
/// `platforms` returns the platforms whose steps this member takes.
pub fn serve(
    engine: &Engine,
    platforms: &dyn Fn() -> io::Result<Vec<Platform>>,
    input: impl Read + Send + 'static,
    output: impl Write + Send + 'static,
) -> Result<(), BuildError> {
    let output = Arc::new(Output { stream: Mutex::new(Box::new(output)), cancel: Cancel::default() });
    let unleased = engine.images().map_err(BuildError::failed("open the store"))?;
    let store = unleased.leased();
    let cache = Local::open(engine, store.clone())?;
    let mut server = Server { engine, platforms, store, cache, output: Arc::clone(&output), offered: HashMap::new() };
    if let Err(error) = server.answer(BufReader::new(input)) {
        output.send(&match error {
            BuildError::Exit { code } => Reply::Exit(code),
            error => Reply::Failed(error.with_causes()),
        });
    }
    let marker = server.close();
    marker.map_or(Ok(()), |closed| closed.clean_up(engine, &unleased))
}

/// The stream to the build. A write that fails cancels the step.
struct Output {
    stream: Mutex<Box<dyn Write + Send>>,
    cancel: Cancel,
}

impl Output {
    fn send(&self, reply: &Reply) {
        if wire::send(&mut *locked(&self.stream), reply).is_err() {
            self.cancel.cancel();
        }
    }

    /// Sends signs of life while `work` runs.
    fn busy<T>(&self, work: impl FnOnce() -> T) -> T {
        std::thread::scope(|scope| {
            let (_running, ended) = mpsc::sync_channel::<()>(0);
            scope.spawn(move || {
                while ended.recv_timeout(BUSY_EVERY) == Err(RecvTimeoutError::Timeout) {
                    self.send(&Reply::Busy);
                }
            });
            work()
        })
    }
}

impl Progress for Output {
    fn event(&self, event: Event<'_>) {
        if let Event::Output { is_stderr, bytes, .. } = event {
            self.send(&Reply::Output { is_stderr, data: BASE64_STANDARD.encode(bytes) });
        }
    }
}

struct Server<'a> {
    engine: &'a Engine,
    platforms: &'a dyn Fn() -> io::Result<Vec<Platform>>,
    store: Store,
    cache: Local,
    output: Arc<Output>,
    /// The layers that were found, by the digest of their blobs. No other blob may be fetched.
    offered: HashMap<Digest, Sealed>,
}

impl Server<'_> {
    /// Ends the lease. Returns the build's marker if the cache has grown.
    fn close(self) -> Option<Closed> {
        self.cache.close()
    }

    fn answer(&mut self, mut input: BufReader<impl Read + Send + 'static>) -> Result<(), BuildError> {
        let output = Arc::clone(&self.output);
        loop {
            match wire::receive(&mut input) {
                Ok(Call::Find { key, epoch }) => {
                    output.send(&output.busy(|| self.find(&key, epoch)).unwrap_or(Reply::Missing));
                }
                Ok(Call::Fetch { blob }) => {
                    let unknown = || BuildError::invalid(format!("the layer {blob} was not offered"));
                    self.send_layer(self.offered.get(&blob).ok_or_else(unknown)?)?;
                }
                Ok(Call::Run(job)) => return self.send_layer(&output.busy(|| self.run(&job, input))?),
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(()),
                Err(error) => return Err(BuildError::failed("read the request")(error)),
            }
        }
    }

    fn find(&mut self, key: &Digest, epoch: Option<i64>) -> Option<Reply> {
        let entry = self.cache.find(key)?;
        let layer = match &entry.layer {
            // The times in a blob cannot be limited afterwards.
            Some(Layer::Blob(_)) if epoch.is_some() => return None,
            Some(layer) => Some(self.store.seal(layer, epoch).ok()?),
            None => None,
        };
        self.offered.extend(layer.iter().map(|layer| (layer.blob.digest, layer.clone())));
        Some(Reply::Found { record: entry.record(), layer: layer.map(Box::new) })
    }

    fn send_layer(&self, layer: &Sealed) -> Result<(), BuildError> {
        let mut stream = locked(&self.output.stream);
        wire::send(&mut *stream, &Reply::Layer(layer.clone().into())).map_err(BuildError::failed("send a layer"))?;
        wire::send_blob(&mut *stream, &self.store, &layer.blob.digest)
    }

    fn run(&self, job: &Job, mut input: impl Read + Send + 'static) -> Result<Sealed, BuildError> {
        let request = request(job)?;
        let cancel = &self.output.cancel;
        let platform = &job.run.platform;
        let own = (self.platforms)().map_err(BuildError::failed("ask the member's node which steps it takes"))?;
        if !own.iter().any(|own| own.architecture == platform.architecture) {
            return Err(BuildError::invalid(format!("this member takes no steps for {platform}")));
        }
        cache::recover(self.engine, &self.store)?;
        self.cache.announce_mounts(&job.run);
        self.cache.note_run(&job.run);
        for layer in job.base.iter().chain(job.sources.iter().flatten()) {
            self.require(layer, &mut input)?;
        }
        // The build sends nothing more, so this read ends when the stream closes.
        let closed = cancel.clone();
        let watch = move || (input.read(&mut [0]).ok(), closed.cancel());
        std::thread::Builder::new().spawn(watch).map_err(BuildError::failed("start a thread"))?;

        let _slot = Locks::new(self.engine.roots()).slot(locks::default_jobs(), cancel, || ())?;
        let unprepared = || BuildError::failed("prepare the layers");
        let stacker = self.store.stacker(&self.engine.roots().run.join("layers")).map_err(unprepared())?;
        let stack = |layers: &Vec<Sealed>| {
            let layers: Vec<Layer> = layers.iter().cloned().map(|layer| Layer::Blob(layer.into())).collect();
            stacker.stack(&layers, &image::progress::Silent).map_err(unprepared())
        };
        let sources: Vec<Vec<PathBuf>> =
            job.sources.iter().map(|layers| Ok(directories(&stack(layers)?))).collect::<Result<_, BuildError>>()?;
        let base = stack(&job.base)?;
        let draft = self.store.draft().map_err(unprepared())?;
        base.set_root(&draft).map_err(unprepared())?;
        let lower = directories(&base);
        let upper = &draft.tree();
        let work = &draft.scratch().join("work");
        std::fs::create_dir(work).map_err(BuildError::failed("start a layer"))?;
        let runner = Runner::new(self.engine, &request, self.output.clone(), cancel);
        let step = Step { run: &job.run, task: TaskId(0), lower: &lower, upper, work, sources: &sources };
        for warning in runner.run(&step)? {
            self.output.send(&Reply::Warning(warning));
        }
        let layer = draft.freeze().map_err(BuildError::failed("store the layer"))?;
        let sealed = self.store.seal(&layer, job.epoch).map_err(BuildError::failed("hash the layer"))?;
        self.keep(&sealed.blob.digest, &format!("{} (for another member)", job.instruction), layer)?;
        Ok(sealed)
    }

    /// Asks for a layer unless the store has it.
    fn require(&self, layer: &Sealed, input: &mut impl Read) -> Result<(), BuildError> {
        let blob = &layer.blob;
        self.cache.announce(&[layer.diff_id, crate::key::guest(&blob.digest)]);
        let present = self.store.hold(&blob.digest).and_then(|()| self.store.has(&blob.digest));
        if present.map_err(BuildError::failed("look for a layer"))? {
            return Ok(());
        }
        require_space(self.store.path(), blob.size).map_err(BuildError::failed("receive a layer"))?;
        self.output.send(&Reply::Need(blob.digest));
        let mut bytes = input.take(blob.size);
        // The build reads the cause of a failure only after it has sent the whole blob.
        wire::receive_blob(&mut bytes, &self.store, blob)
            .inspect_err(|_| drop(io::copy(&mut bytes, &mut io::sink())))?;
        self.keep(&blob.digest, "a layer of another member's build", Layer::Blob(layer.clone().into()))
    }

    /// Keeps a layer for the next step, as an entry that counts against the limit of the cache.
    fn keep(&self, blob: &Digest, description: &str, layer: Layer) -> Result<(), BuildError> {
        let record = Record { key: crate::key::guest(blob), value: *blob, created: now(), layer: None };
        self.cache.add(&record, description, Some(layer))
    }
}

/// Returns the settings of a job. They have no secrets and allow no privilege.
fn request(job: &Job) -> Result<Request, BuildError> {
    let is_too_deep = job.sources.iter().chain([&job.base]).any(|layers| layers.len() > LAYERS_MAX);
    if is_too_deep || job.network == Network::Host || job.sources.len() != job.run.mounts.len() {
        return Err(BuildError::invalid("the step cannot run on another member"));
    }
    let ulimits = job.ulimits.iter().map(|text| text.parse()).collect::<Result<_, _>>();
    let run = RunSettings {
        network: job.network,
        has_writable_hosts: job.has_writable_hosts,
        extra_hosts: job.extra_hosts.clone(),
        ulimits: ulimits.map_err(BuildError::failed("read the limits of the step"))?,
        shm_size: job.shm_size,
        limits: job.limits.clone(),
        ..RunSettings::default()
    };
    Ok(Request { args: job.args.clone(), run, ..Request::default() })
}
