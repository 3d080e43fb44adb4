//! Mirrors the tags of a repository, OCI layout or directory, or of many repositories.
//!
//! A tag is skipped if it already has the same digest at the source and the destination. When an
//! image is copied, its tag is written last. An interrupted run therefore leaves no incomplete
//! image and can be resumed. All repositories share connections, tokens and the bandwidth limit.

mod ledger;
mod order;
mod repository;

pub use ledger::{Ledger, LedgerFiles, Rules, Side};
pub use repository::{MirrorOptions, Outcome};

use crate::copy::{Batch, Collection, CopyError, Place};
use crate::progress::Progress;
use crate::remote::client::Repository;
use crate::remote::transport::Transport;
use crate::store::Store;
use futures::StreamExt as _;
use ledger::Entries;
use oci::Scope;
use repository::{Listed, Pair, Run, TAGS_IN_FLIGHT_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use text::error::chain;
use tokio::sync::Semaphore;

/// Maximum number of repositories in work.
const REPOSITORIES_IN_FLIGHT_MAX: usize = 16;

/// The outcome for each `TAG`. Where many repositories are mirrored, the names are `REPOSITORY:TAG`
/// as at the source, or `REPOSITORY` if it failed as a whole.
pub type Outcomes = Vec<(String, Outcome)>;

impl<'a> Run<'a> {
    fn new(store: &'a Store, options: &'a MirrorOptions, progress: &'a dyn Progress) -> Self {
        let batch = Batch::new(options.copy.from.limits.bandwidth);
        Self { store, options, progress, batch, tags: Semaphore::new(TAGS_IN_FLIGHT_MAX) }
    }
}

/// Mirrors the selected tags of `from` to `to` in one direction, without deletions.
///
/// Each side is a registry repository, an OCI layout whose image names are the tags, or a directory
/// with one subdirectory per tag.
pub async fn mirror(
    store: &Store,
    from: &Place,
    to: &Place,
    options: &MirrorOptions,
    progress: &dyn Progress,
) -> Result<Outcomes, CopyError> {
    let open = |place: &Place, write: bool| {
        let side = Collection::open(store, place, &options.copy, write)?;
        side.filter(|_| !matches!(place, Place::Layout(_, Some(_)))).ok_or_else(|| CopyError::Place {
            place: format!("{place:?}"),
            reason: "each side of a mirror must be a repository, oci:DIRECTORY or dir:DIRECTORY".to_owned(),
        })
    };
    let source = open(from, false)?;
    let place = source.name();
    let destination = Listed { collection: open(to, true)?, tags: None, is_intact: false };
    let tags = Some(source.tags().await?.into_iter().collect());
    let source = Listed { collection: source, tags, is_intact: false };
    let run = &Run::new(store, options, progress);
    matched(Pair::new(run, String::new(), source, destination, Entries::new(), None).mirror().await?, place)
}

/// Fails if there is no outcome, which does not prove that both sides are equal.
fn matched(outcomes: Outcomes, place: String) -> Result<Outcomes, CopyError> {
    if outcomes.is_empty() { Err(CopyError::NoMatch { place }) } else { Ok(outcomes) }
}

/// Mirrors the repositories in `from` to those in `to`. The rules of `options` need `ledger`.
pub async fn mirror_registry(
    store: &Store,
    (from, to): (&Scope, &Scope),
    options: &MirrorOptions,
    ledger: &dyn Ledger,
    progress: &dyn Progress,
) -> Result<Outcomes, CopyError> {
    let Rules { two_way, delete } = options.rules;
    let ledger = (two_way || delete).then_some(ledger);
    let mut run = Run::new(store, options, progress);
    if !from.is_prefix() && ledger.is_none() {
        return mirror(store, &Place::Registry(join(from, "")?), &Place::Registry(join(to, "")?), options, progress)
            .await;
    }
    let known = match ledger {
        Some(ledger) => ledger::load(ledger).await.map_err(|source| CopyError::Ledger { step: "read", source })?,
        None => BTreeMap::new(),
    };
    let mut settings = options.copy.from.settings();
    // A mirror from `registries.conf` may be behind, which would look like a change or a deletion.
    settings.config.is_direct |= ledger.is_some();
    let mut source = Remote::new(from, settings.transport(Some(store.path())), two_way);
    let mut destination = Remote::new(to, options.copy.to.transport(None), true);
    let mut names: BTreeSet<String> = known.keys().cloned().collect();
    if from.is_prefix() {
        futures::try_join!(source.list(&known), async {
            if two_way { destination.list(&known).await } else { destination.check().await }
        })?;
        names.extend(source.names.iter().chain(&destination.names).cloned());
        let unusable = |source| CopyError::Store { step: "prepare", place: to.to_string(), source: Box::new(source) };
        run.batch = run.batch.in_transit(store).map_err(unusable)?;
    } else {
        names.insert(String::new());
    }
    let sides = Sides { run: &run, source, destination, ledger };
    let one = |name: String| {
        let entries = known.get(&name).cloned().unwrap_or_default();
        sides.repository(name, entries)
    };
    let results: Vec<_> =
        futures::stream::iter(names).map(one).buffer_unordered(REPOSITORIES_IN_FLIGHT_MAX).collect().await;
    let mut outcomes = results.into_iter().collect::<Result<Vec<_>, _>>()?.concat();
    outcomes.sort_by(|one, other| one.0.cmp(&other.0));
    matched(outcomes, from.to_string())
}

fn join(scope: &Scope, name: &str) -> Result<oci::Reference, CopyError> {
    scope.join(name).map_err(|error| CopyError::Place { place: scope.to_string(), reason: error.to_string() })
}

/// The registry on one side.
struct Remote<'a> {
    scope: &'a Scope,
    transport: Arc<Transport>,
    is_written: bool,
    /// The repositories in the catalog, without the prefix.
    names: BTreeSet<String>,
    /// True if the catalog has at least half of the repositories in the ledger.
    is_intact: bool,
}

impl<'a> Remote<'a> {
    fn new(scope: &'a Scope, transport: Arc<Transport>, is_written: bool) -> Self {
        Self { scope, transport, is_written, names: BTreeSet::new(), is_intact: false }
    }

    fn failed(&self, step: &'static str) -> impl Fn(crate::remote::Error) -> CopyError {
        move |source| CopyError::Remote { step, place: self.scope.to_string(), source: Box::new(source) }
    }

    /// Opens a repository for requests about the whole registry. Its name selects the login.
    fn any(&self) -> Result<Repository, CopyError> {
        let name = join(self.scope, "any")?;
        Repository::open(Arc::clone(&self.transport), name.registry(), name.repository(), true)
            .map_err(self.failed("open"))
    }

    async fn list(&mut self, known: &BTreeMap<String, Entries>) -> Result<(), CopyError> {
        let all = self.any()?.catalog().await.map_err(self.failed("list the repositories of"))?;
        self.names = all.iter().filter_map(|name| self.scope.suffix(name)).map(str::to_owned).collect();
        self.is_intact = 2 * known.keys().filter(|name| self.names.contains(*name)).count() >= known.len();
        Ok(())
    }

    /// Fails if the registry is unreachable, so that not each tag has to find that out.
    async fn check(&self) -> Result<(), CopyError> {
        match self.any()?.ping().await {
            Err(error) if error.is_outage() => Err(self.failed("reach")(error)),
            _ => Ok(()),
        }
    }

    async fn open(&self, name: &str, lists: bool) -> Result<Listed, CopyError> {
        let reference = join(self.scope, name)?;
        let transport = Arc::clone(&self.transport);
        let repository = Repository::open(transport, reference.registry(), reference.repository(), self.is_written);
        let repository = repository.map_err(self.failed("open"))?;
        let tags = match if lists { Some(repository.tags().await) } else { None } {
            Some(Ok(tags)) => Some(tags.into_iter().collect()),
            Some(Err(error)) if !error.is_not_found() => return Err(self.failed("list the tags of")(error)),
            _ => None,
        };
        let is_intact = if self.scope.is_prefix() { self.is_intact } else { tags.is_some() };
        Ok(Listed { collection: Collection::Registry(reference, Box::new(repository)), tags, is_intact })
    }
}

/// Both registries of a run.
struct Sides<'a> {
    run: &'a Run<'a>,
    source: Remote<'a>,
    destination: Remote<'a>,
    ledger: Option<&'a dyn Ledger>,
}

impl Sides<'_> {
    /// Mirrors one repository. If there are others, its failure is an outcome.
    async fn repository(&self, name: String, entries: Entries) -> Result<Outcomes, CopyError> {
        if !self.source.scope.is_prefix() {
            return self.tags(&name, String::new(), entries).await;
        }
        let shown = self.source.scope.join(&name).map_or_else(|_| name.clone(), |full| full.repository().to_owned());
        let outcomes = self.tags(&name, format!("{shown}:"), entries).await;
        Ok(outcomes.unwrap_or_else(|error| vec![(shown, Outcome::Failed(chain(&error)))]))
    }

    async fn tags(&self, name: &str, label: String, entries: Entries) -> Result<Outcomes, CopyError> {
        let (source, destination) =
            futures::try_join!(self.source.open(name, true), self.destination.open(name, self.ledger.is_some()))?;
        let is_unknown = source.tags.is_none() && !(self.run.options.rules.two_way && destination.tags.is_some());
        if is_unknown && entries.is_empty() && !self.source.scope.is_prefix() {
            return Err(CopyError::Place {
                place: self.source.scope.to_string(),
                reason: "no such repository".to_owned(),
            });
        }
        let ledger = self.ledger.map(|ledger| (ledger, name));
        Pair::new(self.run, label, source, destination, entries, ledger).mirror().await
    }
}
