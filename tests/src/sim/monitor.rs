//! Randomised simulation of the container monitor's state machine.
//!
//! The simulated host has one container process, one state file, and clients that connect and
//! disconnect. Client requests, process exits, failures and monitor crashes occur in random order.
//! A violated invariant is reported together with the events that led to it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use container::{HealthCheck, RestartPolicy};
use engine::container::health::Entry;
use engine::container::record::{State, Status};
use engine::container::restart::{GOOD_RUN_MS, PAUSE_FIRST_MS, PAUSE_MAX_MS};
use engine::monitor::core::{Action, ClientId, Config, Core, Event, Now};
use engine::monitor::protocol::Reply;
use kernel::process::ProcessId;
use p2p::node::Rng;

/// Number of steps per simulation.
const STEPS: usize = 300;
/// Number of recent events included in a failure report.
const HISTORY_MAX: usize = 25;
/// Maximum number of times in a row that the monitor may ask for an immediate timer tick before the
/// simulation reports a busy loop. A few immediate ticks are normal. For example, one tick can
/// unpause a container whose health check is then overdue.
const IDLE_TICKS_MAX: usize = 3;
/// Time within which a container must have exited after a stop request with a one-second grace
/// period.
const ENDS_WITHIN: Duration = Duration::from_secs(10);
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
const SIGUSR1: i32 = 10;

/// Runs the simulation for one seed.
///
/// # Errors
/// Returns the violated invariant and the most recent events.
pub fn seed(seed: u64) -> Result<(), String> {
    let mut host = Host::new(seed);
    let broken = (0..STEPS).try_for_each(|_| host.step()).and_then(|()| host.stops());
    broken.map_err(|broken| {
        let history: Vec<String> = host.history.into();
        format!("monitor, seed {seed}: {broken}\n  {}", history.join("\n  "))
    })
}

/// The container's first process.
#[derive(Debug, Clone, Copy)]
struct Process {
    since: Duration,
    is_frozen: bool,
    /// The scheduled exit time and exit code. A frozen process does not exit until it is thawed.
    end: Option<(Duration, i32)>,
}

#[derive(Debug)]
struct Host {
    rng: Rng,
    begin: Instant,
    time: Duration,
    config: Config,
    core: Core,
    process: Option<Process>,
    /// The time at which the running health probe finishes.
    probe: Option<Duration>,
    /// The most recently saved state.
    disk: State,
    clients: Vec<ClientId>,
    /// Clients that have paused (frozen) the container and are responsible for unpausing it.
    freezers: Vec<ClientId>,
    next: u64,
    /// The client that sent a stop request or a terminating signal and is waiting for the monitor's
    /// reply.
    stopping: Option<ClientId>,
    /// The monitor has queued its reply to the stop request, but the client has not received it
    /// yet.
    is_answered: bool,
    is_stopped: bool,
    /// Number of process starts since a user last started the container. `exits` counts the exits
    /// recorded in the same period.
    starts: usize,
    exits: usize,
    /// Time of the last recorded exit.
    finished: u64,
    /// The time of the last exit and the minimum restart delay after it.
    rest: Option<(Duration, Duration)>,
    /// If `true`, the simulation may kill the monitor process after any of its actions.
    is_killable: bool,
    /// Number of consecutive timer ticks after which the monitor requested another tick
    /// immediately. Used to detect a busy loop.
    idle_ticks: usize,
    history: VecDeque<String>,
}

impl Host {
    fn new(seed: u64) -> Self {
        let mut host = Self {
            rng: Rng(seed),
            begin: Instant::now(),
            time: Duration::from_secs(1),
            config: Config::default(),
            core: Core::new(Config::default(), State::default()),
            process: None,
            probe: None,
            disk: State::default(),
            clients: Vec::new(),
            freezers: Vec::new(),
            next: 0,
            stopping: None,
            is_answered: false,
            is_stopped: false,
            starts: 0,
            exits: 0,
            finished: 0,
            rest: None,
            is_killable: true,
            idle_ticks: 0,
            history: VecDeque::new(),
        };
        host.launch();
        host
    }

    /// Simulates a user starting the container with a new random configuration.
    fn launch(&mut self) {
        let ms = |rng: &mut Rng, maximum: u64| (1 + rng.below(maximum)) * 1_000_000;
        let check = HealthCheck {
            interval: ms(&mut self.rng, 5_000),
            timeout: ms(&mut self.rng, 3_000),
            start_period: ms(&mut self.rng, 2_000),
            ..HealthCheck::default()
        };
        self.config = Config {
            restart: self.policy(),
            stop_signal: SIGTERM,
            timeout: (self.rng.below(8) == 0).then(|| Duration::from_secs(1 + self.rng.below(60))),
            health: (self.rng.below(2) == 0).then_some(check),
            takes_over: false,
        };
        self.core = Core::new(self.config.clone(), State::created());
        (self.starts, self.exits, self.rest, self.is_stopped) = (0, 0, None, false);
        self.forget_clients();
        self.client();
    }

    fn policy(&mut self) -> RestartPolicy {
        let max = u32::try_from(self.rng.below(4)).unwrap_or(0);
        [RestartPolicy::No, RestartPolicy::Always, RestartPolicy::UnlessStopped, RestartPolicy::OnFailure { max }]
            [self.rng.index(4)]
    }

    fn forget_clients(&mut self) {
        self.clients.clear();
        self.freezers.clear();
        self.stopping = None;
        self.is_answered = false;
    }

    fn client(&mut self) -> ClientId {
        self.next += 1;
        self.clients.push(ClientId(self.next));
        ClientId(self.next)
    }

    fn now(&self) -> Now {
        Now { clock: self.begin + self.time, time: u64::try_from(self.time.as_nanos()).unwrap_or(u64::MAX) }
    }

    fn notify(&mut self, event: Event) -> Result<(), String> {
        self.note(format!("{event:?}"));
        let is_tick = matches!(event, Event::Tick);
        self.core.handle(self.now(), event);
        while let Some(action) = self.core.poll_action() {
            self.note(format!("  {action:?}"));
            if let Some(outcome) = self.carry_out(action)? {
                self.note(format!("  {outcome:?}"));
                self.core.handle(self.now(), outcome);
            }
            if self.is_killable && self.rng.below(500) == 0 {
                return self.killed();
            }
        }
        // If the monitor answered a stop request above, record the container as stopped only now.
        // The real monitor sends its replies after all other actions, so a client gets no reply if
        // the monitor is killed inside the loop.
        self.is_stopped |= std::mem::take(&mut self.is_answered);
        let due = self.core.poll_timeout();
        if is_tick {
            self.idle_ticks = if due.is_some_and(|due| due <= self.now().clock) { self.idle_ticks + 1 } else { 0 };
            if self.idle_ticks > IDLE_TICKS_MAX {
                return Err("the time of the next tick stays in the past".into());
            }
        }
        if self.core.is_over() && due.is_some() {
            return Err("a timer is pending after the container's final exit".into());
        }
        if self.process.is_none() && self.starts != self.exits {
            return Err(format!("{} starts, {} recorded exits", self.starts, self.exits));
        }
        Ok(())
    }

    fn note(&mut self, text: String) {
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(format!("{:>9} ms  {text}", self.time.as_millis()));
    }

    fn carry_out(&mut self, action: Action) -> Result<Option<Event>, String> {
        match action {
            Action::Start => return self.start().map(Some),
            Action::Signal(signal) => {
                let time = self.time;
                let rng = &mut self.rng;
                let soon = time + Duration::from_millis(rng.below(50));
                if let Some(process) = &mut self.process
                    && (signal == SIGKILL || (signal == SIGTERM && rng.below(2) == 0))
                {
                    process.end = Some((soon, 128 + signal));
                }
            }
            Action::Thaw => {
                if let Some(process) = self.process.as_mut().filter(|process| process.is_frozen) {
                    process.is_frozen = false;
                    return Ok(Some(Event::Thawed));
                }
            }
            Action::StartProbe if self.probe.is_some() => return Err("two probes at once".into()),
            Action::StartProbe if self.rng.below(10) == 0 => return Ok(Some(self.probe_ended(None))),
            Action::StartProbe => self.probe = Some(self.time + Duration::from_millis(self.rng.below(6_000))),
            Action::KillProbe => self.probe = Some(self.time),
            Action::Save(_) => return self.save(),
            Action::Reply(client, reply) => {
                if self.stopping.take_if(|stopping| *stopping == client).is_some() && reply == Reply::Done {
                    self.is_answered = true;
                }
            }
            Action::Emit { .. } | Action::Broadcast(_) => {}
        }
        Ok(None)
    }

    fn start(&mut self) -> Result<Event, String> {
        if self.process.is_some() {
            return Err("two processes of one container at once".into());
        }
        if self.is_stopped {
            return Err("a container that was told to stop starts again".into());
        }
        if let Some((end, pause)) = self.rest
            && self.time < end + pause
        {
            return Err(format!(
                "restarted {} ms after the exit, expected at least {pause:?}",
                (self.time - end).as_millis()
            ));
        }
        self.starts += 1;
        if self.rng.below(20) == 0 {
            // Simulate a stop request that arrives while the container is starting.
            let client = self.client();
            self.core.handle(self.now(), Event::Stop { client, signal: None, grace: None });
            self.stopping = Some(client);
        }
        self.time += Duration::from_millis(1 + self.rng.below(100));
        if self.rng.below(10) == 0 {
            self.ended(Duration::ZERO);
            return Ok(Event::NotStarted { code: 0, message: "no".into() });
        }
        let end = (self.rng.below(4) > 0).then(|| {
            let maximum = [200, 5_000, 30_000][self.rng.index(3)];
            let code = i32::try_from(self.rng.below(3)).unwrap_or(0);
            (self.time + Duration::from_millis(self.rng.below(maximum)), code)
        });
        self.process = Some(Process { since: self.time, is_frozen: false, end });
        self.next += 1;
        Ok(Event::Started(ProcessId { pid: i32::try_from(self.next).unwrap_or(1), start: 1 }))
    }

    /// Records the restart backoff that the monitor must observe after the container has exited.
    /// `ran` is the time for which the container was running.
    fn ended(&mut self, ran: Duration) {
        let former = self.rest.map_or(0, |(_, pause)| u64::try_from(pause.as_millis()).unwrap_or(0));
        let is_good = ran.as_millis() >= u128::from(GOOD_RUN_MS);
        let pause = if is_good || former == 0 { PAUSE_FIRST_MS } else { (former * 2).min(PAUSE_MAX_MS) };
        self.rest = Some((self.time, Duration::from_millis(pause)));
    }

    fn save(&mut self) -> Result<Option<Event>, String> {
        let state = self.core.state();
        let lives = matches!(state.status, Status::Running | Status::Paused);
        if lives != self.process.is_some() {
            return Err(format!("the state says {:?}, and the process is {:?}", state.status, self.process));
        }
        if state.finished != 0 && state.finished != self.finished {
            self.finished = state.finished;
            self.exits += 1;
        }
        // Occasionally simulate a full disk by reporting a write error. Store the state anyway,
        // because the real monitor still has a copy in its runtime directory when the disk is full.
        self.disk = state.clone();
        let is_full = self.rng.below(20) == 0;
        Ok(is_full.then(|| Event::WriteFailed { message: "no space".into() }))
    }

    fn probe_ended(&mut self, id: Option<String>) -> Event {
        let exit_code = i32::try_from(self.rng.below(2)).unwrap_or(0);
        Event::ProbeEnded { id, entry: Entry { exit_code, ..Entry::default() } }
    }

    /// Simulates a crash of the monitor. As in `Engine::take_over`, the container's process is
    /// stopped, and a new monitor takes over if the restart policy requires a restart.
    fn killed(&mut self) -> Result<(), String> {
        self.note("the monitor is killed".into());
        self.forget_clients();
        self.probe = None;
        let lost = self.process.take().map(|process| self.time - process.since);
        let mut state = self.disk.clone();
        if !state.status.is_active() {
            // The container is not active, so no new monitor takes over. Continue the simulation
            // with a fresh start of the container.
            self.launch();
            return Ok(());
        }
        if state.status != Status::Restarting {
            (state.finished, state.exit_code) = (self.now().time, 255);
            let ran_ms = u64::try_from(lost.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
            let again = state.backoff.after_exit(self.config.restart, 255, ran_ms, state.stopped_by_hand).is_some();
            if !again {
                self.launch();
                return Ok(());
            }
            state.status = Status::Restarting;
            self.disk = state.clone();
        }
        (self.starts, self.exits, self.finished) = (0, 0, state.finished);
        self.rest = Some((self.time, Duration::from_millis(state.backoff.pause_ms())));
        self.core = Core::new(Config { takes_over: true, ..self.config.clone() }, state);
        self.client();
        self.notify(Event::Launch)
    }

    /// Advances time to the next scheduled event or, at random, only part of the way.
    fn wait(&mut self) -> Result<(), String> {
        let tick = self.core.poll_timeout().map(|due| due.saturating_duration_since(self.begin));
        let end = self.process.filter(|process| !process.is_frozen).and_then(|process| process.end);
        let next = [tick, end.map(|(time, _)| time), self.probe].into_iter().flatten().min();
        let Some(next) = next else {
            self.time += Duration::from_millis(self.rng.below(5_000));
            return Ok(());
        };
        if next > self.time && self.rng.below(3) == 0 {
            let left = u64::try_from((next - self.time).as_millis()).unwrap_or(0);
            self.time += Duration::from_millis(self.rng.below(left));
            return Ok(());
        }
        self.time = self.time.max(next) + Duration::from_micros(1 + self.rng.below(2_000));
        if let Some((_, code)) = end.filter(|(time, _)| *time <= self.time) {
            let ran = self.process.take().map(|process| self.time - process.since);
            self.ended(ran.unwrap_or_default());
            self.probe = None;
            return self.notify(Event::Exited { code });
        }
        if self.probe.take_if(|time| *time <= self.time).is_some() {
            let event = self.probe_ended(Some("probe".into()));
            return self.notify(event);
        }
        if tick.is_some_and(|due| due <= self.time) { self.notify(Event::Tick) } else { Ok(()) }
    }

    fn step(&mut self) -> Result<(), String> {
        if self.core.is_over() && self.rng.below(3) == 0 {
            if self.process.is_some() {
                return Err("the monitor exited while the container is running".into());
            }
            self.launch();
        }
        let client = match self.rng.index(self.clients.len() + 1) {
            0 => self.client(),
            at => self.clients[at - 1],
        };
        let grace = (self.rng.below(4) > 0).then(|| Duration::from_millis(self.rng.below(3) * 700));
        match self.rng.below(40) {
            0 | 1 => self.notify(Event::Launch),
            2 => {
                self.stopping = Some(client);
                self.notify(Event::Stop { client, signal: None, grace })
            }
            3 => {
                let signal = [SIGKILL, SIGTERM, SIGUSR1][self.rng.index(3)];
                self.stopping = (signal != SIGUSR1).then_some(client);
                self.notify(Event::Signal { client, signal })
            }
            4 | 5 => {
                if self.rng.below(2) == 0 {
                    self.freezers.push(client);
                    self.notify(Event::Freeze { client })?;
                }
                self.process.iter_mut().for_each(|process| process.is_frozen = true);
                // Sometimes kill the client between two steps of a pause: after it has frozen the
                // container, but before it has told the monitor.
                let is_killed = self.freezers.contains(&client) && self.rng.below(4) == 0;
                if is_killed { self.leave(client) } else { self.notify(Event::Paused { client }) }
            }
            6 | 7 => {
                self.process.iter_mut().for_each(|process| process.is_frozen = false);
                self.freezers.retain(|freezer| *freezer != client);
                self.notify(Event::Resumed { client })
            }
            8 => self.notify(Event::Probe { client }),
            9 => self.notify(Event::OomKill),
            10 => {
                self.config.restart = self.policy();
                self.notify(Event::Policy(self.config.restart))
            }
            11..=13 => self.leave(client),
            _ => self.wait(),
        }
    }

    fn leave(&mut self, client: ClientId) -> Result<(), String> {
        self.clients.retain(|other| *other != client);
        let has_frozen = self.freezers.contains(&client);
        self.freezers.retain(|freezer| *freezer != client);
        self.notify(Event::ClientLeft { client, remaining: self.clients.len() })?;
        if has_frozen && self.freezers.is_empty() && self.process.is_some_and(|process| process.is_frozen) {
            return Err("a client that froze the container has gone, and it is still frozen".into());
        }
        Ok(())
    }

    /// Checks that a stop with a grace period terminates the container from any state.
    fn stops(&mut self) -> Result<(), String> {
        self.is_killable = false;
        let client = self.client();
        self.notify(Event::Stop { client, signal: None, grace: Some(Duration::from_secs(1)) })?;
        let latest = self.time + ENDS_WITHIN;
        while !self.core.is_over() && self.time < latest {
            self.wait()?;
        }
        if self.core.is_over() { Ok(()) } else { Err("a container that was told to stop did not exit".into()) }
    }
}
