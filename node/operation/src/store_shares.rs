//! Bounds the keys, sessions, locks, services, secrets and configs that a project's members store.
//!
//! The node that takes a write checks it against its own copy, because voters know no projects.

use super::context::{Call, Context};
use super::deleted_rows::{charged, check_deleted};
use ::locks::limits::{MAX_BYTES, MAX_KEYS, MAX_SESSIONS};
use ::locks::{Command, KeyOperation, State};
use access::rights::owns;
use client::Problem;
use cluster::locks::{Consistency, problem};
use p2p::table::Table;
use scheduler::core::Core;
use serve::limiter::{Limiter, Party, Permit};
use service::{FileKind, ServiceSpec};
use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};

/// One project gets one of this many parts of the consistent store. Operators keep the last part.
const PARTS: usize = 8;
/// Maximum number and size of a project's keys in the table, which every member holds in memory.
const TABLE_KEYS_MAX: usize = 2_000;
const TABLE_BYTES_MAX: usize = 8 << 20;
/// Maximum number of a project's services, and of its stacks.
const OBJECTS_MAX: usize = 1_000;
/// Maximum size of a project's services, and of its stacks, with their histories.
const OBJECTS_BYTES_MAX: usize = 32 << 20;
/// Maximum number of a project's secrets, and of its configs.
const FILES_MAX: usize = 250;
/// Maximum size of all stored versions of a project's secrets, and of its configs.
const VERSIONS_BYTES_MAX: usize = 64 << 20;
/// Maximum number of tokens, robots, members, trust rules or silences that a party adds at a node
/// in a day. Their deleted rows name no owner.
const ADDITIONS_A_DAY_MAX: usize = 2_000;
/// Maximum number of members' writes between their check and their commit. It bounds the amount by
/// which simultaneous writes can exceed a share.
const WRITES_MAX: usize = 16;
/// Maximum number of members' renewals at once. A node forwards 32, also for its services' leases.
const RENEWALS_MAX: usize = 24;

static WRITES: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(WRITES_MAX, 0));
static RENEWALS: LazyLock<Limiter> = LazyLock::new(|| Limiter::new(RENEWALS_MAX, 0));

/// Waits until the caller may renew a lock or a session.
pub async fn renewal_turn(call: &Call) -> Option<Permit> {
    if call.rights.is_operator() {
        return None;
    }
    Some(RENEWALS.acquire(&base::party::party(&call.rights)).await)
}

fn within(project: &str, kind: &str, amount: usize, limit: usize) -> Result<(), Problem> {
    if amount > limit {
        return Err(Problem::refused(format!("project {project} can have at most {limit} {kind}; remove some first")));
    }
    Ok(())
}

/// Fails if `count` objects reach into the last part of `total`, which operators keep.
pub fn check_reserve(kind: &str, count: usize, total: usize) -> Result<(), Problem> {
    if count > total - total / PARTS {
        return Err(Problem::refused(format!("the mesh cannot store more {kind} of projects; remove some first")));
    }
    Ok(())
}

/// Checks that a project may add to a resource of which `used` of `total` are in use. `own` counts
/// the project's part, which is needed only in a well-filled store.
fn may_add(
    project: &str,
    kind: &str,
    added: usize,
    (used, total): (usize, usize),
    own: impl FnOnce() -> usize,
) -> Result<(), Problem> {
    let share = total / PARTS;
    if added == 0 || used + added <= share {
        return Ok(());
    }
    within(project, kind, own() + added, share)?;
    check_reserve(kind, used + added, total)
}

fn check_keys(state: &State, project: &str, operations: &[KeyOperation]) -> Result<(), Problem> {
    let mut sizes: BTreeMap<&str, usize> = BTreeMap::new();
    for KeyOperation { key, verb } in operations.iter().filter(|operation| owns(project, &operation.key)) {
        sizes.extend(verb.content().map(|content| (key.as_str(), key.len() + content.value.len())));
    }
    let replaced = Vec::from_iter(sizes.keys().filter_map(|key| Some(key.len() + state.get(key)?.value.len())));
    let own = || state.list(project).filter(|(key, _)| owns(project, key));
    if sizes.len() > replaced.len() {
        // Too many lock delays would keep everybody from creating sessions.
        let used = state.key_count() + state.deleted_in_delay().count();
        let own_keys = || own().count() + state.deleted_in_delay().filter(|key| owns(project, key)).count();
        may_add(project, "consistent keys", sizes.len() - replaced.len(), (used, MAX_KEYS), own_keys)?;
    }
    let added = sizes.values().sum::<usize>().saturating_sub(replaced.iter().sum());
    let own_bytes = || own().map(|(key, entry)| key.len() + entry.value.len()).sum::<usize>();
    may_add(project, "bytes of consistent keys", added, (state.bytes(), MAX_BYTES), own_bytes)
}

fn check_command(state: &State, project: &str, command: &Command) -> Result<(), Problem> {
    match command {
        Command::Key(operation) => check_keys(state, project, std::slice::from_ref(operation)),
        Command::Transaction(operations) => check_keys(state, project, operations),
        Command::CreateSession { id: _, config } => {
            let added = usize::from(owns(project, &config.name));
            let own = || state.sessions().filter(|session| owns(project, &session.config.name)).count();
            may_add(project, "sessions", added, (state.sessions().len(), MAX_SESSIONS), own)
        }
        Command::Acquire { name, claim: _ } => {
            let added = usize::from(owns(project, &name.name) && state.lock(name).is_none());
            let alike = || state.locks().filter(|(other, _)| other.kind == name.kind);
            let own = || alike().filter(|(other, _)| owns(project, &other.name)).count();
            may_add(project, "locks", added, (alike().count(), MAX_SESSIONS), own)
        }
        Command::DestroySession(_) | Command::Release { .. } | Command::Break { .. } | Command::Expire { .. } => Ok(()),
    }
}

/// Fails if a member's command exceeds a share. Keep the permit until the command is committed.
pub async fn admit(context: &Context, call: &Call, command: &Command) -> Result<Option<Permit>, Problem> {
    if call.rights.is_operator() {
        return Ok(None);
    }
    let permit = WRITES.acquire(&base::party::party(&call.rights)).await;
    let check =
        |state: &State| call.rights.projects.keys().try_for_each(|project| check_command(state, project, command));
    // This node's copy may be missing, or may lack a recent removal.
    let fits = context.locks.read(Consistency::Stale, check).await.is_ok_and(|checked| checked.is_ok());
    if !fits {
        context.locks.read(Consistency::Linearizable, check).await.map_err(problem)??;
    }
    Ok(Some(permit))
}

/// Fails if a member's value of this size would make a project's keys grow beyond their share.
pub(crate) async fn check_table_key(context: &Context, call: &Call, key: &str, bytes: usize) -> Result<(), Problem> {
    let Some(project) = charged(&call.rights, key) else { return Ok(()) };
    let mut rows = context.mesh.rows_with(Table::KV, project, true).await?;
    if rows.iter().any(|row| row.key.id == key && row.body.0.len() >= bytes) {
        return Ok(());
    }
    rows.retain(|row| row.key.id != key && owns(project, &row.key.id));
    within(project, "keys", rows.len() + 1, TABLE_KEYS_MAX)?;
    within(project, "bytes of keys", rows.iter().map(|row| row.body.0.len()).sum::<usize>() + bytes, TABLE_BYTES_MAX)
}

/// Fails if a service or stack of this size would exceed the share of `project`. A stack
/// passes `None`, because its release is not yet packed.
pub async fn check_object(
    context: &Context,
    project: Option<&str>,
    table: Table,
    name: &str,
    bytes: Option<usize>,
) -> Result<(), Problem> {
    let Some(project) = project else { return Ok(()) };
    let mut rows = context.mesh.rows_with(table, project, true).await?;
    let before = rows.iter().find(|row| row.key.id == name).map(|row| row.body.0.len());
    if before.zip(bytes).is_some_and(|(before, bytes)| bytes <= before) {
        return Ok(());
    }
    rows.retain(|row| row.key.id != name && owns(project, &row.key.id));
    let kind = if table == Table::STACK { "stacks" } else { "services" };
    if before.is_none() {
        // The rows below a stack's name hold its definitions.
        within(project, kind, rows.iter().filter(|row| !row.key.id.contains('/')).count() + 1, OBJECTS_MAX)?;
    }
    let total: usize = rows.iter().map(|row| row.body.0.len()).chain(bytes).sum();
    within(project, &format!("bytes of {kind}"), total, OBJECTS_BYTES_MAX)
}

/// Fails if writing `specs`, in any order, takes `project` beyond one of [`confinement::SHARES`].
pub async fn check_costs(context: &Context, project: &str, specs: &[&ServiceSpec]) -> Result<(), Problem> {
    let costs = |spec: &ServiceSpec| confinement::SHARES.map(|share| (share.cost)(spec));
    let written = Vec::from_iter(specs.iter().map(|spec| (spec.name.clone(), costs(spec))));
    let owner = project.to_owned();
    let count = move |core: &Core, _| {
        let own = core.services().map(|(row, _)| &row.spec).filter(|spec| spec.project() == Some(owner.as_str()));
        BTreeMap::from_iter(own.map(|spec| (spec.name.clone(), costs(spec))))
    };
    let stored = context.query(count).await?;
    for (at, share) in confinement::SHARES.iter().enumerate() {
        let before = |name: &String| stored.get(name).map_or(0, |costs| costs[at]);
        let added: usize = written.iter().map(|(name, costs)| costs[at].saturating_sub(before(name))).sum();
        if added > 0 {
            within(project, share.unit, stored.keys().map(before).sum::<usize>() + added, share.limit)?;
        }
    }
    Ok(())
}

/// Fails if a release that writes `specs` would stop halfway at a share of their project. The
/// services that it removes still count, because they go last.
pub async fn check_release(context: &Context, specs: &[&ServiceSpec]) -> Result<(), Problem> {
    let Some(project) = specs.iter().find_map(|spec| spec.project()) else { return Ok(()) };
    let specs = Vec::from_iter(specs.iter().copied().filter(|spec| spec.project() == Some(project)));
    let rows = context.mesh.rows_with(Table::SERVICE, project, true).await?;
    let own = rows.iter().filter(|row| owns(project, &row.key.id));
    let stored: BTreeMap<&str, usize> = own.map(|row| (row.key.id.as_str(), row.body.0.len())).collect();
    let new = Vec::from_iter(specs.iter().filter(|spec| !stored.contains_key(spec.name.as_str())));
    if !new.is_empty() {
        within(project, "services", stored.len() + new.len(), OBJECTS_MAX)?;
    }
    let size = |spec: &ServiceSpec| serde_json::to_vec(spec).map_or(0, |json| json.len());
    let growth = |spec: &&ServiceSpec| size(spec).saturating_sub(stored.get(spec.name.as_str()).map_or(0, |old| *old));
    let added: usize = specs.iter().map(growth).sum();
    if added > 0 {
        within(project, "bytes of services", stored.values().sum::<usize>() + added, OBJECTS_BYTES_MAX)?;
    }
    check_costs(context, project, &specs).await
}

/// The number of additions by day, party and kind of object.
type Additions = BTreeMap<(u64, Party, String), usize>;

/// Counts a new object, and fails above the caller's share of the day. Each kind has its own count,
/// so that a viewer cannot use up that of others. The tokens of each user are a kind.
pub fn count_addition(call: &Call, kind: &str) -> Result<(), Problem> {
    static COUNTS: Mutex<Additions> = Mutex::new(BTreeMap::new());
    let today = kernel::time::now_ms() / 86_400_000;
    count_in(&mut kernel::sync::locked(&COUNTS), today, base::party::party(&call.rights), kind)
}

fn count_in(counts: &mut Additions, today: u64, party: Party, kind: &str) -> Result<(), Problem> {
    if party == Party::Operators {
        return Ok(());
    }
    counts.retain(|(day, _, _), _| *day == today);
    let count = counts.entry((today, party, kind.to_owned())).or_default();
    *count += 1;
    if *count > ADDITIONS_A_DAY_MAX {
        return Err(Problem::refused(format!(
            "a project can add {ADDITIONS_A_DAY_MAX} {kind} a day; try again tomorrow"
        )));
    }
    Ok(())
}

/// Applies [`check_deleted`] to a new value of a secret or config, which always adds rows.
pub async fn check_new_value(context: &Context, call: &Call, kind: FileKind, name: &str) -> Result<(), Problem> {
    let table = match kind {
        FileKind::Secret => Table::SECRET,
        FileKind::Config => Table::CONFIG,
    };
    check_deleted(&context.mesh, &call.rights, table, name).await
}

/// Fails unless a member may store `bytes` of new values in the project that owns `name`.
pub async fn check_value_bytes(
    context: &Context,
    call: &Call,
    kind: FileKind,
    name: &str,
    bytes: usize,
) -> Result<(), Problem> {
    let Some(project) = charged(&call.rights, name).filter(|_| bytes > 0) else { return Ok(()) };
    let stored = context.secrets().stored_bytes(kind, project).await?;
    within(project, &format!("bytes of {kind}s with their earlier versions"), stored + bytes, VERSIONS_BYTES_MAX)
}

/// Fails unless a member may add `count` secrets or configs to the project that owns `name`.
pub async fn check_new_files(
    context: &Context,
    call: &Call,
    kind: FileKind,
    name: &str,
    count: usize,
) -> Result<(), Problem> {
    let Some(project) = charged(&call.rights, name) else { return Ok(()) };
    check_new_value(context, call, kind, name).await?;
    let records = context.secrets().list(kind).await?;
    let own = records.iter().filter(|record| owns(project, &record.name)).count();
    within(project, &format!("{kind}s"), own + count, FILES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::locks::{Behavior, Content, SessionConfig, SessionId, Verb};

    #[test]
    fn a_project_holds_only_its_part_of_the_locks_and_sessions() {
        use ::locks::{Behavior, Claim, LockKind, LockName, SessionConfig, SessionId};
        let commands = |project: &str, number: usize| {
            let id = SessionId((number as u128).to_be_bytes());
            let name = format!("{project}/{number}");
            let ttl = std::time::Duration::from_secs(10);
            let config = SessionConfig {
                name: name.clone(),
                node: "n1".to_owned(),
                behavior: Behavior::Release,
                ttl: None,
                ttl_text: String::new(),
                lock_delay: ttl,
                node_checks: Vec::new(),
                service_checks: Vec::new(),
            };
            let claim = Claim { id, node: "n1".to_owned(), holder: "ben".to_owned(), ttl };
            let name = LockName { kind: LockKind::Command, name };
            [Command::CreateSession { id, config }, Command::Acquire { name, claim }]
        };
        let mut state = State::default();
        for command in (0..MAX_SESSIONS / PARTS).flat_map(|number| commands("aa", number)) {
            check_command(&state, "aa", &command).unwrap();
            let _ = state.apply(state.index() + 1, command);
        }
        let fit = |project: &str| {
            commands(project, MAX_SESSIONS).map(|command| check_command(&state, project, &command).is_ok())
        };
        assert_eq!(["aa", "a"].map(fit), [[false; 2], [true; 2]]);
    }

    #[test]
    fn a_project_fills_only_its_part_and_all_leave_the_reserve() {
        let mut state = State::default();
        let mut put = |project: &str, number: usize| {
            let verb = Verb::Set(Content { value: vec![0; 500 << 10], flags: 0 });
            let command = Command::Key(KeyOperation { key: format!("{project}/{number}"), verb });
            let fits = check_command(&state, project, &command).is_ok();
            if fits {
                let _ = state.apply(state.index() + 1, command);
            }
            fits
        };
        let stored = ["aa", "a", "b", "c", "d", "e", "f", "g"].map(|name| (0..20).filter(|at| put(name, *at)).count());
        assert_eq!(stored, [16, 16, 16, 16, 16, 16, 16, 2]);
        assert!(put("a", 0), "a full project can replace a value");
    }

    #[test]
    fn deleted_keys_count_during_their_lock_delay() {
        let id = SessionId([1; 16]);
        let config = SessionConfig {
            name: "a".to_owned(),
            node: "n1".to_owned(),
            behavior: Behavior::Delete,
            ttl: None,
            ttl_text: String::new(),
            lock_delay: ::locks::limits::MAX_LOCK_DELAY,
            node_checks: Vec::new(),
            service_checks: Vec::new(),
        };
        let lock = |key: String| Command::Key(KeyOperation { key, verb: Verb::Lock(Content::default(), id) });
        let mut commands = vec![Command::CreateSession { id, config }];
        commands.extend((0..MAX_KEYS / PARTS).map(|number| lock(format!("a/{number}"))));
        commands.push(Command::DestroySession(id));
        let mut state = State::default();
        for (index, command) in (2..).zip(commands) {
            let _ = state.apply(index, command);
        }
        let fits = ["a", "b"].map(|project| check_command(&state, project, &lock(format!("{project}/new"))).is_ok());
        assert_eq!((state.key_count(), fits), (0, [false, true]));
    }

    #[test]
    fn a_daily_limit_binds_one_party_and_kind_until_the_next_day() {
        let mut counts = Additions::new();
        let mut add =
            |day: u64, party: &str, kind: &'static str| count_in(&mut counts, day, Party::named(party), kind).is_ok();
        assert!((0..ADDITIONS_A_DAY_MAX).all(|_| add(1, "project:a", "tokens") && add(1, "operators", "tokens")));
        assert!(!add(1, "project:a", "tokens"));
        assert!(add(1, "project:a", "members") && add(1, "project:b", "tokens") && add(1, "operators", "tokens"));
        assert!(add(2, "project:a", "tokens"));
    }
}
