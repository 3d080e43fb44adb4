//! Simulated nodes, and the network between them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::future::BoxFuture;
use kernel::sync::locked;
use locks::{GroupStatus, VoterRole};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::disk::MemoryDisk;
use super::{eventually, seconds};
use crate::{Group, Host, Lane, Member, NodeId, Record};

/// The mesh's limit for a call.
const CALL_MAX: usize = 4 << 20;

#[derive(Debug, Clone)]
pub(super) struct World(Arc<Mutex<Inner>>);

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) random: StdRng,
    pub(super) nodes: Vec<Machine>,
    /// The share of messages that is lost. As many calls are delivered twice.
    pub(super) loss: f64,
    /// Pairs of nodes whose messages are all lost, although they see each other as alive.
    pub(super) broken_links: BTreeSet<(usize, usize)>,
    pub(super) calls: usize,
    /// The keys of all records that were ever published.
    pub(super) groups: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Machine {
    pub(super) disk: MemoryDisk,
    /// Nodes reach each other if they are on one side.
    pub(super) side: u8,
    pub(super) site: &'static str,
    /// The node neither sends nor receives until then. Its messages arrive late.
    pub(super) paused_until: Instant,
    /// The nodes that this one knows to be admitted, and to be removed.
    admitted: BTreeSet<usize>,
    removed: BTreeSet<usize>,
    pub(super) rows: BTreeMap<String, Record>,
    running: Option<(Group, AbortHandle)>,
    boots: u32,
}

impl Inner {
    fn reaches(&self, from: usize, to: usize) -> bool {
        let is_up = |node: usize| self.nodes[node].running.is_some();
        let accepts = |node: usize, other| !self.nodes[node].removed.contains(&other);
        is_up(from)
            && is_up(to)
            && self.nodes[from].side == self.nodes[to].side
            && accepts(from, to)
            && accepts(to, from)
    }

    fn gossip(&mut self, from: usize, to: usize) {
        let Machine { admitted, removed, rows, .. } = &self.nodes[from];
        let news = (admitted.clone(), removed.clone(), rows.clone());
        let node = &mut self.nodes[to];
        node.admitted.extend(news.0);
        node.removed.extend(news.1);
        news.2.into_values().for_each(|record| node.store(record));
    }
}

impl Machine {
    fn store(&mut self, record: Record) {
        if self.rows.get(&record.key()).is_none_or(|stored| !stored.covers(&record)) {
            self.running.iter().for_each(|(group, _)| group.learn(record.clone()));
            self.rows.insert(record.key(), record);
        }
    }
}

impl World {
    pub(super) async fn new(seed: u64, size: usize) -> Self {
        let inner = Inner {
            random: StdRng::seed_from_u64(seed),
            nodes: Vec::new(),
            loss: 0.0,
            broken_links: [].into(),
            calls: 0,
            groups: [].into(),
        };
        let world = Self(Arc::new(Mutex::new(inner)));
        for _ in 0..size {
            world.add(0).await;
        }
        world.lock().nodes.iter_mut().for_each(|node| node.admitted.extend(0..size));
        let gossiping = world.clone();
        tokio::spawn(async move {
            loop {
                sleep(Duration::from_millis(500)).await;
                let mut inner = gossiping.lock();
                let count = inner.nodes.len();
                for (from, to) in (0..count).flat_map(|from| (0..count).map(move |to| (from, to))) {
                    if inner.reaches(from, to) {
                        inner.gossip(from, to);
                    }
                }
            }
        });
        world
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        locked(&self.0)
    }

    /// Admits a node through `sponsor`, on its side.
    pub(super) async fn add(&self, sponsor: usize) -> usize {
        let node = {
            let mut inner = self.lock();
            let node = inner.nodes.len();
            let side = inner.nodes.get(sponsor).map_or(0, |sponsor| sponsor.side);
            inner.nodes.push(Machine {
                disk: MemoryDisk::default(),
                side,
                site: "a",
                paused_until: Instant::now(),
                admitted: BTreeSet::new(),
                removed: BTreeSet::new(),
                rows: BTreeMap::new(),
                running: None,
                boots: 0,
            });
            inner.nodes[sponsor].admitted.insert(node);
            inner.gossip(sponsor, node);
            node
        };
        self.start(node).await;
        node
    }

    pub(super) async fn start(&self, node: usize) {
        let group = {
            let inner = self.lock();
            let machine = &inner.nodes[node];
            if machine.running.is_some() {
                return;
            }
            let host = SimulatedHost { world: self.clone(), node, boots: machine.boots };
            let group = Group::new(NodeId(node as u64), Arc::new(host), Arc::new(machine.disk.clone()));
            machine.rows.values().for_each(|record| group.learn(record.clone()));
            group
        };
        group.load().await;
        let task = tokio::spawn(group.clone().run()).abort_handle();
        let machine = &mut self.lock().nodes[node];
        machine.rows.values().for_each(|record| group.learn(record.clone()));
        machine.running = Some((group, task));
    }

    /// Cuts the power.
    pub(super) fn crash(&self, node: usize) {
        let mut inner = self.lock();
        let kept = inner.random.random_range(0..=100);
        let machine = &mut inner.nodes[node];
        machine.disk = machine.disk.crash(kept);
        machine.boots += 1;
        if let Some((group, task)) = machine.running.take() {
            task.abort();
            tokio::spawn(async move { group.stop().await });
        }
    }

    /// Removes `node` from the mesh, by a command on `by`.
    pub(super) fn remove(&self, node: usize, by: usize) {
        self.lock().nodes[by].removed.insert(node);
    }

    /// Cuts `nodes` off from the others. An empty list heals the network.
    pub(super) fn isolate(&self, nodes: &[usize]) {
        for (node, machine) in self.lock().nodes.iter_mut().enumerate() {
            machine.side = u8::from(nodes.contains(&node));
        }
    }

    pub(super) fn try_group(&self, node: usize) -> Option<Group> {
        self.lock().nodes[node].running.as_ref().map(|(group, _)| group.clone())
    }

    pub(super) fn group(&self, node: usize) -> Group {
        self.try_group(node).unwrap()
    }

    /// Waits until `node` sees a leader and `count` voters that all answer. Returns them, with the
    /// leader first.
    pub(super) async fn voters(&self, node: usize, count: usize) -> Vec<usize> {
        let settled = async || {
            let GroupStatus { leader, mut voters, .. } = self.group(node).status().await.unwrap();
            voters.retain(|voter| voter.role != VoterRole::Learner);
            voters.sort_by_key(|voter| voter.role != VoterRole::Leader);
            let is_whole = voters.len() == count && voters.iter().all(|voter| voter.lag == Some(0));
            leader.filter(|_| is_whole).map(|_| voters.iter().map(|voter| voter.id.parse().unwrap()).collect())
        };
        eventually(&format!("the group has {count} voters"), seconds(30), settled).await
    }

    /// Delays a message, and returns `None` if it is lost.
    async fn carry(&self, from: usize, to: usize) -> Option<()> {
        let arrival = {
            let mut inner = self.lock();
            let loss = inner.loss;
            let slowest = if inner.random.random_bool(loss) { 2_000 } else { 20 };
            let delay = Duration::from_millis(inner.random.random_range(1..slowest));
            let is_broken = inner.broken_links.contains(&(from, to)) || inner.broken_links.contains(&(to, from));
            (inner.reaches(from, to) && !is_broken && !inner.random.random_bool(loss)).then_some(())?;
            Instant::now().max(inner.nodes[from].paused_until).max(inner.nodes[to].paused_until) + delay
        };
        sleep_until(arrival).await;
        Some(())
    }

    async fn deliver(self, from: usize, to: usize, request: Vec<u8>) -> Option<Vec<u8>> {
        self.carry(from, to).await?;
        let boots = self.lock().nodes[to].boots;
        let reply = self.try_group(to)?.answer(NodeId(from as u64), &request).await;
        assert!(request.len() <= CALL_MAX && reply.len() <= CALL_MAX);
        (self.lock().nodes[to].boots == boots).then_some(())?;
        self.carry(to, from).await.map(|()| reply)
    }
}

#[derive(Debug)]
struct SimulatedHost {
    world: World,
    node: usize,
    boots: u32,
}

impl SimulatedHost {
    /// Returns `None` after a crash, which some tasks outlive.
    fn lock(&self) -> Option<MutexGuard<'_, Inner>> {
        Some(self.world.lock()).filter(|inner| inner.nodes[self.node].boots == self.boots)
    }
}

impl Host for SimulatedHost {
    fn call(&self, to: NodeId, _: Lane, request: Vec<u8>) -> BoxFuture<'_, Option<Vec<u8>>> {
        let deliver =
            move || tokio::spawn(self.world.clone().deliver(self.node, to.0.try_into().unwrap(), request.clone()));
        Box::pin(async move {
            let is_repeated = self.lock().map(|mut inner| {
                inner.calls += 1;
                let loss = inner.loss;
                inner.random.random_bool(loss)
            });
            if is_repeated? {
                deliver();
            }
            let reply = deliver().await.unwrap().filter(|_| self.lock().is_some());
            if reply.is_none() {
                sleep(seconds(10)).await;
            }
            reply
        })
    }

    fn members(&self) -> BoxFuture<'_, Option<Vec<Member>>> {
        let members = self.lock().map(|inner| {
            let me = &inner.nodes[self.node];
            let member = |node: &usize| Member {
                id: NodeId(*node as u64),
                name: format!("n{node}"),
                site: inner.nodes[*node].site.to_owned(),
                is_alive: inner.reaches(self.node, *node),
                epoch: inner.nodes[*node].boots.into(),
            };
            me.admitted.difference(&me.removed).map(member).collect()
        });
        Box::pin(std::future::ready(members))
    }

    fn is_worker(&self) -> bool {
        false
    }

    fn publish(&self, record: Record) -> BoxFuture<'_, ()> {
        if let Some(mut inner) = self.lock() {
            inner.groups.insert(record.key());
            inner.nodes[self.node].store(record);
        }
        Box::pin(std::future::ready(()))
    }
}
