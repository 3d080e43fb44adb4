//! Executes the commands sent by `Mesh` handles. Work that waits for a peer runs in its own task.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serve::limiter::Party;
use tokio::sync::oneshot;

use super::{Task, calls};
use crate::admission::{Revocation, Token, TokenRow, token_key};
use crate::id::NodeId;
use crate::membership::{Liveness, Role};
use crate::mesh::{Actor, Conflict, Error, Resolve, Serve, Status, StoreFault, TokenOptions, Written};
use crate::table::schema::Rule;
use crate::table::{Body, Key, Row, Table, codec};

/// A request from a `Mesh` handle to the mesh task.
pub(crate) enum Command {
    Run(Box<dyn FnOnce(&mut Task) + Send>),
    Leave(Actor, Reply<()>),
    Stop(oneshot::Sender<()>),
}

/// The channel for the result of a request.
pub(crate) type Reply<T> = oneshot::Sender<Result<T, Error>>;

/// Returns the id of the project that owns a row, for the audit entry of a write.
pub(crate) type ProjectOf = Box<dyn Fn(&Key, Option<&Body>) -> Option<String> + Send + Sync>;

fn refused(key: &Key, reason: impl std::fmt::Display) -> Error {
    // Avoid repeating the key if the reason already starts with it.
    let key = key.to_string();
    let reason = reason.to_string();
    let reason = reason.strip_prefix(&format!("write {key}: ")).unwrap_or(&reason).to_owned();
    Error::Refused { key, reason }
}

impl Task {
    /// Returns the remote IP address of each connected member, taken from its newest direct
    /// connection.
    pub(super) fn remotes(&self) -> BTreeMap<NodeId, IpAddr> {
        let newest = |ends: &BTreeMap<_, Option<IpAddr>>| ends.values().rev().find_map(|end| *end);
        let linked = self.connections.iter().filter(|(node, _)| self.node.is_linked(**node));
        linked.filter_map(|(node, ends)| Some((*node, newest(ends)?))).collect()
    }

    pub(crate) fn write(&mut self, key: &Key, body: Option<Body>) -> Result<(Row, u64), Error> {
        self.write_dated(key, body, self.clock.now().unix_ms)
    }

    /// Writes a table row with the timestamp `unix_ms` instead of the current time. The timestamp
    /// is used to pick the winner among concurrent writes.
    pub(super) fn write_dated(&mut self, key: &Key, body: Option<Body>, unix_ms: u64) -> Result<(Row, u64), Error> {
        self.writable(key)?;
        self.node.put_dated(self.clock.now(), unix_ms, key.clone(), body).map_err(|refusal| refused(key, refusal))
    }

    /// Checks that a caller may write `key`. Fails if this node has been expelled from the mesh, if
    /// no disk can store the row, or if the table is reserved for the mesh's internal use.
    fn writable(&self, key: &Key) -> Result<(), Error> {
        if let Some(why) = &self.expelled {
            return Err(refused(key, why));
        }
        let has_peer = || self.node.linked().any(|peer| self.node.role(peer).is_trusted());
        // The node's own rows describe facts, so they change even if nobody can store them.
        // So do alerts and their messages, or nobody would hear of this disk.
        if let Some(StoreFault::Failed(cause)) = &self.storage.fault
            && !key.table.is_owned()
            && !key.table.has(Rule::NeedsNoDisk)
            && !has_peer()
        {
            return Err(Error::Disk { step: "store", path: key.to_string(), reason: cause.clone() });
        }
        if key.table.has(Rule::Internal) {
            return Err(refused(key, "only the mesh itself writes this table"));
        }
        Ok(())
    }

    pub(super) fn put(&mut self, key: Key, body: Option<Body>, actor: Option<&Actor>, answer: Reply<Written>) {
        self.put_dated(key, body, actor, None, answer);
    }

    pub(super) fn put_dated(
        &mut self,
        key: Key,
        body: Option<Body>,
        actor: Option<&Actor>,
        date_ms: Option<u64>,
        answer: Reply<Written>,
    ) {
        let verb = if body.is_some() { "put" } else { "delete" };
        let project = actor.and_then(|_| (self.project_of)(&key, body.as_ref()));
        // The date of a deletion also decides how long its tombstone is kept.
        let written = match date_ms.filter(|_| body.is_some()) {
            Some(date_ms) => self.write_dated(&key, body, date_ms),
            None => self.write(&key, body),
        };
        if self.written(written, answer)
            && let Some(actor) = actor
        {
            self.audit_for(actor, &format!("{verb} {key}"), project.as_slice());
        }
    }

    pub(super) fn settle(&mut self, key: &Key, body: Body, lost: Option<&str>, answer: Reply<Written>) {
        let written = self.writable(key).and_then(|()| {
            let settled = self.node.settle_conflict(self.clock.now(), key.clone(), body, lost);
            settled.map_err(|refusal| refused(key, refusal))
        });
        self.written(written, answer);
    }

    /// Sends the result of a write to `answer`. The reply to an accepted write is deferred
    /// until it is durable. Returns `false` if the write was rejected.
    pub(super) fn written(&mut self, written: Result<(Row, u64), Error>, answer: Reply<Written>) -> bool {
        match written {
            Ok((row, write)) => drop(self.writes.insert(write, (row, answer))),
            Err(error) => {
                drop(answer.send(Err(error)));
                return false;
            }
        }
        true
    }

    pub(crate) fn audit(&mut self, actor: &Actor, what: &str) {
        self.audit_for(actor, what, &[]);
    }

    pub(super) fn audit_for(&mut self, actor: &Actor, what: &str, projects: &[String]) {
        // The table is bounded, so only a collector of this log can keep every entry.
        tracing::info!(who = actor.who.as_str(), from = actor.from.as_str(), what, "audit");
        let now = self.clock.now();
        self.node.audit_for(now, &actor.who, &actor.from, what, projects);
    }

    /// Returns a member's libp2p peer id, and starts dialling the member if it is not connected.
    fn reach(&mut self, node: NodeId, callee: Role) -> Result<libp2p::PeerId, String> {
        if node == self.node.id() {
            return Err("that is this node itself".into());
        }
        let Some(peer) = self.peer_id(node) else { return Err("no such member".into()) };
        if self.node.replica().is_evicted(node) {
            return Err("it was evicted or has left".into());
        }
        // Refuse a known worker without dialling it. `check_callee` covers every other node.
        if self.node.is_worker(node) {
            calls::check_role(Role::Worker, callee)?;
        }
        if !self.node.is_linked(node) {
            let addresses = self.node.facts(node).map(|facts| facts.addresses.clone()).unwrap_or_default();
            self.dial(node, &addresses);
        }
        Ok(peer)
    }

    pub(super) fn call(
        &mut self,
        party: Party,
        peer: NodeId,
        callee: Role,
        protocol: String,
        bytes: Vec<u8>,
        mut answer: Reply<Vec<u8>>,
    ) {
        let failed = move |protocol: &str, reason: String| Error::Call { peer, protocol: protocol.to_owned(), reason };
        match self.reach(peer, callee) {
            Err(reason) => drop(answer.send(Err(failed(&protocol, reason)))),
            Ok(id) => {
                let control = self.control.clone();
                let admitted = self.admitted.clone();
                tokio::spawn(async move {
                    let work = async {
                        calls::check_callee(&admitted, peer, callee).await.map_err(calls::Failure::Link)?;
                        calls::call(control, id, &protocol, &party, bytes).await
                    };
                    // Cancel the call if the caller gives up, so that it is not delivered late.
                    let result = tokio::select! {
                        result = work => result,
                        () = answer.closed() => return,
                    };
                    let _ = answer.send(result.map_err(|failure| match failure {
                        calls::Failure::Refused(reason) => Error::Declined { peer, protocol, reason },
                        calls::Failure::Never(reason) | calls::Failure::Link(reason) => failed(&protocol, reason),
                    }));
                });
            }
        }
    }

    pub(super) fn open(
        &mut self,
        peer: NodeId,
        callee: Role,
        protocol: String,
        waits: bool,
        answer: Reply<libp2p::Stream>,
    ) {
        let failed = move |protocol: &str, reason: String| Error::Call { peer, protocol: protocol.to_owned(), reason };
        match self.reach(peer, callee) {
            Err(reason) => drop(answer.send(Err(failed(&protocol, reason)))),
            Ok(id) => {
                let control = self.control.clone();
                let admitted = self.admitted.clone();
                tokio::spawn(async move {
                    let result = match calls::check_callee(&admitted, peer, callee).await {
                        Ok(()) => calls::open(control, id, &protocol, waits).await,
                        Err(reason) => Err(reason),
                    };
                    let _ = answer.send(result.map_err(|reason| failed(&protocol, reason)));
                });
            }
        }
    }

    pub(super) fn serve(&mut self, protocol: String, serve: Serve, least: Role) -> Result<(), Error> {
        let inbound = &self.swarm.behaviour().inbound;
        calls::serve(inbound, &protocol, serve, least, self.admitted.clone(), &mut self.acceptors).map_err(Error::Start)
    }

    pub(super) fn token_create(&mut self, options: &TokenOptions, actor: &Actor) -> Result<String, Error> {
        let failed = |reason: String| Error::Token { reason };
        let own = self.node.role(self.node.id());
        if own < Role::Member || options.role > own {
            return Err(failed(format!("this node is a {own:?} and may not admit a {:?}", options.role)));
        }
        let root_hash = hex::decode(&self.cluster.root_hash).ok().and_then(|bytes| bytes.try_into().ok());
        let root_hash: [u8; 32] = root_hash.ok_or_else(|| failed("cluster.json holds no root hash".into()))?;
        let now = self.clock.now();
        let secret: [u8; 16] = rand::random();
        let expires_ms = options.ttl_ms.map_or(0, |ttl| now.unix_ms.saturating_add(ttl));
        // The token lists this node's addresses and those of other members, so that a new node can
        // still join while this node is down.
        let mut addresses =
            super::address::advertised(&self.advertise, &self.listening, &super::address::Bridges::here());
        addresses.truncate(4);
        let admits = |member: &crate::membership::Member| {
            !member.is_self && member.liveness == Liveness::Alive && member.role >= options.role.max(Role::Member)
        };
        for member in self.node.members().into_iter().filter(admits) {
            addresses.extend(member.addresses.into_iter().take(1));
        }
        addresses.truncate(crate::admission::TOKEN_ADDRESSES_MAX);
        let token = Token {
            root_hash,
            id: rand::random(),
            secret,
            expires_ms,
            uses: options.uses.unwrap_or(0),
            role: options.role,
            addresses,
        };
        let row = TokenRow {
            role: options.role,
            expires_ms,
            uses: token.uses,
            used: 0,
            revoked: false,
            issuer: self.node.id(),
            key: hex::encode(token_key(&secret).public().to_bytes()),
            other: serde_json::Map::new(),
        };
        let body = Body::json(&row).map_err(|error| failed(error.to_string()))?;
        self.write(&Self::token_key(token.id), Some(body))?;
        self.audit(actor, &format!("token create {:016x}", token.id));
        Ok(token.to_text())
    }

    pub(super) fn token_revoke(&mut self, id: &str, actor: &Actor) -> Result<(), Error> {
        let key = Key::global(Table::TOKEN, id);
        let unknown = || Error::Token { reason: format!("no token {id}; see `shoal mesh token ls`") };
        let row = self.node.get(&key).ok_or_else(unknown)?;
        // Parse as generic JSON, so that tokens written by newer versions can be revoked too.
        let mut token: serde_json::Map<String, serde_json::Value> = row.body.parse().map_err(|_| unknown())?;
        let number = u64::from_str_radix(id, 16).map_err(|_| unknown())?;
        let _ = token.insert("revoked".to_owned(), true.into());
        let body = Body::json(&token).map_err(|error| Error::Token { reason: error.to_string() })?;
        self.write(&Self::revoked_key(number), Some(body.clone()))?;
        self.write(&key, Some(body))?;
        self.audit(actor, &format!("token revoke {id}"));
        Ok(())
    }

    /// Evicts a member. Set `is_away` if the only reason is a long downtime. The eviction is then
    /// recorded like a voluntary departure, so the join tokens that the member created stay valid.
    pub(crate) fn evict(&mut self, node: NodeId, is_away: bool, actor: &Actor) -> Result<(), Error> {
        let failed = |reason: &str| Error::Node { node: node.to_string(), reason: reason.to_owned() };
        if node == self.node.id() {
            return Err(failed("a node cannot evict itself; use `shoal mesh leave`"));
        }
        if self.node.role(self.node.id()) < Role::Member {
            return Err(failed(&format!("this node is a {}; ask a member", self.node.role(self.node.id()))));
        }
        if self.node.public_key(node).is_none() {
            return Err(failed("no such member"));
        }
        let now = self.clock.now();
        let revocation = Revocation::issue(self.cluster.cluster, node, is_away, now.unix_ms, &self.keypair);
        let key = Key::global(Table::REVOKED, node.to_string());
        self.node.put(now, key.clone(), Some(Body(revocation.to_bytes()))).map_err(|refusal| refused(&key, refusal))?;
        self.audit(actor, &format!("evict {node}"));
        Ok(())
    }

    pub(super) fn status(&self) -> Status {
        let count = |liveness| self.node.count_members(liveness);
        let rows = self.node.replica().rows();
        let (global, site) = rows.root();
        let mut counters: std::collections::BTreeMap<String, u64> =
            self.node.counters().iter().map(|(name, value)| ((*name).to_owned(), *value)).collect();
        counters.extend(self.lanes.bytes.iter().map(|(protocol, bytes)| (format!("bytes_sent{protocol}"), *bytes)));
        counters.insert("frames_sent".into(), self.lanes.frames);
        counters.insert("holes_punched".into(), self.holes[0]);
        counters.insert("holes_not_punched".into(), self.holes[1]);
        counters.insert("messages_dropped".into(), self.lanes.dropped);
        let mut alarms: Vec<_> = self.node.alarms().cloned().chain(self.watchers.alarms.iter().cloned()).collect();
        alarms.sort_by_key(|alarm| alarm.at_ms);
        let facts = &self.node.setup().facts;
        Status {
            id: self.node.id(),
            peer: self.swarm.local_peer_id().to_string(),
            name: facts.name.clone(),
            site: facts.site.clone(),
            cluster: self.cluster.cluster,
            epoch: self.node.replica().epoch(),
            listening: self.listening.iter().map(ToString::to_string).collect(),
            addresses: facts.addresses.clone(),
            alive: count(Liveness::Alive),
            suspect: count(Liveness::Suspect),
            down: count(Liveness::Down),
            connections: self.node.linked().count(),
            rows: rows.len(),
            tombstones: rows.tombstones(),
            root: format!("{:016x}{:016x}", global.print, site.print),
            level: self.node.view().level(),
            // The rows of an evicted node vanish without a write that would end their quarantine.
            quarantined: self
                .node
                .replica()
                .quarantined()
                .filter(|(key, _)| self.node.get(key).is_some())
                .map(|(key, why)| (key.to_string(), why.clone()))
                .collect(),
            alarms,
            expelled: self.expelled.clone(),
            counters,
        }
    }

    pub(super) fn conflicts(&self) -> Vec<Conflict> {
        self.node
            .rows(Table::CONFLICT, "", true)
            .into_iter()
            .filter_map(|row| {
                let lost = codec::decode(&row.body.0).ok()?;
                let stands = self.node.get(&lost.key);
                Some(Conflict { id: row.key.id, key: lost.key.clone(), lost, stands })
            })
            .collect()
    }

    pub(super) fn resolve_conflict(&mut self, id: &str, how: Resolve, actor: &Actor) -> Result<(), Error> {
        // Let the user abbreviate the conflict id: accept a prefix if it matches exactly one
        // conflict.
        let mut fits: Vec<Conflict> = self.conflicts();
        fits.retain(|conflict| conflict.id.starts_with(id));
        if let Some(exact) = fits.iter().position(|conflict| conflict.id == id) {
            fits = vec![fits.swap_remove(exact)];
        }
        let conflict = match (fits.pop(), fits.is_empty()) {
            (Some(conflict), true) => conflict,
            (None, _) => return Err(Error::NoConflict(id.to_owned())),
            (Some(_), false) => {
                let reason = format!("{} conflicts match this prefix; give more of the id", fits.len() + 1);
                return Err(Error::Refused { key: format!("conflict {id}"), reason });
            }
        };
        let id = conflict.id.as_str();
        if how == Resolve::TakeLost {
            let body = (!conflict.lost.deleted).then(|| conflict.lost.body.clone());
            if body.is_some() || conflict.stands.is_some() {
                self.write(&conflict.key, body)?;
            }
        }
        let key = Key { scope: conflict.key.scope.clone(), table: Table::CONFLICT, id: id.to_owned() };
        self.node.put(self.clock.now(), key.clone(), None).map_err(|refusal| refused(&key, refusal))?;
        self.audit(actor, &format!("resolve conflict {id}: {how:?}"));
        Ok(())
    }

    /// Announces that this node is leaving, then deletes its cluster state.
    pub(crate) async fn leave(&mut self, actor: &Actor, inbox: &mut super::Inbox) -> Result<(), Error> {
        self.audit(actor, "leave");
        let now = self.clock.now();
        let revocation = Revocation::issue(self.cluster.cluster, self.node.id(), true, now.unix_ms, &self.keypair);
        self.node.announce_leave(now, Body(revocation.to_bytes()));
        let until = tokio::time::Instant::now() + std::time::Duration::from_millis(500);
        loop {
            self.act();
            tokio::select! {
                event = futures::StreamExt::select_next_some(&mut self.swarm) => self.swarm_event(event),
                Some(event) = inbox.events.recv() => self.event(event),
                Some((peer, message)) = inbox.beats.recv() => self.message(peer, message),
                Some((peer, message)) = inbox.messages.recv() => self.message(peer, message),
                () = tokio::time::sleep_until(until) => break,
            }
        }
        self.close_store().await;
        self.folder.forget()
    }
}
