//! The monitor's state machine. It decides when to start, stop, kill, probe and restart a
//! container, and which state to save.
//!
//! It consumes events and the current time, and produces actions and the time of the next
//! [`Event::Tick`]. It performs no I/O, so both the real loop (`host/monitor/run.rs`) and the
//! simulator (`tests/src/sim/monitor.rs`) can drive it.
//!
//! ```text
//! Created    ── Launch ───────────────► Starting
//! Created    ── Launch, taking over ──► Restarting
//! Created    ── Stop, fatal signal ───► Ended
//! Created    ── no client left ───────► Ended
//! Starting   ── Started ──────────────► Alive
//! Starting   ── NotStarted ───────────► Restarting, or Ended if it was the first start
//! Alive      ── Exited ───────────────► Restarting or Ended, as the restart policy says
//! Restarting ── Tick ─────────────────► Starting
//! Restarting ── Stop, fatal signal ───► Ended
//! ```
//!
//! While the container is alive:
//!
//! - Clients pause and resume the container themselves and report it with `Paused` and `Resumed`.
//!   If a client sent `Freeze` and disconnects before `Resumed`, the monitor resumes the container.
//! - `Stop` sends the stop signal, resumes the container, and sends SIGKILL after the grace period.
//!   Pausing is rejected during that period. A `Stop`, a terminating signal or an expired
//!   `--timeout` prevents a restart. A `Stop` during a start kills the process as soon as it runs.
//! - Health probes run at the intervals given by [`crate::container::health`]. A probe's timeout is
//!   suspended while the container is paused, and from a `Freeze` until its `Resumed`.
//!
//! [`State`] is saved on every status change. If the monitor is killed, the monitor of another
//! container notices and runs `container cleanup`. That command stops the container and, if the
//! restart policy requires it, launches a new monitor. The new monitor begins in `Restarting` with
//! the saved restart delay.

mod event;
mod probing;

pub use event::{Action, ClientId, Config, Durable, Event, Now};

use super::protocol::Reply;
use crate::container::health::Health;
use crate::container::record::{State, Status};
use kernel::process::ProcessId;
use probing::Probing;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// SIGKILL has this number on every Linux architecture.
const SIGKILL: i32 = 9;
/// SIGTERM has this number on every Linux architecture.
const SIGTERM: i32 = 15;

/// The lifecycle state machine of one container.
#[derive(Debug)]
pub struct Core {
    config: Config,
    life: RunState,
    state: State,
    /// Clients that announced a temporary pause of the container and have not resumed it yet. If
    /// they all disconnect, the monitor resumes the container.
    freezers: Vec<ClientId>,
    /// Clients that are waiting for the result of a health probe.
    probe_clients: Vec<ClientId>,
    /// True after [`Event::Fenced`].
    is_fenced: bool,
    actions: VecDeque<Action>,
}

/// A container's state as its monitor sees it.
#[derive(Debug)]
enum RunState {
    /// The launching command has not requested the start yet.
    Created,
    /// The runtime is starting the process.
    Starting,
    /// The process is running or paused.
    Alive(Run),
    /// The container has exited and restarts at `due`.
    Restarting { due: Instant },
    /// The container will not run again under this monitor.
    Ended,
}

/// The state of one run, from start to exit.
#[derive(Debug)]
struct Run {
    since: Instant,
    activity: Activity,
    /// The time to send SIGKILL after a `Stop`.
    kill_at: Option<Instant>,
    /// The deadline set by `--timeout`.
    expires: Option<Instant>,
    /// The state of the health probes, or `None` if the container has no health check.
    probing: Option<Probing>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Activity {
    Running,
    Paused,
}

impl Core {
    /// Creates the state machine from a fresh state, or from the one left by a killed monitor.
    pub fn new(config: Config, state: State) -> Self {
        Self {
            config,
            life: RunState::Created,
            state,
            freezers: Vec::new(),
            probe_clients: Vec::new(),
            is_fenced: false,
            actions: VecDeque::new(),
        }
    }

    /// Handles one event. Execute the resulting actions before passing the next event.
    pub fn handle(&mut self, now: Now, event: Event) {
        match event {
            Event::Tick => self.tick(now),
            Event::Launch => self.launch(now),
            Event::Started(process) => self.started(now, process),
            Event::NotStarted { code, message } => self.not_started(now, code, message),
            Event::Exited { code } => self.exited(now, code),
            Event::Stop { client, signal, grace } => self.stop(now, client, signal, grace),
            Event::Signal { client, signal } => self.signal(client, signal),
            Event::Freeze { client } => {
                if !self.freezers.contains(&client) {
                    self.freezers.push(client);
                }
                self.reply(client, Reply::Done);
            }
            Event::Paused { client } => self.paused(client),
            Event::Resumed { client } => {
                self.freezers.retain(|freezer| *freezer != client);
                self.set_activity(Activity::Running);
                self.reply(client, Reply::Done);
            }
            Event::Thawed => {
                if self.set_activity(Activity::Running) == Some(Activity::Paused) {
                    self.emit("unpause", &[]);
                }
            }
            Event::Probe { client } => self.probe_requested(now, client),
            Event::ProbeEnded { id, entry } => self.probe_ended(now, id, entry),
            Event::ClientLeft { client, remaining } => self.client_left(client, remaining),
            Event::OomKill => {
                self.state.oom_killed = true;
                self.save(Durable::No);
                self.emit("oom", &[]);
            }
            Event::OomKillsCounted(kills) => {
                self.state.earlier_oom_kills = self.state.earlier_oom_kills.saturating_add(kills)
            }
            Event::Fenced { reason } => {
                self.is_fenced = true;
                reason.clone_into(&mut self.state.error);
            }
            Event::Policy(policy) => self.config.restart = policy,
            Event::WriteFailed { message } => self.state.error = message,
        }
        self.state.status = self.status();
        let is_frozen = self.is_frozen();
        if let RunState::Alive(Run { probing: Some(probing), .. }) = &mut self.life {
            probing.freeze(now.clock, is_frozen);
        }
    }

    /// Returns true if the container is paused, or if a client may have frozen it for a moment.
    fn is_frozen(&self) -> bool {
        !self.freezers.is_empty() || matches!(&self.life, RunState::Alive(run) if run.activity == Activity::Paused)
    }

    /// Returns the next action to execute.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Returns the time of the next [`Event::Tick`], or `None` if no timer is set.
    pub fn poll_timeout(&self) -> Option<Instant> {
        match &self.life {
            RunState::Created | RunState::Starting | RunState::Ended => None,
            RunState::Restarting { due } => Some(*due),
            RunState::Alive(run) => {
                let probe = run.probing.as_ref().and_then(|probing| probing.due(self.is_frozen()));
                [run.kill_at, run.expires, probe].into_iter().flatten().min()
            }
        }
    }

    /// Returns true once the container has exited for the last time, or will never start.
    pub fn is_over(&self) -> bool {
        matches!(self.life, RunState::Ended)
    }

    /// Returns the container state to be saved.
    pub fn state(&self) -> &State {
        &self.state
    }

    fn status(&self) -> Status {
        match &self.life {
            RunState::Alive(run) => match run.activity {
                Activity::Running => Status::Running,
                Activity::Paused => Status::Paused,
            },
            RunState::Restarting { .. } => Status::Restarting,
            RunState::Created | RunState::Starting | RunState::Ended if self.state.started == 0 => Status::Created,
            RunState::Created | RunState::Starting => Status::Restarting,
            RunState::Ended => Status::Exited,
        }
    }

    fn launch(&mut self, now: Now) {
        if !matches!(self.life, RunState::Created) {
            return;
        }
        if !self.config.takes_over {
            return self.start();
        }
        // This monitor replaces a killed one and starts the container only after the restart delay.
        // Reply now, so that the command that launched the monitor need not wait that long.
        self.actions.push_back(Action::Broadcast(Reply::Exited { code: self.state.exit_code, last: false }));
        self.life = RunState::Restarting { due: now.clock + Duration::from_millis(self.state.backoff.pause_ms()) };
        self.save(Durable::No);
    }

    fn start(&mut self) {
        self.life = RunState::Starting;
        self.actions.push_back(Action::Start);
    }

    fn started(&mut self, now: Now, process: ProcessId) {
        self.state.process = process;
        self.state.started = now.time;
        self.state.oom_killed = false;
        self.state.exit_code = 0;
        self.state.finished = 0;
        self.state.error.clear();
        let probing = self.config.health.as_ref().map(|check| {
            let health = self.state.health.insert(Health::default());
            Probing::next(now.clock, health.pause(check, 0))
        });
        self.life = RunState::Alive(Run {
            since: now.clock,
            activity: Activity::Running,
            kill_at: None,
            // If `--timeout` is so large that the deadline overflows, set no deadline.
            expires: self.config.timeout.and_then(|timeout| now.clock.checked_add(timeout)),
            probing,
        });
        // `shoal boot` restarts only containers that it knows to have run.
        self.save(Durable::Yes);
        self.emit("start", &[]);
        self.actions.push_back(Action::Broadcast(Reply::Started { pid: process.pid }));
        if self.state.stopped_by_hand {
            // A client asked to stop the container while it was still starting, so kill it now that
            // it has a process.
            self.kill();
        }
    }

    fn not_started(&mut self, now: Now, code: u8, message: String) {
        self.state.error.clone_from(&message);
        self.state.finished = now.time;
        self.state.exit_code = i32::from(if code == 0 { 127 } else { code });
        self.actions.push_back(Action::Broadcast(Reply::Failed { code, message }));
        // Apply the restart policy only if the container has run before. If its very first start
        // fails, the user who started it gets the error instead.
        let again = if self.state.started == 0 { None } else { self.pause_before_restart(Duration::ZERO) };
        match again {
            Some(pause) => self.restart_in(now, pause),
            None => {
                self.life = RunState::Ended;
                self.save(Durable::Yes);
            }
        }
    }

    fn exited(&mut self, now: Now, code: i32) {
        let RunState::Alive(run) = &self.life else { return };
        let ran = now.clock.saturating_duration_since(run.since);
        self.state.exit_code = code;
        self.state.finished = now.time;
        self.emit("die", &[("exitCode", code.to_string())]);
        match self.pause_before_restart(ran) {
            Some(pause) => {
                self.restart_in(now, pause);
                self.actions.push_back(Action::Broadcast(Reply::Exited { code, last: false }));
            }
            None => self.end(),
        }
    }

    /// Returns the restart delay, or `None` if the container is not restarted.
    fn pause_before_restart(&mut self, ran: Duration) -> Option<Duration> {
        if self.is_fenced {
            return None;
        }
        let State { backoff, exit_code, stopped_by_hand, .. } = &mut self.state;
        let ran_ms = u64::try_from(ran.as_millis()).unwrap_or(u64::MAX);
        backoff.after_exit(self.config.restart, *exit_code, ran_ms, *stopped_by_hand).map(Duration::from_millis)
    }

    fn restart_in(&mut self, now: Now, pause: Duration) {
        self.state.restart_count += 1;
        self.life = RunState::Restarting { due: now.clock + pause };
        self.save(Durable::Yes);
    }

    fn end(&mut self) {
        self.life = RunState::Ended;
        self.save(Durable::Yes);
        self.actions.push_back(Action::Broadcast(Reply::Exited { code: self.state.exit_code, last: true }));
    }

    /// Records that the user stopped the container. The flag is saved to disk right away, so that
    /// the container is not restarted even if this monitor is killed.
    fn stopped_by_hand(&mut self) {
        let is_new = !std::mem::replace(&mut self.state.stopped_by_hand, true);
        if is_new && matches!(self.life, RunState::Alive(_)) {
            self.save(Durable::No);
        }
    }

    fn stop(&mut self, now: Now, client: ClientId, signal: Option<i32>, grace: Option<Duration>) {
        self.stopped_by_hand();
        self.reply(client, Reply::Done);
        match &mut self.life {
            RunState::Alive(run) => {
                run.kill_at = grace.and_then(|grace| now.clock.checked_add(grace));
                let signal =
                    if grace == Some(Duration::ZERO) { SIGKILL } else { signal.unwrap_or(self.config.stop_signal) };
                self.send(signal);
            }
            // The container is waiting to be started or restarted and has no process to stop. Just
            // cancel that start.
            RunState::Created | RunState::Restarting { .. } => self.end(),
            RunState::Starting | RunState::Ended => {}
        }
    }

    fn signal(&mut self, client: ClientId, signal: i32) {
        // SIGKILL, SIGTERM and the container's stop signal count as a manual stop, as in docker.
        // The restart policy then does not restart the container.
        let ends = [SIGKILL, SIGTERM, self.config.stop_signal].contains(&signal);
        if ends {
            self.stopped_by_hand();
        }
        self.reply(client, Reply::Done);
        match &self.life {
            // Send the signal without unpausing the container. `shoal kill` unpauses it when that
            // is needed.
            RunState::Alive(_) => self.actions.push_back(Action::Signal(signal)),
            // There is no process to signal, because the container is waiting to be started or
            // restarted. A terminating signal cancels that start.
            RunState::Created | RunState::Restarting { .. } if ends => self.end(),
            RunState::Created | RunState::Starting | RunState::Restarting { .. } | RunState::Ended => {}
        }
    }

    /// Sends a signal and resumes the container if needed. A frozen process cannot handle signals,
    /// and on cgroup v1 cannot even be killed.
    fn send(&mut self, signal: i32) {
        self.actions.push_back(Action::Signal(signal));
        // Resume the container if it is paused, and also if a client has announced that it is about
        // to pause it. That client may have done so already without telling us yet.
        if self.is_frozen() {
            self.actions.push_back(Action::Thaw);
        }
    }

    fn kill(&mut self) {
        self.send(SIGKILL);
    }

    fn paused(&mut self, client: ClientId) {
        if matches!(&self.life, RunState::Alive(run) if run.kill_at.is_some()) {
            self.actions.push_back(Action::Thaw);
            return self.reply(client, Reply::Refused { message: "is being stopped".into() });
        }
        self.set_activity(Activity::Paused);
        self.reply(client, Reply::Done);
    }

    /// Sets whether the container is running or paused, and returns the previous value. Returns
    /// `None` if the container has no process.
    fn set_activity(&mut self, activity: Activity) -> Option<Activity> {
        let RunState::Alive(run) = &mut self.life else { return None };
        let before = std::mem::replace(&mut run.activity, activity);
        self.save(Durable::No);
        Some(before)
    }

    fn client_left(&mut self, client: ClientId, remaining: usize) {
        self.probe_clients.retain(|waiter| *waiter != client);
        if let Some(at) = self.freezers.iter().position(|freezer| *freezer == client) {
            self.freezers.remove(at);
            if self.freezers.is_empty() && matches!(self.life, RunState::Alive(_)) {
                self.actions.push_back(Action::Thaw);
            }
        }
        if remaining == 0 && matches!(self.life, RunState::Created) {
            // The last client disconnected before requesting the start, so the command that
            // launched this monitor has died. The container will never be started.
            self.life = RunState::Ended;
        }
    }

    fn tick(&mut self, now: Now) {
        match &mut self.life {
            RunState::Restarting { due } if *due <= now.clock => self.start(),
            RunState::Alive(run) => {
                let is_due = |timer: &mut Option<Instant>| timer.take_if(|due| *due <= now.clock).is_some();
                let is_expired = is_due(&mut run.expires);
                let is_late = is_due(&mut run.kill_at);
                if is_expired {
                    self.stopped_by_hand();
                }
                if is_late || is_expired {
                    self.kill();
                }
                self.probe(now);
            }
            RunState::Created | RunState::Starting | RunState::Restarting { .. } | RunState::Ended => {}
        }
    }

    fn save(&mut self, durable: Durable) {
        self.actions.push_back(Action::Save(durable));
    }

    fn emit(&mut self, action: &str, attributes: &[(&'static str, String)]) {
        self.actions.push_back(Action::Emit { action: action.to_owned(), attributes: attributes.to_vec() });
    }

    fn reply(&mut self, client: ClientId, reply: Reply) {
        self.actions.push_back(Action::Reply(client, reply));
    }
}
