//! Implements the node's volume operations. Volumes travel between nodes as [`shadows`], and to and
//! from clients as tar archives. A received volume is visible only once it is complete.

mod shadows;

pub(super) use shadows::project_shadows;

use super::Host;
use ::engine::host::volume::{ReserveGuard, Volumes};
use ::engine::volume::{ANONYMOUS, MOVED, MOVED_AT};
use ::engine::{Engine, EngineError};
use base::keyed_locks::KeyedLocks;
use client::view::VolumeDetails;
use container::overlay::{PROJECT_ID_LABEL, owner_id};
use container::{Mount, MountKind};
use host::error::HostError;
use host::traits::{
    self, ContentAdoption, Integrity, ShadowId, ShadowJob, ShadowSeen, StandbyVolumes as _, VolumeStatus,
};
use kernel::sync::locked;
use scheduler::workload::{InstanceConfig, VolumeOwner, VolumeSeen};
use service::VolumeFacts;
use snapshot::shadow::{Sent, receivable_bytes};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufWriter, Read, Seek};
use std::os::unix::net::UnixStream;
use std::sync::LazyLock;
use std::time::Instant;
use storage::usage::{HOST_DATA, INSPECT_EACH, is_host_data, owner_of, seen};
use storage::volumes::VOLUMES_MAX;
use storage::volumes::moves::MOVE;
use storage::volumes::protocol::{Arrival, Control, SILENCE_MAX, Transfer};
use tokio::sync::OwnedMutexGuard;

/// The container label that lets an unconfined service mount a project's volume of each node.
const SHARES_LABEL: &str = "shoal.shares-volumes";
/// Size of one read or write, in bytes.
const BLOCK_BYTES: usize = 256 * 1024;
/// While a received volume archive is unpacked, the part already read is deallocated
/// (`FALLOC_FL_PUNCH_HOLE`) in steps of this many bytes, so that the data does not take up disk
/// space twice.
const PUNCH_BYTES: u64 = 64 << 20;

/// An error that aborted a volume transfer. Its message is sent to the other side of the transfer.
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Returns the disk quota of the project with an id, or fails if the project may store no more.
type Shares<'a> = dyn Fn(&str) -> Result<Option<u64>, HostError> + Sync + 'a;

/// Placeholder for the node name in the `shoal.moved-to` label. It is used when setting aside a
/// volume that this host received in a move that was then cancelled.
const GIVEN_UP: &str = "another node";

fn arrival(volumes: &Volumes, name: &str) -> Result<Option<Arrival>, ::engine::volume::Error> {
    Ok(volumes.arrived(name)?.and_then(|mark| serde_json::from_str(&mark).ok()))
}

/// Removes a volume that another node has sent, even if it stands in for a standby copy.
fn remove_copy(volumes: &Volumes, name: &str) -> Result<(), ::engine::volume::Error> {
    volumes.end_stand_in(name).and_then(|()| volumes.remove(name)).map(drop)
}

/// Lets a replica use the volumes that a move has just brought here, which is their home now. A
/// global service has no homes, so it gets no volume that stands in for a standby copy.
pub fn end_stand_ins(engine: &Engine, instance: &InstanceConfig) -> Result<(), HostError> {
    let row = &instance.instance;
    for kept in scheduler::home::kept(&instance.service.spec, &row.service_id, &row.slot) {
        engine.volumes().end_stand_in(&instance.filled(&kept.mount.source)?).map_err(HostError::of)?;
    }
    Ok(())
}

/// Fails if `mount` names a volume of this host that the project does not own. The spec of its
/// service does not show that.
pub(super) fn check_confined(engine: &Engine, mount: &Mount, project_id: &str) -> Result<(), HostError> {
    if mount.kind != MountKind::Volume || mount.source.is_empty() {
        return Ok(());
    }
    match find_owner(engine, &mount.source)? {
        Some(VolumeOwner::Offered) => give(engine, &mount.source, project_id),
        owner => storage::volumes::check_owner(&mount.source, owner, project_id),
    }
}

/// Checks the owners of a created replica's volumes, which another may have been first to create.
pub(super) fn check_created(engine: &Engine, instance: &InstanceConfig) -> Result<(), HostError> {
    let config = &instance.service.spec.template.container;
    let shares = config.labels.get(SHARES_LABEL).is_some_and(|value| value == "true");
    for mount in config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
        let filled = instance.filled_mount(mount)?;
        match owner_id(config) {
            Some(id) => check_confined(engine, &filled, &id)?,
            None if shares => {}
            None => check_unclaimed(engine, &mount.source, &filled.source)?,
        }
    }
    Ok(())
}

/// Fails if a project owns the volume `name`, and its `source` depends on the node. No deploy can
/// check that name before the node has joined.
fn check_unclaimed(engine: &Engine, source: &str, name: &str) -> Result<(), HostError> {
    let is_of_node = source.contains("{{") && source.contains(".Node.");
    if is_of_node && matches!(find_owner(engine, name)?, Some(VolumeOwner::Project(_))) {
        return Err(HostError::ProjectVolume { name: name.to_owned() });
    }
    Ok(())
}

/// See [`traits::Volumes::give_volume`].
pub fn give(engine: &Engine, name: &str, project_id: &str) -> Result<(), HostError> {
    let volumes = engine.volumes();
    if is_host_data(&volumes.find(name).map_err(HostError::of)?) {
        return Err(HostError::HostVolume { name: name.to_owned() });
    }
    volumes.label(name, PROJECT_ID_LABEL, project_id).map_err(HostError::of)
}

/// Fails if the project with this id may not create the volume `name`. Hold the result until the
/// volume exists, so that simultaneous requests count each other.
fn reserve(volumes: &Volumes, name: &str, project_id: &str) -> Result<OwnedMutexGuard<()>, HostError> {
    static ADDING: LazyLock<KeyedLocks<String>> = LazyLock::new(KeyedLocks::default);
    let turn = ADDING.blocking_lock(project_id.to_owned());
    let mut own = volumes.list().map_err(HostError::of)?;
    own.retain(|volume| volume.labels.get(PROJECT_ID_LABEL).is_some_and(|id| id == project_id));
    if own.len() >= VOLUMES_MAX && own.iter().all(|volume| volume.name != name) {
        return Err(HostError::TooManyVolumes { max: VOLUMES_MAX });
    }
    Ok(turn)
}

fn find_owner(engine: &Engine, name: &str) -> Result<Option<VolumeOwner>, HostError> {
    match engine.volumes().find(name) {
        Err(::engine::volume::Error::NotFound { .. }) => Ok(None),
        found => Ok(Some(owner_of(&found.map_err(HostError::of)?))),
    }
}

/// Lists the volumes that have data on this host.
///
/// A volume that was moved here is omitted until a container uses it, because the move may still be
/// cancelled.
///
/// `before` holds the previous result. Its volumes stay listed even if they are now empty, so that
/// the node does not republish the list whenever a volume is emptied and refilled.
pub(super) fn with_data(engine: &Engine, before: &mut BTreeSet<String>) -> Result<Vec<String>, EngineError> {
    let volumes = engine.volumes();
    before.retain(|name| volumes.find(name).is_ok());
    before.extend(volumes.with_data()?);
    for name in before.clone() {
        if arrival(&volumes, &name)?.is_some_and(|arrival| arrival.copy.starts_with(MOVE)) {
            before.remove(&name);
        }
    }
    Ok(before.iter().cloned().collect())
}

/// Removes or renames an unused volume that was copied from another node, see
/// [`traits::Volumes::discard_arrival`].
fn discard_arrival(engine: &Engine, volume: &str, copy: Option<&str>) -> Result<(), EngineError> {
    let volumes = engine.volumes();
    match (arrival(&volumes, volume)?, copy) {
        (Some(arrival), Some(copy)) if arrival.copy == copy => remove_copy(&volumes, volume)?,
        (Some(arrival), None) if arrival.copy.starts_with(MOVE) => volumes.retire(volume, GIVEN_UP).map(drop)?,
        _ => {}
    }
    Ok(())
}

/// Marks a volume as moving to node `to`, so that no new container can start with it. If `to` is
/// `None`, clears the mark. Returns true if a running container or an import still uses the marked
/// volume.
fn hold(engine: &Engine, volume: &str, to: Option<&str>) -> Result<bool, EngineError> {
    let volumes = engine.volumes();
    volumes.set_leaving(volume, to)?;
    Ok(to.is_some() && (engine.running_with(volume)?.is_some() || volumes.is_importing(volume)))
}

/// Returns the labels for a copy of `volume`, or an error if its content cannot be sent.
fn labels_to_send(
    volumes: &Volumes,
    volume: &::engine::volume::Volume,
    id: &ShadowId,
) -> Result<BTreeMap<String, String>, Failure> {
    if volumes.is_elsewhere(volume) {
        let name = &volume.name;
        return Err(
            format!("the content of volume {name} is on another file system: mount it on the other node").into()
        );
    }
    let mut labels = volume.labels.clone();
    labels.retain(|key, _| {
        ![MOVED, MOVED_AT, ANONYMOUS, HOST_DATA, ::engine::volume::SUPERSEDED].contains(&key.as_str())
    });
    if let Some([source, target]) = id.owners.as_deref() {
        storage::volumes::check_owner(&volume.name, Some(owner_of(volume)), source)?;
        labels.insert(PROJECT_ID_LABEL.to_owned(), target.clone());
    }
    // With `volume copy`, an operator makes a plain volume on purpose.
    if id.copy_as.is_none() && is_host_data(volume) {
        labels.insert(HOST_DATA.to_owned(), "true".to_owned());
    }
    Ok(labels)
}

fn talk(stream: UnixStream) -> io::Result<Transfer<UnixStream>> {
    stream.set_read_timeout(Some(SILENCE_MAX))?;
    stream.set_write_timeout(Some(SILENCE_MAX))?;
    Ok(Transfer::new(stream))
}

fn answer(
    engine: &Engine,
    shares: &Shares<'_>,
    talk: &mut Transfer<UnixStream>,
    stream: &UnixStream,
) -> Result<(), Failure> {
    let volumes = &engine.volumes();
    let (project_id, request) = match talk.word()? {
        Control::Owner(id) => (Some(id), talk.word()?),
        request => (None, request),
    };
    // A member can hold its stream open until the name means another volume.
    let find_own = |name: &str| -> Result<Option<::engine::volume::Volume>, Failure> {
        let Some(id) = &project_id else { return Ok(None) };
        let found = volumes.find(name)?;
        storage::volumes::check_owner(name, Some(owner_of(&found)), id).map_err(|error| error.to_string())?;
        Ok(Some(found))
    };
    let admit = || project_id.iter().try_for_each(|id| shares(id).map(drop)).map_err(io::Error::other);
    match request {
        Control::Export { volume } => {
            find_own(&volume)?;
            let out = volumes.export(&volume, BufWriter::with_capacity(BLOCK_BYTES, talk.send()))?;
            Ok(out.into_inner().map_err(io::IntoInnerError::into_error)?.end()?)
        }
        Control::Import { volume, force } => {
            let refuse_running = || match engine.running_with(&volume) {
                Ok(Some(container)) if !force => {
                    Err(Failure::from(::engine::volume::Error::Running { name: volume.clone(), container }))
                }
                found => found.map(drop).map_err(Failure::from),
            };
            refuse_running()?;
            ::engine::volume::check_name(&volume)?;
            let mut archive = temporary_file(engine)?;
            let disk = archive.try_clone()?.into();
            // No measurement finds the archive, because it has no name.
            let quota = project_id.as_deref().map(shares).transpose()?.flatten().unwrap_or(u64::MAX);
            let mut upload = ReserveGuard::new(talk.receive(), disk).confined(project_id.is_some()).take(quota);
            if io::copy(&mut upload, &mut archive)? == quota {
                return Err("the archive is larger than the project's disk quota".into());
            }
            archive.rewind()?;
            refuse_running()?;
            let input = Unpacked { archive, talk, admit: &admit, at: 0, punched: 0 };
            if let Some(own) = find_own(&volume)? {
                // The folder is missing only if its data was lost. The import reports a failure.
                std::fs::create_dir(volumes.path(&own)).ok();
                volumes.import_confined(&volume, input)?;
            } else {
                volumes.import_or_create(&volume, input)?;
            }
            Ok(talk.say(&Control::Done)?)
        }
        Control::Shadow(request) => {
            // Moves and standbys go on, because they protect existing data.
            if let Some([_, target]) = request.id.owners.as_deref().filter(|_| request.id.copy_as.is_some()) {
                shares(target).map_err(|error| error.to_string())?;
            }
            shadows::receive(volumes, talk, stream, request)
        }
        word => Err(format!("protocol error: unexpected first message {word:?}").into()),
    }
}

/// Creates a file without a name on the disk of the volumes. It disappears when it is closed.
fn temporary_file(engine: &Engine) -> Result<File, Failure> {
    engine.volumes().check_disk()?;
    let folder = engine.roots().data.join("volumes");
    let file = std::fs::create_dir_all(&folder).and_then(|()| tempfile::tempfile_in(&folder));
    file.map_err(|error| format!("failed to create a temporary file in {}: {error}", folder.display()).into())
}

/// A reader for unpacking a received volume archive from disk.
///
/// It frees the disk space of data that has been read, and sends keep-alives to the waiting sender.
struct Unpacked<'a> {
    archive: File,
    talk: &'a mut Transfer<UnixStream>,
    /// Fails once the archive has taken its project beyond its share of the disk.
    admit: &'a (dyn Fn() -> io::Result<()> + Sync),
    at: u64,
    punched: u64,
}

impl Read for Unpacked<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        (self.admit)()?;
        let count = self.archive.read(out)?;
        self.talk.busy()?;
        self.at += count as u64;
        if self.at - self.punched >= PUNCH_BYTES {
            use rustix::fs::FallocateFlags as Flags;
            // Free the disk space of the part of the archive that has been unpacked. Ignore errors:
            // if the file system cannot punch holes, the space is freed when the file is closed.
            let _ = rustix::fs::fallocate(
                &self.archive,
                Flags::PUNCH_HOLE | Flags::KEEP_SIZE,
                self.punched,
                self.at - self.punched,
            );
            self.punched = self.at;
        }
        Ok(count)
    }
}

/// Answers one transfer, and reports a failure to the other side.
fn serve(engine: &Engine, shares: &Shares<'_>, stream: UnixStream) {
    let Ok(mut talk) = stream.try_clone().and_then(talk) else { return };
    if let Err(error) = answer(engine, shares, &mut talk, &stream) {
        talk.refuse(error.to_string());
    }
}

/// Converts an error whose message already includes its causes.
fn flat(error: Failure) -> HostError {
    HostError::Engine { cause: error.to_string().into() }
}

impl traits::Volumes for Host {
    fn keeps(&self, instance: &InstanceConfig, mount: &Mount) -> Result<bool, HostError> {
        let source = instance.filled(&mount.source)?;
        // The replica is refused this volume, so the volume must not get a home through it.
        if let Some(id) = owner_id(&instance.service.spec.template.container)
            && find_owner(&self.engine, &source)?.is_some_and(|owner| !owner.admits(&id))
        {
            return Ok(false);
        }
        match mount.kind {
            MountKind::Volume => self.engine.is_local_volume(&instance.filled_mount(mount)?).map_err(HostError::of),
            MountKind::Bind => ::engine::host::volume::local::is_local(source.as_ref())
                .map_err(|cause| HostError::Folder { path: source.into(), cause }),
            MountKind::Tmpfs => Ok(false),
        }
    }

    fn measure(&self, volume: &str) -> Result<VolumeFacts, HostError> {
        let (bytes, changed) = self.engine.volumes().measure(volume).map_err(HostError::of)?;
        Ok(VolumeFacts { bytes: Some(bytes), changed })
    }

    fn volumes(&self) -> Result<Vec<VolumeSeen>, HostError> {
        seen(&self.engine).map_err(HostError::of)
    }

    fn integrity(&self, volume: &str) -> Integrity {
        let may_be_empty = locked(&self.may_be_empty).contains(volume);
        let found = self.engine.volumes().check_allowing(volume, may_be_empty);
        if matches!(found, Integrity::Lost(_)) {
            locked(&self.filled).remove(volume);
        }
        found
    }

    fn allow_emptying(&self, volumes: BTreeSet<String>) {
        *locked(&self.may_be_empty) = volumes;
    }

    fn may_be_empty(&self, volume: &str) -> bool {
        locked(&self.may_be_empty).contains(volume)
    }

    fn expect_new_volume(&self, volume: &str, is_given_up: bool) -> Result<bool, HostError> {
        let volumes = self.engine.volumes();
        if is_given_up {
            volumes.forget_identity(volume).map_err(HostError::of)?;
        }
        volumes.announce(volume).map_err(HostError::of)
    }

    fn adopt_content(&self, adoption: &ContentAdoption) -> Result<bool, HostError> {
        let ContentAdoption { volume, may_be_empty, origin } = adoption;
        let has_changed = self.engine.volumes().adopt(volume, *may_be_empty).map_err(HostError::of)?;
        let mark = self.standby_origin(volume)?;
        let Some(newer) = origin.filter(|origin| Some(*origin) > mark) else { return Ok(has_changed) };
        self.set_standby_origin(volume, newer).map(|()| true)
    }

    fn volume_status(&self, volume: &str, copy: &str) -> Result<VolumeStatus, HostError> {
        let engine = &self.engine;
        let volumes = engine.volumes();
        let content = volumes.content(volume).map_err(HostError::of)?;
        let found = volumes.find(volume).ok();
        let mark = arrival(&volumes, volume).map_err(HostError::of)?;
        let has_arrived = mark.as_ref().is_some_and(|arrival| arrival.copy == copy);
        let is_taken = found.as_ref().is_some_and(|found| match mark {
            Some(_) => !has_arrived,
            None => !volumes.is_unused(found).unwrap_or(false),
        });
        let data = &engine.roots().data;
        let space = rustix::fs::statvfs(data.join("volumes")).or_else(|_| rustix::fs::statvfs(data));
        Ok(VolumeStatus {
            content,
            bytes: found.as_ref().map_or(0, |found| volumes.usage(found, Instant::now() + INSPECT_EACH).bytes),
            is_mount: found.is_some_and(|found| volumes.is_elsewhere(&found)),
            is_taken,
            has_arrived,
            free_bytes: space.map_or(0, |space| receivable_bytes(&space)),
        })
    }

    fn volume_owner(&self, volume: &str) -> Result<Option<VolumeOwner>, HostError> {
        find_owner(&self.engine, volume)
    }

    fn give_volume(&self, volume: &str, project_id: &str) -> Result<(), HostError> {
        give(&self.engine, volume, project_id)
    }

    fn has_volume(&self, volume: &str) -> Result<bool, HostError> {
        match self.engine.volumes().find(volume) {
            Err(::engine::volume::Error::NotFound { .. }) => Ok(false),
            found => found.map(|_| true).map_err(HostError::of),
        }
    }

    fn create_volume(&self, volume: &str, labels: &BTreeMap<String, String>) -> Result<(), HostError> {
        let _turn = labels.get(PROJECT_ID_LABEL).map(|id| reserve(&self.engine.volumes(), volume, id)).transpose()?;
        self.engine.create_volume(volume, &BTreeMap::new(), labels).map(drop).map_err(HostError::of)
    }

    fn volume_details(&self, volume: &str) -> Result<Option<VolumeDetails>, HostError> {
        let mut found = match self.engine.volumes().find(volume) {
            Err(::engine::volume::Error::NotFound { .. }) => return Ok(None),
            found => found.map_err(HostError::of)?,
        };
        found.labels.retain(|key, _| !key.starts_with("shoal."));
        Ok(Some(VolumeDetails { name: found.name, created_ms: found.created / 1_000_000, labels: found.labels }))
    }

    fn remove_volume(&self, volume: &str) -> Result<(), HostError> {
        let volumes = self.engine.volumes();
        match volumes.remove(volume) {
            Err(::engine::volume::Error::NotFound { .. }) => volumes.forget_identity(volume).map_err(HostError::of),
            other => other.map(drop).map_err(HostError::of),
        }
    }

    fn hold_volume(&self, volume: &str, to: Option<&str>) -> Result<bool, HostError> {
        hold(&self.engine, volume, to).map_err(HostError::of)
    }

    fn held_volumes(&self) -> Result<BTreeMap<String, String>, HostError> {
        self.engine.volumes().all_leaving().map_err(HostError::of)
    }

    fn discard_arrival(&self, volume: &str, copy: Option<&str>) -> Result<(), HostError> {
        discard_arrival(&self.engine, volume, copy).map_err(HostError::of)
    }

    fn retire_volume(&self, volume: &str, to: &str) -> Result<String, HostError> {
        self.engine.volumes().retire(volume, to).map_err(HostError::of)
    }

    fn is_volume_busy(&self, volume: &str) -> bool {
        let volumes = self.engine.volumes();
        volumes.leaving(volume).is_some() || volumes.is_importing(volume)
    }

    fn volume_moved_to(&self, volume: &str) -> Result<Option<(String, u64)>, HostError> {
        self.engine.volumes().moved_to(volume).map_err(HostError::of)
    }

    fn send_shadow(&self, job: &ShadowJob, stream: UnixStream, progress: &dyn Fn(u64, u64)) -> Result<Sent, HostError> {
        shadows::send(&self.engine, job, stream, progress).map_err(flat)
    }

    fn shadows(&self) -> Vec<ShadowSeen> {
        shadows::list(&self.engine.volumes())
    }

    fn shadow_moment(&self, id: &ShadowId) -> Result<Option<service::Ms>, HostError> {
        shadows::moment(&self.engine.volumes(), id).map_err(flat)
    }

    fn install_shadow(&self, id: &ShadowId) -> Result<(), HostError> {
        shadows::install_standby(&self.engine, id).map_err(flat)
    }

    fn drop_shadow(&self, id: &ShadowId, keep_standby: bool) -> Result<(), HostError> {
        shadows::discard(&self.engine.volumes(), id, keep_standby).map_err(flat)
    }

    fn sweep_shadows(&self) -> Result<(), HostError> {
        shadows::sweep(&self.engine.volumes()).map_err(flat)
    }

    fn serve_volume(&self, stream: UnixStream) {
        serve(&self.engine, &|id| self.disk_shares.admit(id), stream);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::engine::Roots;
    use ::engine::volume::SERVICE;
    use container::overlay::PROJECT_LABEL;
    use host::traits::ShadowPass;
    use std::io::Write;

    /// Opens the engines `a` and `b` below `folder`. The first has the volume `data` of a service.
    fn engines(folder: &std::path::Path) -> [Engine; 2] {
        let [from, to] = ["a", "b"].map(|name| Engine::open(&Roots::below(&folder.join(name))).unwrap());
        let volumes = from.volumes();
        let volume = volumes.create("data", &BTreeMap::new(), &BTreeMap::new()).unwrap();
        volumes.label("data", SERVICE, "db").unwrap();
        std::fs::write(volumes.path(&volume).join("rows"), vec![7; 3 * BLOCK_BYTES]).unwrap();
        [from, to]
    }

    /// Runs `client` on a connection that `engine` serves.
    fn served<T>(engine: &Engine, client: impl FnOnce(UnixStream) -> T) -> T {
        let (near, far) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || serve(engine, &|_| Ok(None), far));
            client(near)
        })
    }

    #[test]
    fn a_moved_volume_counts_and_is_protected_once_a_container_has_used_it() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = engines(folder.path());
        let job = ShadowJob {
            id: ShadowId::new("a".into(), ["data".to_owned()].into()),
            pass: ShadowPass::Final([("data".to_owned(), "move/data".to_owned())].into()),
        };
        give(&from, "data", "1").unwrap();
        let send = || served(&to, |stream| shadows::send(&from, &job, stream, &|_, _| {}));
        from.volumes().set_leaving("data", Some("b")).unwrap();
        send().unwrap();
        let copied = to.volumes().find("data").unwrap();
        let rows = to.volumes().path(&copied).join("rows");
        assert!(std::fs::read(&rows).unwrap() == vec![7; 3 * BLOCK_BYTES] && copied.labels[SERVICE] == "db");
        assert_eq!(owner_of(&copied), VolumeOwner::Project("1".to_owned()));
        let mut before = BTreeSet::new();
        assert!(with_data(&to, &mut before).unwrap().is_empty(), "the move may still be cancelled");

        std::fs::create_dir_all(folder.path().join("b/data/containers/c1")).unwrap();
        to.volumes().acquire(&copied, "c1").unwrap();
        std::fs::write(&rows, "new").unwrap();
        assert_eq!(with_data(&to, &mut before).unwrap(), ["data"]);
        assert!(send().unwrap_err().to_string().contains("content of its own"));
        assert_eq!(std::fs::read(&rows).unwrap(), b"new");
        std::fs::remove_file(&rows).unwrap();
        assert_eq!(with_data(&to, &mut before).unwrap(), ["data"], "empty for a moment");
    }

    #[test]
    fn a_folder_of_the_host_stays_closed_to_projects_after_a_move() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = engines(folder.path());
        let bound = tempfile::tempdir().unwrap();
        std::fs::write(bound.path().join("marker"), "x").unwrap();
        let options = [("type", "none"), ("o", "bind"), ("device", bound.path().to_str().unwrap())];
        let options = BTreeMap::from(options.map(|(key, value)| (key.to_owned(), value.to_owned())));
        from.volumes().create("bound", &options, &BTreeMap::new()).unwrap();
        for (name, expected) in [("data", false), ("bound", true)] {
            let job = ShadowJob {
                id: ShadowId::new("a".into(), [name.to_owned()].into()),
                pass: ShadowPass::Final([(name.to_owned(), format!("move/{name}"))].into()),
            };
            from.volumes().set_leaving(name, Some("b")).unwrap();
            served(&to, |stream| shadows::send(&from, &job, stream, &|_, _| {})).unwrap();
            assert_eq!(is_host_data(&to.volumes().find(name).unwrap()), expected, "{name}");
        }
    }

    #[test]
    fn a_project_mounts_only_the_volumes_with_its_id() {
        let folder = tempfile::tempdir().unwrap();
        let [engine, _] = engines(folder.path());
        let mounts = |name: &str, id: &str| {
            let mount = Mount { kind: MountKind::Volume, source: name.to_owned(), ..Mount::default() };
            check_confined(&engine, &mount, id).is_ok()
        };
        assert!(mounts("absent", "1") && !mounts("data", "1"));
        engine.volumes().label("data", PROJECT_LABEL, "data").unwrap();
        assert!(mounts("data", "1") && !mounts("data", "2"));
        give(&engine, "data", "2").unwrap();
        assert!(mounts("data", "2") && !mounts("data", "1"));
    }

    #[test]
    fn a_members_transfer_needs_a_volume_with_its_id() {
        let folder = tempfile::tempdir().unwrap();
        let [engine, _] = engines(folder.path());
        give(&engine, "data", "1").unwrap();
        let tar = engine.volumes().export("data", Vec::new()).unwrap();
        for (volume, id, is_allowed) in [("data", "1", true), ("data", "2", false), ("absent", "1", false)] {
            let begin = |stream: UnixStream, request: &Control| {
                let mut talk = Transfer::new(stream);
                talk.say(&Control::Owner(id.to_owned())).unwrap();
                talk.say(request).unwrap();
                talk
            };
            let exported = served(&engine, |stream| {
                let mut talk = begin(stream, &Control::Export { volume: volume.to_owned() });
                io::copy(&mut talk.receive(), &mut io::sink()).is_ok()
            });
            let imported = served(&engine, |stream| {
                let mut talk = begin(stream, &Control::Import { volume: volume.to_owned(), force: false });
                let mut out = talk.send();
                out.write_all(&tar).unwrap();
                out.end().unwrap();
                talk.done().is_ok()
            });
            assert_eq!([exported, imported], [is_allowed; 2], "{volume} for {id}");
        }
    }

    #[test]
    fn an_interrupted_import_leaves_no_file() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = engines(folder.path());
        let tar = from.volumes().export("data", Vec::new()).unwrap();
        let import = |is_complete: bool| {
            served(&to, |stream| {
                let mut talk = Transfer::new(stream);
                talk.say(&Control::Import { volume: "data".to_owned(), force: false }).unwrap();
                let mut out = talk.send();
                out.write_all(&tar).unwrap();
                if is_complete {
                    out.end().unwrap();
                    talk.done().unwrap();
                }
            });
        };
        import(false);
        assert_eq!(std::fs::read_dir(to.roots().data.join("volumes")).unwrap().count(), 0);
        import(true);
        let rows = to.volumes().path(&to.volumes().find("data").unwrap()).join("rows");
        assert!(std::fs::read(rows).unwrap() == vec![7; 3 * BLOCK_BYTES]);
    }

    #[test]
    fn a_members_copy_arrives_with_its_new_owner_and_within_the_limit() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = engines(folder.path());
        give(&from, "data", "1").unwrap();
        from.volumes().set_leaving("data", Some("b")).unwrap();
        let copies = |name: &str, owners: [&str; 2]| {
            let mut id = ShadowId::new("a".into(), ["data".to_owned()].into());
            id.copy_as = Some(name.to_owned());
            id.owners = Some(Box::new(owners.map(str::to_owned)));
            let job = ShadowJob { id, pass: ShadowPass::Final([("data".to_owned(), name.to_owned())].into()) };
            served(&to, |stream| shadows::send(&from, &job, stream, &|_, _| {})).is_ok()
        };
        assert!(!copies("stolen", ["2", "2"]) && copies("first", ["1", "2"]));
        let labels = to.volumes().find("first").unwrap().labels;
        assert_eq!(labels[PROJECT_ID_LABEL], "2");
        for number in 1..VOLUMES_MAX {
            to.volumes().create(&format!("v{number}"), &BTreeMap::new(), &labels).unwrap();
        }
        assert!(!copies("late", ["1", "2"]) && copies("other", ["1", "1"]));
    }

    #[test]
    fn a_name_after_a_node_leads_to_no_volume_of_a_project() {
        let folder = tempfile::tempdir().unwrap();
        let [engine, _] = engines(folder.path());
        let passes = || ["{{.Node.Hostname}}", "data"].map(|source| check_unclaimed(&engine, source, "data").is_ok());
        assert_eq!(passes(), [true, true]);
        give(&engine, "data", "1").unwrap();
        assert_eq!(passes(), [false, true]);
    }
}
