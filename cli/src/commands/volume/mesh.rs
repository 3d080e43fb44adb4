//! Volume commands that work across nodes: list, copy, export, import and prune.

use super::{Adopt, Copy, Export, Import};
use crate::commands::Global;
use crate::commands::connection::{direct_client, has_joined, local_client, roots};
use crate::commands::container::open;
use crate::error::Error;
use crate::output::file::{FOR_OWNER, write_file};
use crate::output::prompt::agreed;
use crate::output::{Column, Format};
use crate::progress;
use crate::remote::caller;
use client::view::{AdoptedVolume, CopyState, Done, VolumeView, VolumesView};
use client::{Client, request};
use engine::volume;
use serde_json::{Value, json};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use storage::volumes::protocol::{Control, Transfer};
use text::quantity::show_total;

/// Interval for polling the progress of a copy.
const ASK_EVERY: Duration = Duration::from_millis(300);
/// A volume copy fails if the node's API does not respond for this long. The limit leaves enough
/// time for the node to restart during an upgrade.
const SILENT_MAX: Duration = Duration::from_secs(60);
/// Buffer size for streaming tar archives.
const BLOCK_BYTES: usize = 256 * 1024;

/// A parsed `[NODE:]VOLUME` argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Place {
    /// The node, or `None` for this host.
    pub(crate) node: Option<String>,
    pub(crate) volume: String,
}

impl Place {
    fn node_or_self(&self) -> String {
        self.node.as_deref().unwrap_or("self").to_owned()
    }

    /// Adds the node for a member of a project, who has no host of the mesh.
    fn located(&self, find: fn(&Client, &Self) -> Result<String, Error>) -> Result<Self, Error> {
        let Some(client) = direct_client() else { return Ok(self.clone()) };
        Ok(Self { node: Some(find(&client, self)?), volume: self.volume.clone() })
    }

    /// Returns the request that gives this volume to the replicas that wait for it.
    fn adoption(&self) -> request::HomeAdopt {
        request::HomeAdopt {
            volume: self.volume.clone(),
            node: Some(self.node_or_self()),
            replica: None,
            force: false,
            may_be_empty: false,
        }
    }
}

/// Parses `VOLUME` or `NODE:VOLUME`.
pub(crate) fn place(text: &str) -> Result<Place, String> {
    let (node, volume) = match text.rsplit_once(':') {
        Some((node, volume)) => (Some(node.to_owned()), volume),
        None => (None, text),
    };
    if volume.is_empty() || node.as_ref().is_some_and(String::is_empty) {
        return Err("VOLUME or NODE:VOLUME is expected".to_owned());
    }
    Ok(Place { node, volume: volume.to_owned() })
}

/// Returns the node that `place` names, or else the only node that has the volume.
pub(super) fn node_of(client: &Client, Place { node, volume }: &Place) -> Result<Option<String>, Error> {
    if node.is_some() {
        return Ok(node.clone());
    }
    let mut view = client.call(&request::VolumeList::default())?;
    view.volumes.retain(|it| it.volume.name == *volume);
    if view.volumes.iter().any(|it| it.copy_of.is_none()) {
        // The name means the real volume, not the copy that an unfinished move has delivered.
        view.volumes.retain(|it| it.copy_of.is_none());
    }
    if let Some(node) = view.silent.keys().next() {
        let reason = format!("{node} does not answer, and may have a volume of this name");
        return Err(Error::new(format!("failed to choose the node for volume {volume}: {reason}"))
            .hint(format!("wait until {node} is back; if another node has the volume, give it as NODE:{volume}")));
    }
    match view.volumes.as_slice() {
        [] => Ok(None),
        [only] => Ok(Some(only.node_name.clone())),
        _ => Err(not_found(volume, "several nodes have a volume of this name")),
    }
}

fn not_found(volume: &str, reason: &str) -> Error {
    Error::new(format!("failed to find volume {volume}: {reason}"))
        .hint("give it as NODE:VOLUME; `shoal volume ls` lists both")
}

/// Returns the node of a volume that must exist.
pub(super) fn source(client: &Client, place: &Place) -> Result<String, Error> {
    node_of(client, place)?.ok_or_else(|| not_found(&place.volume, "your projects have no such volume"))
}

/// Returns the node of a volume. A new one belongs on the node that is asked.
pub(super) fn destination(client: &Client, place: &Place) -> Result<String, Error> {
    Ok(node_of(client, place)?.unwrap_or_else(|| "self".to_owned()))
}

/// Returns the volumes of all nodes, or `None` if the request to the local node fails.
pub(super) fn all(global: &Global) -> Option<VolumesView> {
    let answer = local_client(global).ok()?.call(&request::VolumeList::default());
    if let Err(error) = &answer
        && error.status().is_some_and(|status| status >= 500)
    {
        eprintln!("shoal: warning: failed to list the volumes of other nodes: {error}");
    }
    answer.ok()
}

pub(super) const COLUMNS: [Column; 8] = [
    ("Driver", "DRIVER"),
    ("Name", "VOLUME NAME"),
    ("Node", "NODE"),
    ("Service", "SERVICE"),
    ("Size", "SIZE"),
    ("LastUsed", "LAST USED"),
    ("Backup", "LAST BACKUP"),
    ("Standby", "STANDBY"),
];

/// Prints the volumes of all nodes.
pub(super) fn print(view: &VolumesView) -> Result<(), Error> {
    let rows: Vec<Value> = view.volumes.iter().map(row).chain(view.standbys.iter().map(unavailable_row)).collect();
    let is_shown = |(key, _): &Column| !["Backup", "Standby"].contains(key) || rows.iter().any(|row| row[key] != "");
    let columns: Vec<Column> = COLUMNS.into_iter().filter(is_shown).collect();
    print!("{}", Format::parse(None)?.render(&rows, &columns, &[])?);
    warn_unreachable(view);
    Ok(())
}

/// Warns that a list lacks the other nodes, if this host is in a mesh.
pub(super) fn warn_only_local(global: &Global) {
    if roots(global).is_ok_and(|roots| has_joined(&roots)) {
        eprintln!("shoal: warning: only this host's volumes are listed; check its node with: shoal mesh status");
    }
}

pub(super) fn warn_unreachable(view: &VolumesView) {
    for (node, why) in &view.silent {
        eprintln!("shoal: warning: failed to list the volumes of {node}: {why}");
    }
}

pub(super) fn row(view: &VolumeView) -> Value {
    let volume = &view.volume;
    json!({
        "Driver": "local",
        "Name": volume.name,
        "Node": view.node_name,
        "Service": volume.service,
        "Size": size(view),
        "LastUsed": if volume.running { "in use".to_owned() } else { ago(volume.used_ms) },
        "Backup": crate::output::backups::cell(&view.backups),
        "Standby": match (&view.standby, &volume.superseded_by) {
            (Some(standby), _) => standby_cell(standby),
            (None, Some(node)) => format!("now on {node}; this is the old data"),
            (None, None) if let Some(home) = &view.copy_of => format!("copy from {home}; do not mount it"),
            (None, None) => view.loss.as_ref().map(|loss| format!("old data of the loss {loss}")).unwrap_or_default(),
        },
    })
}

/// Returns the row of a volume whose home is away or has lost it.
fn unavailable_row(standby: &client::view::VolumeStandby) -> Value {
    json!({
        "Driver": "local",
        "Name": standby.volume,
        "Node": standby.home,
        "Service": "",
        "Size": "",
        "LastUsed": "unavailable",
        "Backup": "",
        "Standby": standby_cell(standby),
    })
}

fn standby_cell(standby: &client::view::VolumeStandby) -> String {
    let age = Duration::from_secs(kernel::time::now_ms().saturating_sub(standby.as_of_ms) / 1_000);
    format!("{}, {} old", standby.node, text::quantity::show_duration(age))
}

/// Formats a volume's size, prefixed with `>` if the measurement is incomplete.
fn size(view: &VolumeView) -> String {
    let more = if view.volume.whole { "" } else { ">" };
    format!("{more}{}", show_total(view.volume.bytes))
}

fn ago(time_ms: u64) -> String {
    if time_ms == 0 { "never".to_owned() } else { crate::output::ago(time_ms) }
}

/// Removes volumes that no service needs from all nodes, after confirmation.
pub(super) fn prune(global: &Global, force: bool) -> Result<ExitCode, Error> {
    let client = local_client(global)?;
    let mut view = client.call(&request::VolumeList::default())?;
    view.volumes.retain(|volume| volume.unneeded.is_some());
    warn_unreachable(&view);
    if view.volumes.is_empty() {
        eprintln!("no unused service volumes");
        return Ok(ExitCode::SUCCESS);
    }
    for volume in &view.volumes {
        let why = volume.unneeded.as_deref().unwrap_or_default();
        let used = ago(volume.volume.used_ms);
        eprintln!("{}:{}  {}, last used {used}: {why}", volume.node_name, volume.volume.name, size(volume));
    }
    if !agreed(&format!("these {} volumes with their data", view.volumes.len()), force)? {
        return Ok(ExitCode::SUCCESS);
    }
    let mut code = ExitCode::SUCCESS;
    let mut freed = 0;
    for volume in &view.volumes {
        match client.call(&request::VolumeRemove { node: volume.node.clone(), volume: volume.volume.name.clone() }) {
            Ok(done) => {
                println!("{}", done.subject);
                freed += volume.volume.bytes;
            }
            Err(error) => code = Error::from(error).report(),
        }
    }
    println!("Total reclaimed space: {}", show_total(freed));
    Ok(code)
}

/// Removes a volume of a node and returns its name. With `force`, a missing volume gives `None`.
pub(super) fn remove(global: &Global, node: &str, volume: &str, force: bool) -> Result<Option<String>, Error> {
    let client = local_client(global)?;
    let answer = client.call(&request::VolumeRemove { node: node.to_owned(), volume: volume.to_owned() });
    if force && answer.as_ref().is_err_and(|error| error.status() == Some(404)) {
        // A missing node is still an error.
        client.call(&request::NodeGet { node: node.to_owned() })?;
        return Ok(None);
    }
    Ok(Some(answer?.subject))
}

/// Tells the mesh that a volume was removed from this host, or prints a warning.
pub(super) fn forget(global: &Global, volume: &str) {
    if !local_client(global).is_ok_and(|client| client.forget_volume(volume).is_ok())
        && let Some(warning) = roots(global).ok().and_then(|roots| unreported_removal(&roots, volume))
    {
        eprintln!("shoal: warning: {warning}");
    }
}

/// Returns the warning for a removal that no node has heard of, if the host is in a mesh.
fn unreported_removal(roots: &engine::Roots, volume: &str) -> Option<String> {
    has_joined(roots).then(|| {
        format!(
            "the mesh was not told that volume {volume} is gone: services that used it wait for its data; once the \
             node runs: shoal volume rm self:{volume}"
        )
    })
}

/// Copies a volume from one node to another.
pub(crate) fn copy(global: &Global, copy: &Copy) -> Result<(), Error> {
    let client = copy.at.client(global)?;
    let id = format!("{}-{}", std::process::id(), kernel::time::now());
    let request = request::VolumeCopy {
        node: copy.from.located(source)?.node_or_self(),
        volume: copy.from.volume.clone(),
        id,
        to: copy.to.node_or_self(),
        name: copy.to.volume.clone(),
    };
    let bar = progress::Transfer::new(&copy.from.volume);
    let mut answered_at = Instant::now();
    loop {
        match client.call(&request) {
            Ok(CopyState { ended: true, problem: None, .. }) => break,
            Ok(CopyState { ended: true, problem: Some(why), done, .. }) => {
                return Err(Error::new(format!("failed to copy volume {}: {why}", copy.from.volume))
                    .maybe_hint((done > 0).then(|| "run the same command again to resume".to_owned())));
            }
            Ok(state) => {
                bar.show(state.done, state.total);
                answered_at = Instant::now();
            }
            // Ignore the error and retry, because the node may be restarting. The repeated request
            // resumes the copy where it stopped.
            Err(error) if bar.is_begun() && answered_at.elapsed() < SILENT_MAX => drop(error),
            Err(error) => return Err(error.into()),
        }
        std::thread::sleep(ASK_EVERY);
    }
    bar.end();
    println!("{}", copy.to.volume);
    Ok(())
}

/// Converts a volume error to a CLI error. If the volume was not found on this host, adds a hint
/// that lists the nodes with a volume of that name.
pub(super) fn missing(global: &Global, volume: &str, error: volume::Error) -> Error {
    let others = match error {
        volume::Error::NotFound { .. } => all(global).map(|view| view.volumes).unwrap_or_default(),
        _ => Vec::new(),
    };
    let named = others.into_iter().filter(|view| view.volume.name == volume);
    let named: Vec<String> = named.map(|view| format!("{}:{volume}", view.node_name)).collect();
    let hint = (!named.is_empty()).then(|| format!("found on other nodes: {}", named.join(", ")));
    Error::from(error).maybe_hint(hint)
}

fn conversation(global: &Global, node: &str, volume: &str) -> Result<Transfer<Duplex>, Error> {
    let client = local_client(global)?;
    let (from, to) =
        client.upgrade(&request::VolumeContent { node: node.to_owned(), volume: Some(volume.to_owned()) })?;
    Ok(Transfer::new(Duplex { from, to }))
}

/// The read and write halves of an upgraded connection. The reader may hold data that arrived with
/// the response headers.
#[derive(Debug)]
struct Duplex {
    from: client::UpgradeReader,
    to: UnixStream,
}

impl Read for Duplex {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.from.read(out)
    }
}

impl Write for Duplex {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.to.write(bytes)
    }
    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Writes a volume's content as a tar to a file or to stdout.
pub(crate) fn export(global: &Global, export: &Export) -> Result<(), Error> {
    let place = export.volume.located(source)?;
    let Place { node, volume } = &place;
    if is_in_use(global, &place).unwrap_or(false) {
        eprintln!(
            "shoal: warning: volume {volume} is in use, so the copy may be inconsistent; stop its containers first"
        );
    }
    match export.output.as_deref().filter(|file| *file != Path::new("-")) {
        None => {
            if io::stdout().is_terminal() {
                return Err(Error::new("refusing to write a tar archive to a terminal")
                    .hint("--output FILE, or a pipe")
                    .code(2));
            }
            content(global, node.as_deref(), volume, &mut io::stdout().lock())?;
        }
        Some(file) => {
            write_file(file, FOR_OWNER, |out| content(global, node.as_deref(), volume, out))?;
        }
    }
    Ok(())
}

fn is_in_use(global: &Global, place: &Place) -> Result<bool, Error> {
    let Some(node) = &place.node else { return Ok(open(global)?.running_with(&place.volume)?.is_some()) };
    let view = local_client(global)?.call(&request::VolumeList { node: Some(node.to_owned()) })?;
    Ok(view.volumes.iter().any(|view| view.volume.name == place.volume && view.volume.running))
}

fn content(global: &Global, node: Option<&str>, volume: &str, out: &mut (impl Write + ?Sized)) -> Result<(), Error> {
    match node {
        None => {
            let out = io::BufWriter::with_capacity(BLOCK_BYTES, out);
            let volumes = open(global)?.volumes();
            let written = volumes.require(volume).and_then(|_| volumes.export(volume, out));
            drop(written.map_err(|error| missing(global, volume, error))?);
        }
        Some(node) => {
            let mut talk = conversation(global, node, volume)?;
            let failed = |error: io::Error| Error::new(format!("failed to export volume {volume} of {node}: {error}"));
            talk.say(&Control::Export { volume: volume.to_owned() }).map_err(failed)?;
            let _ = io::copy(&mut talk.receive(), out).map_err(failed)?;
        }
    }
    Ok(())
}

/// Extracts a tar archive from a file or stdin into a volume, creating the volume if needed.
pub(crate) fn import(global: &Global, import: &Import) -> Result<(), Error> {
    let place = import.volume.located(destination)?;
    let Place { node, volume } = &place;
    let failed = |error| Error::new(format!("failed to open {}: {error}", import.source.display()));
    let mut input = caller::open_or_stdin(&import.source).map_err(failed)?;
    match node {
        None => {
            let engine = open(global)?;
            let volumes = engine.volumes();
            if !import.force
                && let Some(container) = engine.running_with(volume)?
            {
                return Err(volume::Error::Running { name: volume.clone(), container }.into());
            }
            volumes.import_or_create(volume, input)?;
        }
        Some(node) => {
            let mut talk = conversation(global, node, volume)?;
            let mut send = || {
                talk.say(&Control::Import { volume: volume.clone(), force: import.force })?;
                let mut out = io::BufWriter::with_capacity(BLOCK_BYTES, talk.send());
                let _ = io::copy(&mut input, &mut out)?;
                out.into_inner().map_err(io::IntoInnerError::into_error)?.end()
            };
            let sent = send();
            // Read the node's reply even if sending the archive failed. If the node closed the
            // connection early, its reply says why.
            let done = talk.done();
            done.or_else(
                |refusal| if refusal.kind() == io::ErrorKind::Other { Err(refusal) } else { sent.and(Err(refusal)) },
            )
            .map_err(|error| Error::new(format!("failed to import into volume {volume} of {node}: {error}")))?;
        }
    }
    // A host without a node has no replicas to release.
    let client = local_client(global)?;
    match client.call(&place.adoption()) {
        Ok(AdoptedVolume { done: Done { subject, count: Some(1..), .. }, warnings }) => {
            eprintln!("the replicas that waited for {volume} now use {subject}");
            warnings.iter().for_each(|warning| eprintln!("shoal: warning: {warning}"));
        }
        Err(error) if error.status() == Some(409) => eprintln!("shoal: warning: {error}"),
        Ok(_) | Err(_) => {}
    }
    println!("{volume}");
    Ok(())
}

/// Makes a node the home of a lost volume, or accepts the present content of a volume.
pub(crate) fn adopt(global: &Global, adopt: &Adopt) -> Result<(), Error> {
    let Adopt { replica, may_be_empty, volume: place, at } = adopt;
    let may_be_empty = *may_be_empty;
    let (subject, has_changed) = if at.is_here() && place.node.is_none() && !has_joined(&roots(global)?) {
        let volumes = open(global)?.volumes();
        let name = volumes.require(&place.volume)?.name;
        let has_changed = volumes.adopt(&name, may_be_empty)?;
        (name, has_changed)
    } else {
        let request =
            request::HomeAdopt { replica: replica.map(u64::from), force: true, may_be_empty, ..place.adoption() };
        let AdoptedVolume { done, warnings } = at.client(global)?.call(&request)?;
        warnings.iter().for_each(|warning| eprintln!("shoal: warning: {warning}"));
        (done.subject, done.count != Some(0))
    };
    if !has_changed {
        eprintln!("nothing was changed: {subject} has its data");
    }
    println!("{subject}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_warns_that_the_mesh_missed_a_removal() {
        let scratch = tempfile::tempdir().unwrap();
        let roots = engine::Roots::below(scratch.path());
        std::fs::create_dir_all(roots.data.join("mesh")).unwrap();
        assert_eq!(unreported_removal(&roots, "data"), None);
        std::fs::write(roots.data.join("mesh/cluster.json"), "").unwrap();
        assert!(unreported_removal(&roots, "data").unwrap().ends_with("shoal volume rm self:data"));
    }

    #[test]
    fn a_volume_is_named_with_or_without_its_node() {
        let named =
            |node: Option<&str>, volume: &str| Place { node: node.map(str::to_owned), volume: volume.to_owned() };
        assert_eq!(place("data"), Ok(named(None, "data")));
        assert_eq!(place("n1:data"), Ok(named(Some("n1"), "data")));
        for wrong in ["", ":data", "n1:"] {
            assert!(place(wrong).is_err(), "{wrong}");
        }
    }
}
