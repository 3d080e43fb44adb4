//! Sends, stores and installs the [shadows](snapshot::shadow) of volumes.

use super::{Failure, arrival, labels_to_send, remove_copy, reserve, talk};
use ::engine::Engine;
use ::engine::host::volume::Volumes;
use ::engine::volume::SERVICE;
use base::journal::{self, Subject};
use container::overlay::PROJECT_ID_LABEL;
use host::traits::{ShadowId, ShadowJob, ShadowPass, ShadowSeen};
use serde::{Deserialize, Serialize};
use snapshot::shadow::{self, Pass, Sent, Shadow};
use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use storage::usage::INSPECT_WITHIN;
use storage::volumes::moves::{MOVE, copy_id};
use storage::volumes::protocol::{Arrival, Control, ShadowRequest, Sum, Transfer};
use text::quantity::show_total;

/// Age at which the shadow of an unfinished move or copy is removed.
const ABANDONED_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);

/// The description that is stored with a shadow.
#[derive(Debug, Serialize, Deserialize)]
struct About {
    id: ShadowId,
    /// The labels of each volume.
    labels: Vec<BTreeMap<String, String>>,
}

fn path(volumes: &Volumes, id: &ShadowId) -> PathBuf {
    let hash = blake3::hash(&serde_json::to_vec(id).expect("the value serializes to JSON"));
    volumes.shadows().join(&hash.to_hex()[..32])
}

/// Returns the names that the shadow's volumes get when it is installed.
fn names(id: &ShadowId) -> Vec<&String> {
    id.copy_as.as_ref().map_or_else(|| id.volumes.iter().collect(), |name| vec![name])
}

pub(super) fn send(
    engine: &Engine,
    job: &ShadowJob,
    stream: UnixStream,
    progress: &dyn Fn(u64, u64),
) -> Result<Sent, Failure> {
    let volumes = engine.volumes();
    let found = job.id.volumes.iter().map(|name| volumes.find(name)).collect::<Result<Vec<_>, _>>()?;
    let labels = found.iter().map(|volume| labels_to_send(&volumes, volume, &job.id)).collect::<Result<_, _>>()?;
    let held = engine.hold_volumes(&Vec::from_iter(&job.id.volumes))?;
    let (pass, install) = match &job.pass {
        ShadowPass::Live => (Pass::Live, None),
        ShadowPass::Standby => (Pass::Moment, None),
        ShadowPass::Final(ids) => (Pass::Stopped, Some(arrivals(&volumes, ids)?)),
    };
    // A move has checked the space before, and must not measure while its replica is stopped.
    let is_measured = job.id.copy_as.is_some() || pass == Pass::Moment;
    let deadline = Instant::now() + INSPECT_WITHIN;
    let bytes = found.iter().filter(|_| is_measured).map(|volume| volumes.usage(volume, deadline).bytes).sum();
    let mut talk = talk(stream.try_clone()?)?;
    if pass == Pass::Stopped && job.id.copy_as.is_none() {
        // The replica waits, and the connection may have broken since the last pass.
        stream.set_read_timeout(Some(shadow::SILENCE_MAX))?;
    }
    talk.say(&Control::Shadow(ShadowRequest { v: shadow::VERSION, id: job.id.clone(), labels, bytes, install }))?;
    match talk.word()? {
        Control::Ready => {}
        Control::Done => return Ok(Sent::default()),
        word => return Err(format!("protocol error: unexpected answer {word:?}").into()),
    }
    let is_watched = std::cell::Cell::new(false);
    let capture = &mut |has: &dyn Fn(usize, &snapshot::Entry) -> bool| -> Result<snapshot::Moment, shadow::Error> {
        let moment = held.capture(has)?;
        is_watched.set(held.keeps_reserve && moment.method == snapshot::Method::Reflink);
        // The first pass can take long, and a volume may have been emptied meanwhile.
        for name in job.id.volumes.iter().filter(|_| pass == Pass::Moment) {
            if let Some(loss) = volumes.check(name).loss() {
                return Err(shadow::Error::Caller(format!("the data of volume {name} is missing: {loss}").into()));
            }
        }
        Ok(moment)
    };
    let source =
        shadow::Source { trees: &held.trees, has_reflinks: pass != Pass::Stopped && held.has_reflinks(), capture };
    // Staged reflinks take space whenever a container overwrites their blocks.
    let refusal = std::cell::Cell::new(None::<std::io::Error>);
    let watch = |done: u64, total: u64| {
        if is_watched.get()
            && let Err(error) = ::engine::host::volume::check_project_reserve(held.staging(), 0)
        {
            refusal.set(Some(error));
            let _ = stream.shutdown(std::net::Shutdown::Both);
        }
        progress(done, total);
    };
    let sent = shadow::send(&stream, source, pass, &watch);
    if let Some(error) = refusal.take() {
        return Err(error.into());
    }
    Ok(sent?)
}

/// Returns the mark for each volume's copy. A mark names the hold on the volume, so an equal one on
/// the target proves that an earlier attempt has delivered the same content.
fn arrivals(volumes: &Volumes, ids: &BTreeMap<String, String>) -> Result<Vec<Arrival>, Failure> {
    let each = ids.iter().map(|(name, id)| {
        let since = volumes.leaving_since(name).ok_or_else(|| format!("volume {name} was released meanwhile"))?;
        Ok(Arrival { copy: id.clone(), sum: Sum { bytes: 0, digest: format!("held-{since}") } })
    });
    each.collect()
}

/// Serves a request that arrived on `talk`. The rest of the transfer uses `stream`, which is the
/// same socket.
pub(super) fn receive(
    volumes: &Volumes,
    talk: &mut Transfer<UnixStream>,
    stream: &UnixStream,
    request: ShadowRequest,
) -> Result<(), Failure> {
    let ShadowRequest { v, id, labels, bytes, install: marks } = request;
    let count = names(&id).len();
    if v != shadow::VERSION {
        return Err(format!("the target node does not know version {v} of shadows: upgrade it").into());
    }
    if count == 0 || labels.len() != count || marks.as_ref().is_some_and(|marks| marks.len() != count) {
        return Err("protocol error: the request does not describe each volume".into());
    }
    volumes.check_disk()?;
    let path = path(volumes, &id);
    if let Some(marks) = &marks
        && missing(volumes, &id, marks)?.is_empty()
    {
        // An earlier attempt succeeded, but the sender missed the confirmation.
        Shadow::discard(&path)?;
        return Ok(talk.say(&Control::Done)?);
    }
    if let Some((name, [_, target])) = id.copy_as.as_ref().zip(id.owners.as_deref()) {
        drop(reserve(volumes, name, target)?);
    }
    if id.copy_as.is_none()
        && Shadow::is_half_installed(&path)?
        && let Some(standby) = Shadow::open(&path)?
    {
        // Its volumes may stand in for a standby during this transfer, so all of them must exist.
        let sum = Sum { bytes: 0, digest: kernel::random::new_id() };
        let mark = |name| Arrival { copy: copy_id(name, &id.source), sum: sum.clone() };
        install(volumes, standby, &Vec::from_iter(id.volumes.iter().map(String::as_str).map(mark)))?;
    }
    let share = volumes.memory_share(&labels)?;
    // The last pass of a second move replaces the volumes that stand in for the standby.
    let is_standby = marks.is_some() && names(&id).iter().any(|name| volumes.is_stand_in(name));
    let about = serde_json::to_value(About { id: id.clone(), labels })?;
    let shadow = Shadow::create(&path, count, about)?.within(share).kept_if(is_standby);
    let free = shadow::receivable_bytes(&rustix::fs::statvfs(&path)?);
    if bytes > free && bytes - free > kernel::file::folder_bytes(&path) {
        return Err(
            format!("the target's disk has space for {}, not for {}", show_total(free), show_total(bytes)).into()
        );
    }
    talk.say(&Control::Ready)?;
    let then = |shadow: Shadow| {
        report_damage(&shadow, &id);
        marks.map_or(Ok(()), |marks| install(volumes, shadow, &marks).map_err(shadow::Error::Caller))
    };
    if let Err(error) = shadow.receive(stream, then) {
        // The sender has got the error, and reports it.
        tracing::debug!("failed to receive volumes: {error}");
    }
    Ok(())
}

fn report_damage(shadow: &Shadow, id: &ShadowId) {
    for (root, name) in id.volumes.iter().enumerate() {
        let count = shadow.damaged_in(root);
        if count > 0 {
            let text = format!("{count} files of its standby copy were damaged and sent again; check this node's disk");
            journal::fault("volume", Subject::Volume(name), &text);
        }
    }
}

/// Returns the indexes of the volumes that have not arrived with their mark yet. Fails if a volume
/// that is neither empty nor from an earlier attempt has one of the names.
fn missing(volumes: &Volumes, id: &ShadowId, marks: &[Arrival]) -> Result<Vec<usize>, Failure> {
    let mut missing = Vec::new();
    for (index, (name, mark)) in names(id).into_iter().zip(marks).enumerate() {
        if arrival(volumes, name)?.as_ref() != Some(mark) {
            expect_replaceable(volumes, id, name, mark)?;
            missing.push(index);
        }
    }
    Ok(missing)
}

/// Returns true if `mark` overrules the `earlier` arrival of a volume: that of an earlier attempt,
/// or for a promoted standby that of a move, which is no newer and may share its files.
fn overrules(id: &ShadowId, name: &str, mark: &Arrival, earlier: &Arrival) -> bool {
    earlier.copy == mark.copy || (id.copy_as.is_none() && earlier.copy == copy_id(name, &id.source))
}

fn is_replaceable(volumes: &Volumes, id: &ShadowId, name: &str, mark: &Arrival) -> Result<bool, Failure> {
    Ok(match (volumes.find(name), arrival(volumes, name)?) {
        (Err(::engine::volume::Error::NotFound { .. }), _) => true,
        _ if volumes.is_importing(name) => false,
        (_, Some(earlier)) => overrules(id, name, mark, &earlier),
        (found, None) => volumes.is_unused(&found?)?,
    })
}

fn expect_replaceable(volumes: &Volumes, id: &ShadowId, name: &str, mark: &Arrival) -> Result<(), Failure> {
    if is_replaceable(volumes, id, name, mark)? {
        return Ok(());
    }
    Err(format!("there is a volume {name} already, with content of its own: choose another name").into())
}

fn install(volumes: &Volumes, shadow: Shadow, marks: &[Arrival]) -> Result<(), Failure> {
    let About { id, labels } = serde_json::from_value(shadow.summary().about.clone())?;
    let names = names(&id);
    let missing = missing(volumes, &id, marks)?;
    let is_standby = shadow.summary().is_kept;
    Ok(shadow.install(&missing, |index, tree| {
        // A crash must not leave volumes of two attempts, which a promotion would take together.
        for &later in missing.iter().filter(|later| **later > index) {
            if arrival(volumes, names[later])?
                .is_some_and(|earlier| overrules(&id, names[later], &marks[later], &earlier))
            {
                remove_copy(volumes, names[later])?;
            }
        }
        let name = names[index];
        let mark = &marks[index];
        let _turn = id.owners.as_deref().map(|[_, target]| reserve(volumes, name, target)).transpose()?;
        // A container may have used the volume while the trees were built.
        expect_replaceable(volumes, &id, name, mark)?;
        if volumes.find(name).is_ok() {
            remove_copy(volumes, name)?;
        }
        let labels = labels.get(index).cloned().unwrap_or_default();
        let is_stand_in = is_standby && mark.copy == copy_id(name, &id.source);
        Ok(volumes.install_folder(name, &labels, &serde_json::to_string(mark)?, tree, is_stand_in)?)
    })?)
}

/// Installs a promoted standby. The promotion is decided, so a volume in its way gets another name.
pub(super) fn install_standby(engine: &Engine, id: &ShadowId) -> Result<(), Failure> {
    let volumes = &engine.volumes();
    // Like the copy of a move, the volumes count only once their home names this node.
    let copy = format!("{MOVE}standby-of/{}", id.source);
    // A promotion must not fail for lack of a share of memory. The listing has fitted into one.
    let complete = Shadow::open(&path(volumes, id))?.and_then(|shadow| Some((shadow.summary().as_of_ms?, shadow)));
    let Some((as_of_ms, shadow)) = complete else {
        for name in names(id) {
            let is_installed = match arrival(volumes, name)? {
                // The last pass of a move may have made the volumes from this shadow.
                Some(mark) => mark.copy == copy || mark.copy == copy_id(name, &id.source),
                // A container has used the volume since an earlier attempt.
                None => volumes.find(name).is_ok_and(|volume| volume.labels.contains_key(SERVICE)),
            };
            if !is_installed {
                return Err(format!("the node has no copy of volume {name}; is its disk mounted?").into());
            }
        }
        return Ok(());
    };
    let mark = Arrival { copy, sum: Sum { bytes: as_of_ms, digest: "moment".to_owned() } };
    for name in names(id) {
        if is_replaceable(volumes, id, name, &mark)? {
            continue;
        }
        if volumes.is_importing(name) || engine.running_with(name)?.is_some() {
            return Err(
                format!("another volume {name} is in use there; once its containers stop, it is renamed").into()
            );
        }
        let kept = volumes.supersede(name, "this node")?;
        tracing::warn!("volume {name} is kept as {kept}, because a promoted standby takes its name");
    }
    install(volumes, shadow, &vec![mark; names(id).len()])
}

pub(super) fn moment(volumes: &Volumes, id: &ShadowId) -> Result<Option<u64>, Failure> {
    let path = path(volumes, id);
    let is_shared = Shadow::is_half_installed(&path)?;
    for name in id.volumes.iter().filter(|_| is_shared) {
        if volumes.find(name).is_ok() && arrival(volumes, name)?.is_none() {
            // A container has used a volume that has the shadow's files.
            return Ok(None);
        }
    }
    Ok(Shadow::find(&path)?.and_then(|summary| summary.as_of_ms))
}

pub(super) fn list(volumes: &Volumes) -> Vec<ShadowSeen> {
    let seen = |(path, found): (PathBuf, shadow::Summary)| {
        let About { id, .. } = serde_json::from_value(found.about).ok()?;
        let bytes = found.bytes + Shadow::pending_bytes(&path);
        Some(ShadowSeen { id, as_of_ms: found.as_of_ms, is_standby: found.is_kept, bytes })
    };
    Shadow::list(&volumes.shadows()).into_iter().filter_map(seen).collect()
}

/// Lists the folders of the shadows whose volumes all belong to one project, each with its id.
pub(crate) fn project_shadows(volumes: &Volumes) -> Vec<(String, PathBuf)> {
    let owned = |(path, found): (PathBuf, shadow::Summary)| {
        let About { labels, .. } = serde_json::from_value(found.about).ok()?;
        let id = labels.first()?.get(PROJECT_ID_LABEL)?;
        labels.iter().all(|own| own.get(PROJECT_ID_LABEL) == Some(id)).then(|| (id.clone(), path))
    };
    Shadow::list_with_remains(&volumes.shadows()).into_iter().filter_map(owned).collect()
}

pub(super) fn discard(volumes: &Volumes, id: &ShadowId, keep_standby: bool) -> Result<(), Failure> {
    let path = path(volumes, id);
    if !keep_standby {
        for name in &id.volumes {
            if arrival(volumes, name)?.is_some_and(|mark| mark.copy == copy_id(name, &id.source)) {
                volumes.end_stand_in(name)?;
            }
        }
        Shadow::set_aside(&path)?;
    } else if !Shadow::may_be_kept(&path) {
        Shadow::discard(&path)?;
    }
    Ok(())
}

pub(super) fn sweep(volumes: &Volumes) -> Result<(), Failure> {
    Ok(Shadow::sweep(&volumes.shadows(), ABANDONED_AFTER)?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::engine::Roots;

    fn transfer(from: &Engine, to: &Engine, id: &ShadowId, pass: ShadowPass) -> Result<Sent, String> {
        let (near, far) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || crate::adapter::volumes::serve(to, &|_| Ok(None), far));
            send(from, &ShadowJob { id: id.clone(), pass }, near, &|_, _| {}).map_err(|error| error.to_string())
        })
    }

    #[test]
    fn the_volume_of_an_unfinished_move_stands_in_for_its_standby() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["a", "b"].map(|name| Engine::open(&Roots::below(&folder.path().join(name))).unwrap());
        let id = ShadowId::new("a".into(), ["data".to_owned()].into());
        let file = |engine: &Engine| engine.roots().data.join("volumes/data/_data/rows");
        from.volumes().create("data", &BTreeMap::new(), &BTreeMap::new()).unwrap();
        std::fs::write(file(&from), "old").unwrap();
        transfer(&from, &to, &id, ShadowPass::Standby).unwrap();
        std::fs::write(file(&from), "newer").unwrap();
        from.volumes().set_leaving("data", Some("b")).unwrap();
        transfer(&from, &to, &id, ShadowPass::Final([("data".to_owned(), copy_id("data", &id.source))].into()))
            .unwrap();
        let refusals = [
            to.volumes().remove("data").map(drop),
            to.volumes().obtain("data", &BTreeMap::new(), "container").map(drop),
            to.volumes().import("data", &[0; 1_024][..]),
        ];
        assert!(refusals.iter().all(|result| matches!(result, Err(::engine::volume::Error::StandIn { .. }))));
        install_standby(&to, &id).unwrap();
        // The next copy has begun.
        transfer(&from, &to, &id, ShadowPass::Live).unwrap();
        install_standby(&to, &id).unwrap();
        assert_eq!(std::fs::read_to_string(file(&to)).unwrap(), "newer");
        assert!(install_standby(&to, &ShadowId { source: "c".into(), ..id.clone() }).is_err());

        std::fs::write(file(&from), "the newest").unwrap();
        transfer(&from, &to, &id, ShadowPass::Standby).unwrap();
        install_standby(&to, &id).unwrap();
        assert_eq!(std::fs::read_to_string(file(&to)).unwrap(), "the newest");
        assert_eq!(to.volumes().list().unwrap().len(), 1, "the older volume is not kept");
    }

    #[test]
    fn a_standby_outlasts_a_move_that_fails_between_two_volumes() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["a", "b"].map(|name| Engine::open(&Roots::below(&folder.path().join(name))).unwrap());
        let id = ShadowId::new("a".into(), ["data".to_owned(), "logs".to_owned()].into());
        let file = |engine: &Engine, name: &str| engine.roots().data.join(format!("volumes/{name}/_data/rows"));
        for name in &id.volumes {
            from.volumes().create(name, &BTreeMap::new(), &BTreeMap::new()).unwrap();
            std::fs::write(file(&from, name), name).unwrap();
        }
        transfer(&from, &to, &id, ShadowPass::Standby).unwrap();
        let listing = path(&to.volumes(), &id).join("listing");
        let text = std::fs::read_to_string(&listing).unwrap();
        std::fs::write(&listing, "damaged").unwrap();
        moment(&to.volumes(), &id).unwrap_err();
        std::fs::write(&listing, text).unwrap();
        let mark = Arrival { copy: copy_id("data", &id.source), sum: Sum { bytes: 0, digest: "held".to_owned() } };
        let mark = serde_json::to_string(&mark).unwrap();
        let shadow = Shadow::open(&path(&to.volumes(), &id)).unwrap().unwrap();
        let only_first = |index, tree: &std::path::Path| match index {
            0 => Ok(to.volumes().install_folder("data", &BTreeMap::new(), &mark, tree, true)?),
            _ => Err("the power fails".into()),
        };
        shadow.install(&[0, 1], only_first).unwrap_err();
        discard(&to.volumes(), &id, true).unwrap();
        assert!(moment(&to.volumes(), &id).unwrap().is_some());
        transfer(&from, &to, &id, ShadowPass::Live).unwrap();
        install_standby(&to, &id).unwrap();
        assert_eq!(["data", "logs"].map(|name| std::fs::read_to_string(file(&to, name)).unwrap()), ["data", "logs"]);

        // A second move replaces both volumes, and they still stand in for the standby.
        id.volumes.iter().for_each(|name| from.volumes().set_leaving(name, Some("b")).unwrap());
        let ids = id.volumes.iter().map(|name| (name.clone(), copy_id(name, &id.source))).collect();
        transfer(&from, &to, &id, ShadowPass::Final(ids)).unwrap();
        assert!(id.volumes.iter().all(|name| to.volumes().is_stand_in(name)));
        discard(&to.volumes(), &id, false).unwrap();
        to.volumes().remove("logs").expect("the end of a standby releases its volumes");
    }

    #[test]
    fn a_shadow_becomes_volumes_once_and_never_replaces_one_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let [from, to] = ["a", "b"].map(|name| Engine::open(&Roots::below(&folder.path().join(name))).unwrap());
        let id = ShadowId::new("a".into(), ["data".to_owned(), "logs".to_owned()].into());
        let file = |engine: &Engine, name: &str| engine.roots().data.join(format!("volumes/{name}/_data/rows"));
        let read = |name: &str| std::fs::read_to_string(file(&to, name)).unwrap();
        for name in &id.volumes {
            from.volumes().create(name, &BTreeMap::new(), &[("own".to_owned(), name.clone())].into()).unwrap();
            std::fs::write(file(&from, name), name).unwrap();
        }
        transfer(&from, &to, &id, ShadowPass::Live).unwrap();
        assert!(install_standby(&to, &id).unwrap_err().to_string().contains("has no copy"));
        assert!(to.volumes().list().unwrap().is_empty());

        let last =
            |copy: &str| ShadowPass::Final(id.volumes.iter().map(|name| (name.clone(), copy.to_owned())).collect());
        let hold = |to| id.volumes.iter().for_each(|name| from.volumes().set_leaving(name, to).unwrap());
        assert!(transfer(&from, &to, &id, last("1")).unwrap_err().contains("released"));
        hold(Some("b"));
        transfer(&from, &to, &id, last("1")).unwrap();
        assert_eq!([read("data"), read("logs")], ["data", "logs"]);
        assert_eq!(to.volumes().find("logs").unwrap().labels["own"], "logs");
        assert_eq!(list(&to.volumes()), []);
        assert_eq!(transfer(&from, &to, &id, last("1")).unwrap().read_bytes, 0, "the confirmation was lost");
        assert!(transfer(&from, &to, &id, last("2")).unwrap_err().contains("content of its own"));

        hold(None);
        std::fs::write(file(&from, "data"), "new").unwrap();
        std::thread::sleep(Duration::from_millis(20));
        hold(Some("b"));
        transfer(&from, &to, &id, last("1")).unwrap();
        assert_eq!(read("data"), "new");

        assert!(transfer(&from, &to, &id, ShadowPass::Standby).unwrap().as_of_ms.is_some());
        std::fs::remove_file(file(&from, "data")).unwrap();
        assert!(transfer(&from, &to, &id, ShadowPass::Standby).unwrap_err().contains("emptied"));
        discard(&to.volumes(), &id, true).unwrap();
        std::fs::write(file(&to, "data"), "namesake").unwrap();
        for _ in 0..2 {
            install_standby(&to, &id).unwrap();
        }
        let aside = to.volumes().list().unwrap().into_iter().find(|volume| volume.name.starts_with("data.superseded-"));
        assert_eq!([read("data"), read(&aside.unwrap().name)], ["new", "namesake"]);

        let labels = vec![[(PROJECT_ID_LABEL.to_owned(), "shop".to_owned())].into(); 2];
        let about = serde_json::to_value(About { id: id.clone(), labels }).unwrap();
        drop(Shadow::create(&path(&to.volumes(), &id), 2, about).unwrap());
        let folders = || std::fs::read_dir(to.volumes().shadows()).unwrap().count();
        discard(&to.volumes(), &id, false).unwrap();
        assert_eq!((list(&to.volumes()).len(), folders()), (0, 1), "only the sweep deletes files");
        assert_eq!(project_shadows(&to.volumes()).len(), 1, "they count for their project until then");
        sweep(&to.volumes()).unwrap();
        assert_eq!(folders(), 0);
    }
}
