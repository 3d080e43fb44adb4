//! Reads and writes the table `stack`.
//!
//! The row `STACK` is a [`StackRow`]. The rows `STACK/ID/PART` are the pieces of one [`Definition`]
//! as deflated JSON. They are written before the row that refers to them, and never change.

use crate::Context;
use base::tables::shared::STACKS;
use base::tables::{Format, Ids, Owner, Record};
use client::Problem;
use container::overlay::Overlay;
use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use operation::Call;
use p2p::table::row::BODY_MAX;
use p2p::table::{Body, Key, Table};
use secrets::FileState;
use serde::{Deserialize, Serialize};
use service::stack::{DefinitionRef, Dependencies, FileVersion, StackRow};
use service::{Ms, Quota, ServiceSpec};
use std::collections::BTreeMap;
use std::io::Read as _;

/// The size of one piece of a definition, well within the limit of a row.
const PART_BYTES: usize = 128 * 1024;
/// Maximum size of a definition's JSON, so that a peer's rows cannot exhaust the memory.
const DEFINITION_BYTES_MAX: u64 = 64 << 20;
/// The space that a stack's row keeps free for each step's generation, and for a message.
const STEP_RESERVE_BYTES: usize = 40;
const MESSAGE_RESERVE_BYTES: usize = 8 * 1024;
/// A definition that no release refers to is kept this long, because its release may be in transit.
const ORPHAN_MS: Ms = 600_000;
/// The number of hexadecimal digits at the start of a release's id that hold its time.
const TIME_DIGITS: usize = 12;

/// The pieces of definitions, by `STACK/ID/PART`.
pub(super) static PIECES: Record<Vec<u8>> = Record {
    table: Table::STACK,
    ids: Ids::Matching(|id| id.contains('/')),
    format: Format::BYTES,
    check: |_, _| Ok(()),
    owner: Owner::Mesh,
};

/// The objects of a release, with the digests of images and the versions of secrets and configs.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Definition {
    /// Format version, 1.
    pub(super) v: u32,
    pub(super) services: Vec<ServiceSpec>,
    pub(super) networks: Vec<Overlay>,
    pub(super) depends_on: BTreeMap<String, Dependencies>,
    /// The stack's own secrets and configs, if the release sets them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) files: Vec<FileState>,
    /// The stack's quota, if the release sets it. One without limits removes the quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) quota: Option<Quota>,
}

/// A stack's row, with the bytes that the next write expects to replace.
#[derive(Debug)]
pub(super) struct Stored {
    pub(super) row: StackRow,
    body: Body,
}

impl Stored {
    /// Returns the row of `stack`, or `None` if the stack has no releases.
    pub(super) async fn read(context: &Context, stack: &str) -> Result<Option<Self>, Problem> {
        let Some(stored) = context.mesh.get(STACKS.key(stack)).await? else { return Ok(None) };
        let unreadable =
            |_| Problem::refused(format!("failed to read the releases of stack {stack}; upgrade this node"));
        Ok(Some(Self { row: STACKS.parse(&stored).map_err(unreadable)?, body: stored.body }))
    }

    /// Writes `row`, unless the stored row differs from `before`. Without a `call`, the write has
    /// no audit entry, and a concurrent deploy or removal wins.
    pub(super) async fn write(
        context: &Context,
        call: Option<&Call>,
        row: StackRow,
        before: Option<&Self>,
    ) -> Result<Self, Problem> {
        let expected = before.map(|before| before.body.clone());
        let unchanged = STACKS.when_row(&row.name, move |stored| stored.map(|stored| stored.body) == expected);
        let put = STACKS.put(&row.name, &row).only_if(unchanged);
        match call {
            Some(call) => context.write(call, put).await?,
            None => context.apply(put.yielding()).await?,
        };
        Ok(Self { body: STACKS.body(&row), row })
    }

    /// Writes the changes that the driver has made to `row`.
    pub(super) async fn save(&mut self, context: &Context) -> Result<(), Problem> {
        let saved = Self::write(context, None, self.row.clone(), Some(&*self)).await?;
        self.body = saved.body;
        Ok(())
    }

    /// Returns true unless somebody else has written or removed the row.
    pub(super) async fn is_current(&self, context: &Context) -> Result<bool, Problem> {
        Ok(context.mesh.get(STACKS.key(&self.row.name)).await?.is_some_and(|row| row.body == self.body))
    }
}

impl Definition {
    /// Returns the services that the service `name` waits for. Some may have been removed since.
    pub(super) fn dependencies(&self, name: &str) -> Dependencies {
        let mut dependencies = self.depends_on.get(name).cloned().unwrap_or_default();
        dependencies.retain(|other, _| self.services.iter().any(|spec| spec.name == *other));
        dependencies
    }

    /// Gives the new value `file` to all services but the jobs that run once.
    pub(super) fn rotate(&mut self, file: &FileVersion) {
        self.services.iter_mut().filter(|spec| !spec.runs_once()).for_each(|spec| file.apply_to(spec));
        self.files.iter_mut().filter(|own| own.file.is_same_file(file)).for_each(|own| own.file.clone_from(file));
    }

    pub(super) fn digest(&self) -> String {
        blake3::hash(&self.json()).to_hex().to_string()
    }

    /// Stores the definition under a new id.
    pub(super) async fn write(&self, context: &Context, stack: &str) -> Result<DefinitionRef, Problem> {
        let id = new_id(context.clock.unix_ms());
        let mut packed = Vec::new();
        let json = self.json();
        DeflateEncoder::new(&json[..], Compression::default()).read_to_end(&mut packed).expect("memory is readable");
        for (index, part) in packed.chunks(PART_BYTES).enumerate() {
            context.apply(PIECES.put(&format!("{stack}/{id}/{index:04}"), &part.to_vec())).await?;
        }
        let used = self.services.iter().flat_map(|spec| &spec.template.files).map(|file| file.version.clone());
        let versions = used.chain(self.files.iter().map(|own| own.file.version.clone())).collect();
        Ok(DefinitionRef { id, digest: self.digest(), versions })
    }

    /// Returns a stored definition, or `None` if this node lacks a piece or cannot read it.
    pub(super) async fn read(context: &Context, stack: &str, place: &DefinitionRef) -> Result<Option<Self>, Problem> {
        let parts = PIECES.list_below(&context.mesh, &format!("{stack}/{}/", place.id)).await?;
        let packed: Vec<u8> = parts.into_iter().flat_map(|(_, part)| part).collect();
        let mut json = Vec::new();
        let is_whole = DeflateDecoder::new(&packed[..]).take(DEFINITION_BYTES_MAX).read_to_end(&mut json).is_ok()
            && blake3::hash(&json).to_hex().as_str() == place.digest;
        let definition = is_whole.then(|| serde_json::from_slice::<Self>(&json).ok()).flatten();
        Ok(definition.filter(|definition| definition.v == 1))
    }

    fn json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("the value serializes to JSON")
    }
}

/// Generates the id of a release or a definition.
pub(super) fn new_id(now: Ms) -> String {
    format!("{now:0TIME_DIGITS$x}{}", &kernel::random::new_id()[..8])
}

/// Returns true if `id` was generated at least `age_ms` before `now`.
pub(super) fn is_older(id: &str, age_ms: Ms, now: Ms) -> bool {
    let created_ms = id.get(..TIME_DIGITS).and_then(|digits| Ms::from_str_radix(digits, 16).ok());
    created_ms.is_none_or(|created_ms| created_ms + age_ms <= now)
}

/// Drops old releases until the row fits the table. Fails if the current release alone does not.
pub(super) fn fit(row: &mut StackRow) -> Result<(), Problem> {
    while STACKS.body(row).0.len() + row.steps.len() * STEP_RESERVE_BYTES + MESSAGE_RESERVE_BYTES > BODY_MAX {
        if !row.drop_oldest() {
            let text = format!("stack {} has too many services and dependencies for one release; split it", row.name);
            return Err(Problem::refused(text));
        }
    }
    Ok(())
}

/// Returns the stack that the row with `key` belongs to.
pub(super) fn owner(key: &Key) -> Option<&str> {
    key.id.split('/').next().filter(|_| key.table == Table::STACK)
}

/// Removes all releases of a stack, which also ends a running one.
pub(super) async fn remove(context: &Context, call: &Call, stack: &str) -> Result<(), Problem> {
    if STACKS.exists(&context.mesh, stack).await? {
        context.write(call, STACKS.delete(stack)).await?;
    }
    delete_parts(context, stack, |_| true).await
}

/// Deletes the definitions that `row` no longer refers to. If it continues the release of `before`,
/// the definition of that stays, because the node that carries it out may still need it.
pub(super) async fn collect(context: &Context, before: Option<&Stored>, row: &StackRow) -> Result<(), Problem> {
    let Some(Stored { row: before, .. }) = before else { return Ok(()) };
    let refers = |row: &StackRow, id: &str| row.definitions().any(|place| place.id == id);
    let is_new = before.current.id != row.current.id;
    let now = context.clock.unix_ms();
    let is_over = |id: &str| if refers(before, id) { is_new } else { is_older(id, ORPHAN_MS, now) };
    delete_parts(context, &row.name, |id| !refers(row, id) && is_over(id)).await
}

async fn delete_parts(context: &Context, stack: &str, is_obsolete: impl Fn(&str) -> bool) -> Result<(), Problem> {
    let mut parts = PIECES.list_below(&context.mesh, &format!("{stack}/")).await?;
    parts.retain(|(id, _)| id.split('/').nth(1).is_some_and(&is_obsolete));
    // A piece that is left only takes up space, and the next release deletes it.
    futures::future::join_all(parts.into_iter().map(|(id, _)| PIECES.delete(&id).apply(&context.mesh))).await;
    Ok(())
}
