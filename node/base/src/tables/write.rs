//! Writes and their conditions, as values that no longer depend on the type of the row.

use super::Record;
use p2p::Mesh;
use p2p::mesh::{Actor, Error, Written};
use p2p::table::{Body, Key, Row, Scope, Version};
use std::fmt;

type Test = Box<dyn FnOnce(Option<Row>) -> bool + Send + Sync>;

/// A test of one row. The mesh task runs it in one step with a [`Write`], so it must be quick.
pub struct Condition {
    key: Key,
    test: Test,
}

impl fmt::Debug for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Condition({})", self.key)
    }
}

impl Condition {
    pub(crate) fn version_is(key: Key, version: Option<Version>) -> Self {
        Self { key, test: Box::new(move |row| row.map(|row| row.version) == version) }
    }

    pub(crate) async fn holds(self, mesh: &Mesh) -> Result<bool, Error> {
        let row = mesh.get(self.key).await?;
        Ok((self.test)(row))
    }

    /// Runs the test on the row that `get` returns.
    pub fn holds_in(self, get: &dyn Fn(&Key) -> Option<Row>) -> bool {
        (self.test)(get(&self.key))
    }
}

/// A write or a deletion of one row.
#[derive(Debug)]
#[must_use = "a write does nothing until it is applied"]
pub struct Write {
    key: Key,
    body: Option<Body>,
    conditions: Vec<Condition>,
    actor: Option<Actor>,
    /// The date that decides between concurrent writes, if it is not the present time.
    date_ms: Option<u64>,
}

impl Write {
    pub(crate) fn new(key: Key, body: Option<Body>) -> Self {
        Self { key, body, conditions: Vec::new(), actor: None, date_ms: None }
    }

    /// Returns the key of the row.
    #[must_use]
    pub fn key(&self) -> &Key {
        &self.key
    }

    /// Returns true if the write deletes its row.
    #[must_use]
    pub fn is_deletion(&self) -> bool {
        self.body.is_none()
    }

    /// Makes the write fail with [`Error::Changed`] unless `condition` holds on this node.
    pub fn only_if(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    /// Adds an audit entry.
    pub fn by(self, actor: Actor) -> Self {
        Self { actor: Some(actor), ..self }
    }

    /// Makes a new value lose against concurrent writes and deletions, whatever the clocks say. Use
    /// it for automatic updates of rows that operators also edit.
    pub fn yielding(self) -> Self {
        Self { date_ms: Some(0), ..self }
    }

    /// Makes the value with the earliest `unix_ms` win among concurrent claims. An ordinary write
    /// overrides them all. The table needs the rule `Claimed`.
    pub fn claiming(self, unix_ms: u64) -> Self {
        Self { date_ms: Some(p2p::table::earlier_first(unix_ms)), ..self }
    }

    /// Replicates the row only within `site`. Such a row can be listed, but not read by its id.
    pub fn in_site(mut self, site: &str) -> Self {
        self.key.scope = Scope::Site(site.to_owned());
        self
    }

    /// Queues the write, so that later reads on this node see it. The returned future waits like
    /// [`Self::apply`], and may be dropped.
    pub async fn begin(
        self,
        mesh: &Mesh,
    ) -> Result<impl Future<Output = Result<Written, Error>> + Send + use<>, Error> {
        let Self { key, body, conditions, actor, date_ms } = self;
        let check = move |get: &dyn Fn(&Key) -> Option<Row>| conditions.into_iter().all(|one| one.holds_in(get));
        mesh.begin_if(key, body, actor, date_ms, Box::new(check)).await
    }

    /// Writes the row, and waits until it is stored. Fails like [`Mesh::put`].
    pub async fn apply(self, mesh: &Mesh) -> Result<Written, Error> {
        self.begin(mesh).await?.await
    }
}

impl<T: Send + 'static> Record<T> {
    /// Returns the write that creates or replaces a row.
    pub fn put(&self, id: &str, value: &T) -> Write {
        Write::new(self.key(id), Some(self.body(value)))
    }

    /// Returns the write that deletes a row. It fails with [`Error::Refused`] if there is none.
    pub fn delete(&self, id: &str) -> Write {
        Write::new(self.key(id), None)
    }

    /// Returns [`Self::put`] for a value, and [`Self::delete`] for `None`.
    pub fn set(&self, id: &str, value: Option<&T>) -> Write {
        Write::new(self.key(id), value.map(|value| self.body(value)))
    }

    /// Returns the condition that `test` accepts the row's value, which is `None` if there is no
    /// row. It never holds for a damaged row.
    pub fn when(&'static self, id: &str, test: impl FnOnce(Option<T>) -> bool + Send + Sync + 'static) -> Condition {
        let test = move |row: Option<Row>| row.map(|row| self.parse(&row)).transpose().is_ok_and(test);
        Condition { key: self.key(id), test: Box::new(test) }
    }

    /// Like [`Self::when`], but a damaged row counts as missing, so that a write can repair it.
    pub fn when_readable(
        &'static self,
        id: &str,
        test: impl FnOnce(Option<T>) -> bool + Send + Sync + 'static,
    ) -> Condition {
        let test = move |row: Option<Row>| test(row.and_then(|row| self.parse(&row).ok()));
        Condition { key: self.key(id), test: Box::new(test) }
    }

    /// Like [`Self::when`], for a test of the row's version or bytes.
    pub fn when_row(&self, id: &str, test: impl FnOnce(Option<Row>) -> bool + Send + Sync + 'static) -> Condition {
        Condition { key: self.key(id), test: Box::new(test) }
    }

    /// Returns the condition that there is no row `id`.
    pub fn absent(&self, id: &str) -> Condition {
        Condition::version_is(self.key(id), None)
    }
}
