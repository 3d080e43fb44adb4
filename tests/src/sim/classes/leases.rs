//! The consensus group, the holders of leases and the guards.
//!
//! The group is one [`State`] with a leader, which exists only on a side with a majority.

use super::{Defect, NODES, Sim, node_id};
use locks::{
    Claim, Command, Content, KeyOperation, Lease, LockKind, LockName, Outcome, SessionId, State, Timers, Verb,
};
use scheduler::core::Event;
use scheduler::lease::{Effect, Holder, Need, News, Reply, Request, Starts, guard_name, guard_of};
use scheduler::workload::Observed;
use service::{InstanceRow, Ms};
use std::time::Duration;

/// Longest time from a guard's signal to the end of the container.
const KILL_MS_MAX: Ms = 800;
const ELECTION_MS: Ms = 2_000;

#[derive(Default)]
pub(super) struct Group {
    state: State,
    timers: Timers,
    pub(super) leader: Option<usize>,
    /// The time at which the leader's term begins.
    elected_at: Ms,
    /// The requests on their way, each with its time of arrival.
    messages: Vec<(Ms, Message)>,
}

struct Message {
    from: usize,
    need: Need,
    /// The request with its number, or `None` for a release.
    request: Option<(u64, Request)>,
}

/// A holder in a node process.
pub(super) struct Held {
    need: Need,
    holder: Holder,
    /// The number of the open request, with the time and the content of its result.
    open: Option<(u64, Ms, Reply)>,
}

pub(super) fn fenced() -> Observed {
    Observed::Fenced { code: 137, message: "its lease has ended".to_owned() }
}

impl Group {
    fn apply(&mut self, command: Command, clock: Duration) -> Outcome {
        let outcome = self.state.apply(self.state.index() + 1, command);
        self.timers.sync(&self.state, clock);
        outcome
    }

    fn serve(&mut self, message: &Message, clock: Duration) -> Reply {
        let Message { from, need, request } = message;
        let name = LockName { kind: LockKind::Service, name: need.service.clone() };
        let id = SessionId(need.claim_id());
        let command = match request.map(|(_, request)| request) {
            None => Command::Release { name, id },
            Some(Request::Acquire) => {
                let ttl = Duration::from_millis(need.time_ms);
                let claim = Claim { id, node: node_id(*from).to_string(), holder: need.instance.clone(), ttl };
                Command::Acquire { name, claim }
            }
            Some(Request::Renew) if self.timers.renew(&self.state, &Lease::Lock { name, id }, clock) => {
                return Reply::Renewed;
            }
            Some(Request::Renew) => return Reply::Refused,
            Some(Request::Record) => {
                let key = Starts::key(&need.service);
                let stored = self.state.get(&key).map(|entry| entry.value.as_slice());
                let recorded = need.task.as_ref().and_then(|task| Starts::record(stored, &need.instance, task));
                let (value, earlier) = recorded.expect("only a task is recorded");
                self.apply(Command::Key(KeyOperation { key, verb: Verb::Set(Content { value, flags: 0 }) }), clock);
                return Reply::Recorded(earlier);
            }
        };
        match self.apply(command, clock) {
            Outcome::Acquired { token } => Reply::Acquired { token },
            Outcome::Held { holder, .. } => Reply::Held(holder),
            _ => Reply::Refused,
        }
    }
}

impl Sim {
    fn clock(&self, host: usize) -> Ms {
        (self.now - super::BEGIN) * self.hosts[host].rate / 100_000
    }

    pub(super) fn step_group(&mut self) {
        let may_lead = |host: &usize| {
            self.is_awake(*host) && 2 * (0..NODES).filter(|peer| self.reaches(*host, *peer)).count() > NODES
        };
        if !self.group.leader.as_ref().is_some_and(may_lead) {
            let candidates: Vec<usize> = (0..NODES).filter(may_lead).collect();
            self.group.leader = candidates.into_iter().map(|host| (self.rng.next_u64(), host)).min().map(|pair| pair.1);
            self.group.elected_at = self.now + ELECTION_MS;
            self.group.timers = Timers::default();
        }
        let arrived: Vec<_> = self.group.messages.extract_if(.., |(at, _)| *at <= self.now).collect();
        let Some(leader) = self.group.leader.filter(|_| self.now >= self.group.elected_at) else { return };
        let clock = Duration::from_millis(self.clock(leader));
        self.group.timers.sync(&self.group.state, clock);
        if let Some(expiry) = self.group.timers.poll(clock) {
            self.group.apply(expiry, clock);
        }
        for (_, message) in arrived {
            if !self.reaches(message.from, leader) {
                continue;
            }
            let reply = self.group.serve(&message, clock);
            let at = self.now + self.latency();
            let process = self.hosts[message.from].process.as_mut();
            let open = process.and_then(|process| process.holders.get_mut(&message.need.instance)?.open.as_mut());
            if let Some(open) = open.filter(|open| message.request.is_some_and(|(number, _)| number == open.0)) {
                *open = (open.0, at, reply);
            }
        }
    }

    /// Returns the time that a message takes. A few are slow.
    fn latency(&mut self) -> Ms {
        let longest = if self.below(30) == 0 { 1_500 } else { 100 };
        self.below(longest)
    }

    pub(super) fn hold_lease(&mut self, host: usize, need: Need) {
        let holder = Holder::new(&need, self.clock(host));
        if let Some(process) = &mut self.hosts[host].process {
            process.holders.insert(need.instance.clone(), Held { need, holder, open: None });
        }
    }

    pub(super) fn end_lease(&mut self, host: usize, id: &str, is_dead: bool) {
        let held = self.hosts[host].process.as_mut().and_then(|process| process.holders.remove(id));
        if let Some(Held { need, .. }) = held.filter(|_| is_dead) {
            // A real node waits for its open request, and repeats the release.
            self.group.messages.retain(|(_, message)| message.need.instance != id);
            self.group.messages.push((self.now, Message { from: host, need, request: None }));
        }
    }

    pub(super) fn step_holders(&mut self, host: usize) {
        let clock = self.clock(host);
        let Some(mut holders) = self.hosts[host].process.as_mut().map(|own| std::mem::take(&mut own.holders)) else {
            return;
        };
        for (id, held) in &mut holders {
            let answered = held.open.take_if(|(_, at, _)| *at <= self.now);
            let effect = answered.and_then(|(.., reply)| held.holder.answered(clock, reply));
            if let Some(news) = effect.and_then(|effect| self.enforce(host, id, effect)) {
                self.handle(host, Event::Lease(id.clone(), news));
            }
            if held.open.is_none() && held.holder.due().is_some_and(|due| due <= clock) {
                self.serial += 1;
                let request = Some((self.serial, held.holder.request(clock)));
                let silence = Reply::Failed("no answer".to_owned());
                held.open = Some((self.serial, self.now + held.holder.patience_ms(), silence));
                let at = self.now + self.latency();
                self.group.messages.push((at, Message { from: host, need: held.need.clone(), request }));
            }
        }
        if let Some(process) = &mut self.hosts[host].process {
            process.holders = holders;
        }
    }

    fn enforce(&mut self, host: usize, id: &str, effect: Effect) -> Option<News> {
        let clock = self.clock(host);
        let guards = &mut self.hosts[host].guards;
        let (token, end, news) = match effect {
            Effect::Wait(reason) => return Some(News::Waiting(reason)),
            Effect::Lose => return Some(News::Lost),
            Effect::Grant { token, end, notice_ms: _, earlier } => {
                guards.entry(guard_name(id, token)).or_insert(end);
                (token, end, Some(News::Granted { token, earlier }))
            }
            Effect::Extend { token, end } => (token, end, None),
        };
        let Some(deadline) = guards.get_mut(&guard_name(id, token)).filter(|deadline| **deadline > clock) else {
            return Some(News::Lost);
        };
        *deadline = end.max(*deadline);
        news
    }

    pub(super) fn has_lapsed(&self, host: usize, row: &InstanceRow) -> bool {
        guard_of(row).is_some_and(|name| self.hosts[host].guards.get(&name).is_none_or(|end| *end <= self.clock(host)))
    }

    /// Kills the containers whose lease has ended. Their programs ignore the stop signal.
    pub(super) fn step_guards(&mut self, host: usize) {
        let running = self.hosts[host].containers.values().filter(|container| container.runs());
        let lapsed = running.filter(|each| self.defect != Some(Defect::NoGuard) && self.has_lapsed(host, &each.row));
        for id in lapsed.map(|container| container.row.id.clone()).collect::<Vec<_>>() {
            if let Some(container) = self.hosts[host].containers.get_mut(&id) {
                container.end_by(self.now + KILL_MS_MAX, fenced());
            }
        }
    }
}
