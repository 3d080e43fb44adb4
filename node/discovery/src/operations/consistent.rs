//! Operations for consistent keys and Consul's sessions.

mod checks;

pub(super) use checks::check_sessions;

use crate::Context;
use access::ProjectRole;
use client::view::{ConsistentKeyView, Done};
use client::{Binary, Problem, Request as _, request};
use cluster::locks::{Consistency, problem};
use locks::{Command, Content, KeyOperation, Lease, NODE_KEYS, Outcome, Refusal, Session, SessionId, State, Verb};
use operation::{Call, Operation, Principal};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::watch;

pub(super) fn consistency(stale: bool) -> Consistency {
    if stale { Consistency::Stale } else { Consistency::Linearizable }
}

/// Fails for a key of the nodes. Changing one could repeat a job's run, or lose a promotion.
fn check_writable(key: &str) -> Result<(), Problem> {
    if key.starts_with(NODE_KEYS) {
        return Err(Problem::forbidden(format!("only nodes change the keys below {NODE_KEYS}; use another prefix")));
    }
    Ok(())
}

/// Fails unless the caller may do `operations` with every key that they can affect.
pub fn check_keys(principal: &Principal, operations: &[KeyOperation]) -> Result<(), Problem> {
    operations.iter().try_for_each(|KeyOperation { key, verb }| {
        let role = if verb.writes() { ProjectRole::Developer } else { ProjectRole::Viewer };
        client::permission::require(&principal.rights, role, key)?;
        if verb.writes() {
            check_writable(key)?;
        }
        let is_own = |project: &str| confinement::resolve(project, confinement::Reference::KeyPrefix, key).is_ok();
        // No project owns the empty name.
        let is_too_short = matches!(verb, Verb::DeleteTree | Verb::GetTree)
            && !principal.rights.allows(role, "")
            && !principal.rights.project_of(key).is_some_and(is_own);
        if is_too_short {
            return Err(Problem::forbidden(format!("{key:?} also begins the keys of other projects; use {key}/")));
        }
        Ok(())
    })
}

impl Context {
    /// Runs `read` on the keys and sessions. It delays writes, so it must be quick. It gets those
    /// of all projects, and must return only the ones that `principal` sees.
    pub async fn read_store<T>(
        &self,
        principal: &Principal,
        consistency: Consistency,
        read: impl FnOnce(&State) -> T,
    ) -> Result<T, Problem> {
        principal.check(request::ConsistentList::ENDPOINT)?;
        self.locks.read(consistency, read).await.map_err(problem)
    }

    /// Returns a receiver that wakes when this node's copy of the store has changed.
    pub fn store_changes(&self) -> watch::Receiver<u64> {
        self.locks.watch()
    }

    /// Commits a command on keys or sessions for a client of Consul's API.
    pub async fn change_store(&self, principal: &Principal, command: Command) -> Result<Outcome, Problem> {
        let call = principal.admit(request::ConsistentDelete::ENDPOINT)?;
        if let Err(refusal) = command.validate() {
            return Ok(Outcome::Refused(refusal));
        }
        let operations = match &command {
            Command::Key(operation) => std::slice::from_ref(operation),
            Command::Transaction(operations) => operations,
            Command::CreateSession { id: _, config } => {
                call.require(ProjectRole::Developer, &config.name)?;
                &[]
            }
            Command::DestroySession(id) if !self.may_change_session(&call, *id).await? => {
                return Ok(Outcome::Done(true));
            }
            Command::DestroySession(id) => {
                self.audit_routine(&call, "destroy the session", id);
                &[]
            }
            Command::Acquire { .. } | Command::Release { .. } | Command::Break { .. } | Command::Expire { .. } => {
                return Err(Problem::forbidden("locks are neither keys nor sessions"));
            }
        };
        check_keys(principal, operations)?;
        self.check_holders(&call, operations).await?;
        self.check_new_keys(&call, operations).await?;
        let _permit = operation::store_shares::admit(self, &call, &command).await?;
        for KeyOperation { key, verb } in operations.iter().filter(|operation| operation.verb.writes()) {
            let call = call.about([key]);
            match verb {
                Verb::DeleteTree if call.actor.who.starts_with(Principal::CONTAINER) => {
                    self.audit_routine(&call, "delete the consistent keys below", &key.escape_debug());
                }
                Verb::DeleteTree => self.audit(&call, &format!("delete the consistent keys below {key:?}")).await?,
                _ => self.audit_routine(&call, "change the consistent key", &key.escape_debug()),
            }
        }
        self.locks.apply(command).await.map_err(problem)
    }

    /// Fails if a member would lock a key with a session of another project. That project could
    /// keep the lock or delete the key, also after the member has lost its role for the key.
    async fn check_holders(&self, call: &Call, operations: &[KeyOperation]) -> Result<(), Problem> {
        if call.rights.is_operator() {
            return Ok(());
        }
        for KeyOperation { key, verb } in operations {
            let Verb::Lock(_, id) = verb else { continue };
            let project = call.rights.project_of(key).unwrap_or_default();
            let find = |state: &State| state.session(*id).map(|it| access::rights::owns(project, &it.config.name));
            let mut is_own = self.locks.read(Consistency::Stale, find).await.ok().flatten();
            if is_own.is_none() {
                // This node's copy may not have the session yet.
                is_own = self.locks.read(Consistency::Linearizable, find).await.map_err(problem)?;
            }
            // The store refuses the whole command for an unknown session.
            let Some(is_own) = is_own else { break };
            if !is_own {
                return Err(Problem::forbidden(format!(
                    "only a session of project {project} can lock {key:?}; create one with the name {project}-NAME"
                )));
            }
        }
        Ok(())
    }

    /// Fails if an operator's `operations` would give a new key to a project by accident.
    async fn check_new_keys(&self, call: &Call, operations: &[KeyOperation]) -> Result<(), Problem> {
        for KeyOperation { key, verb } in operations {
            let Err(refusal) = operation::confine::check_new_key(self, call, key) else { continue };
            let is_new = |state: &State| state.get(key).is_none();
            if verb.content().is_some() && self.locks.read(Consistency::Linearizable, is_new).await.map_err(problem)? {
                return Err(refusal);
            }
        }
        Ok(())
    }

    /// Gives a session its full time again. Returns `None` if it has ended.
    pub async fn renew_session(&self, principal: &Principal, id: SessionId) -> Result<Option<Session>, Problem> {
        let call = principal.admit(request::ConsistentDelete::ENDPOINT)?;
        let _turn = operation::store_shares::renewal_turn(&call).await;
        if !self.may_change_session(&call, id).await?
            || !self.locks.renew(&Lease::Session(id)).await.map_err(problem)?
        {
            return Ok(None);
        }
        let find = |state: &State| state.session(id).cloned();
        match self.locks.read(Consistency::Stale, find).await {
            Ok(Some(session)) => Ok(Some(session)),
            // This node's copy may not have the session yet.
            _ => self.locks.read(Consistency::Linearizable, find).await.map_err(problem),
        }
    }

    /// A session belongs to the project that owns its name.
    async fn may_change_session(&self, call: &Call, id: SessionId) -> Result<bool, Problem> {
        let is_own = |session: &Session| call.rights.allows(ProjectRole::Developer, &session.config.name);
        let find = |state: &State| state.session(id).is_some_and(is_own);
        // This node's copy may not have the session yet.
        Ok(call.rights.is_operator()
            || self.locks.read(Consistency::Stale, find).await.unwrap_or(false)
            || self.locks.read(Consistency::Linearizable, find).await.map_err(problem)?)
    }

    /// Records an action that programs repeat every few seconds, unless the caller has a recent
    /// entry for it. It does not wait for the disk, so that no lease depends on this node's disk.
    pub(super) fn audit_routine(&self, call: &Call, action: &'static str, subject: &dyn std::fmt::Display) {
        if !self.state.routine_audit.is_due(&call.actor.who, action, Instant::now()) {
            return;
        }
        let entry = format!("{action} {subject} (more of this kind are not recorded for an hour)");
        let fleet = self.fleet.clone();
        let actor = call.actor.clone();
        let objects = call.objects.clone();
        self.tasks().spawn("audit", async move {
            if let Err(error) = fleet.audit_about(&actor, entry, &objects).await {
                tracing::warn!("failed to write an audit entry: {error}");
            }
        });
    }

    /// Commits a command, and converts a refusal to an error.
    pub async fn commit(&self, command: Command) -> Result<Outcome, Problem> {
        match self.locks.apply(command).await.map_err(problem)? {
            Outcome::Refused(refusal) => Err(refused(refusal)),
            outcome => Ok(outcome),
        }
    }

    /// The audit entry comes first, because a write can succeed after its caller has gone.
    async fn change_key(&self, call: &Call, action: &str, key: String, verb: Verb) -> Result<Done, Problem> {
        let conflict = if matches!(verb, Verb::Cas(_, 0)) { "already exists" } else { "has another version" };
        let operation = KeyOperation { key: key.clone(), verb };
        self.check_new_keys(call, std::slice::from_ref(&operation)).await?;
        let command = Command::Key(operation);
        command.validate().map_err(refused)?;
        let _permit = operation::store_shares::admit(self, call, &command).await?;
        self.audit(call, &format!("{action} the consistent key {}", key.escape_debug())).await?;
        if self.commit(command).await? != Outcome::Done(true) {
            return Err(Problem::conflict(format!("key {key} {conflict}")));
        }
        Ok(Done { subject: key, durability: None, count: None })
    }
}

pub(super) fn refused(refusal: Refusal) -> Problem {
    Problem::refused(refusal)
}

fn no_key(key: &str) -> Problem {
    Problem::not_found(format!("there is no consistent key {key}"))
}

impl Operation<Context> for request::ConsistentList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<ConsistentKeyView>, Problem> {
        let prefix = self.prefix.unwrap_or_default();
        let list = |state: &State| {
            Vec::from_iter(state.list(&prefix).map(|(key, entry)| ConsistentKeyView {
                key: key.clone(),
                value: std::str::from_utf8(&entry.value).ok().map(str::to_owned),
                bytes: entry.value.len(),
                version: entry.modify_index,
                locked: entry.session.is_some(),
            }))
        };
        context.locks.read(consistency(self.stale), list).await.map_err(problem)
    }
}

impl Operation<Context> for request::ConsistentGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Binary, Problem> {
        let get = |state: &State| state.get(&self.key).map(|entry| Binary(entry.value.clone()));
        context.locks.read(consistency(self.stale), get).await.map_err(problem)?.ok_or_else(|| no_key(&self.key))
    }
}

impl Operation<Context> for request::ConsistentPut {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        check_writable(&self.key)?;
        let content = Content { value: self.body.0, flags: 0 };
        let verb = match self.over {
            Some(version) => Verb::Cas(content, version),
            None => Verb::Set(content),
        };
        context.change_key(call, "write", self.key, verb).await
    }
}

impl Operation<Context> for request::ConsistentDelete {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        check_writable(&self.key)?;
        let exists = |state: &State| state.get(&self.key).is_some();
        if !context.locks.read(Consistency::Linearizable, exists).await.map_err(problem)? {
            return Err(no_key(&self.key));
        }
        let Some(version) = self.over else { return context.change_key(call, "delete", self.key, Verb::Delete).await };
        // Consul's `delete-cas` succeeds on a missing key, so two callers could both win with it.
        let operations =
            [Verb::CheckIndex(version), Verb::Delete].map(|verb| KeyOperation { key: self.key.clone(), verb });
        context.audit(call, &format!("delete the consistent key {}", self.key.escape_debug())).await?;
        match context.commit(Command::Transaction(operations.into())).await? {
            Outcome::Transaction(Ok(_)) => Ok(Done { subject: self.key, durability: None, count: None }),
            Outcome::Forgotten => Err(Problem::failed("the result was lost in a change of leader; read the key again")),
            _ => Err(Problem::conflict(format!("key {} has another version", self.key))),
        }
    }
}
