//! Runs a project in the foreground: relays its containers' output, and stops them on an interrupt.

use crate::error::Error;
use crate::frontend::{Event, Frontend, Object};
use crate::logs::{Log, RESCAN, Sink, Starts};
use crate::member::{KILLED, Member};
use crate::order;
use crate::session::{OneOffs, Session, Timeout};
use crate::watch::Watch;
use compose::graph::Graph;
use engine::container::record::Status;
use engine::host::monitor::client::Received;
use engine::log::{Lines, Query};
use engine::monitor::protocol::{Kind, Reply};
use engine::{EngineError, Launch, Streams};
use kernel::sync::locked;
use std::collections::{BTreeSet, HashSet};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::Scope;

/// Exit code after Ctrl-C: 128 + SIGINT.
const INTERRUPTED: i32 = 130;
/// Capacity of the message queue. A full queue only makes the sending thread wait.
const MESSAGES_MAX: usize = 64;

/// Selects which container exits make `up` stop the whole project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Abort {
    Never,
    OnFailure,
    OnExit,
}

/// The options of a foreground `up`.
#[derive(Debug)]
pub struct Options {
    /// The services on the command line, or none for the whole project.
    pub named: Vec<String>,
    /// The services whose output is relayed.
    pub attached: BTreeSet<String>,
    pub abort: Abort,
    pub exit_code_from: Option<String>,
    pub timeout: Timeout,
}

impl Options {
    /// Returns true if the command waits for the containers of `service` to exit.
    fn watches(&self, service: &str) -> bool {
        self.attached.is_empty() || self.attached.contains(service) || self.exit_code_from.as_deref() == Some(service)
    }

    /// Returns the command's exit code. `cause` is the code of the event that stopped the project,
    /// and `chosen` that of the `--exit-code-from` service. The success of one container hides
    /// neither that another one could not be `started`, nor that the chosen one never ran.
    fn outcome(
        &self,
        frontend: &dyn Frontend,
        started: Result<(), Error>,
        cause: Option<i32>,
        chosen: Option<i32>,
    ) -> Result<i32, Error> {
        if cause != Some(INTERRUPTED) {
            started?;
        }
        let (Some(service), None) = (&self.exit_code_from, chosen) else { return Ok(chosen.or(cause).unwrap_or(0)) };
        frontend.warn(&format!(
            "service {service:?} did not run; with `up --exit-code-from {service} {service}`, the exits of other \
             services do not stop the project"
        ));
        Ok(cause.filter(|code| *code != 0).unwrap_or(KILLED))
    }
}

/// A message to the main loop.
enum Message {
    /// SIGINT or SIGTERM was received.
    Interrupt,
    /// The thread that starts or stops the project has finished.
    Finished(Result<(), Error>),
    Exited {
        service: String,
        code: i32,
    },
    /// The connection to the monitor of the container with this id has ended.
    Disconnected(String),
}

/// The message queue of [`run`].
#[derive(Debug)]
pub struct Inbox {
    sender: SyncSender<Message>,
    messages: Receiver<Message>,
}

/// Returns an inbox, and a function that interrupts the [`run`] that has it. The function returns
/// false once that has ended.
pub fn inbox() -> (Inbox, impl Fn() -> bool + Send) {
    let (sender, messages) = mpsc::sync_channel(MESSAGES_MAX);
    (Inbox { sender: sender.clone(), messages }, move || sender.send(Message::Interrupt).is_ok())
}

/// A receiver of the output and the progress of [`run`].
pub trait Observer: Sync {
    /// Returns the sink for a container's output.
    fn sink(&self, member: &Member) -> Sink;
    /// Handles the end of the start, when all containers have started.
    fn started(&self);
}

/// The activity of the command's worker thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    Running,
    Stopping,
    Stopped,
}

struct Foreground<'a> {
    session: &'a Session,
    graph: &'a Graph,
    options: &'a Options,
    observer: &'a dyn Observer,
    /// The ids of the containers that this command is attached to, or is about to start.
    watched: Mutex<HashSet<String>>,
    /// The ids of the containers that this command began with or has followed since.
    known: Mutex<HashSet<String>>,
    sender: SyncSender<Message>,
}

/// Starts `members`, stays attached until they have exited or the user interrupts, and returns an
/// exit code. With a `watch`, only an interrupt ends the call.
pub fn run(
    session: &Session,
    graph: &Graph,
    members: &[Member],
    options: &Options,
    watch: Option<Watch>,
    observer: &dyn Observer,
    inbox: Inbox,
) -> Result<i32, Error> {
    let Inbox { sender, messages } = inbox;
    let known = Mutex::new(members.iter().map(|member| member.id().to_owned()).collect());
    let foreground = Foreground { session, graph, options, observer, watched: Mutex::default(), known, sender };
    let starts = Starts::from_now(session)?;
    foreground.attach_to_running(false)?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let launch = |member: &Member| foreground.launch(member);
            let started = order::start_with(session, graph, members, &launch)
                .inspect(|()| observer.started())
                .and_then(|()| watch.map_or(Ok(()), |watch| watch.run_with(session, &launch)));
            foreground.sender.send(Message::Finished(started)).ok();
        });
        foreground.supervise(scope, messages, starts).inspect_err(|_| session.cancel())
    })
}

impl Foreground<'_> {
    /// The main loop. It returns when no watched container runs and no start or stop is under way.
    fn supervise<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        messages: Receiver<Message>,
        mut starts: Starts,
    ) -> Result<i32, Error> {
        let mut stage = Stage::Starting;
        // `code` is set by the first Ctrl-C or container exit that stops the project. `chosen_code`
        // is the exit code of the `--exit-code-from` service, and takes precedence.
        let mut code = None;
        let mut chosen_code = None;
        let mut interrupts = 0;
        let mut awaits_start = false;
        let mut started = Ok(());
        loop {
            let mut rescan = starts.any()? | std::mem::take(&mut awaits_start);
            match messages.recv_timeout(RESCAN) {
                Ok(Message::Interrupt) => {
                    interrupts += 1;
                    code.get_or_insert(INTERRUPTED);
                    match interrupts {
                        1 => self.session.frontend.event(Event::Interrupted),
                        _ => self.kill()?,
                    }
                }
                Ok(Message::Exited { service, code: own }) => {
                    if self.options.exit_code_from.as_ref() == Some(&service) {
                        chosen_code.get_or_insert(own);
                    }
                    let aborts =
                        self.options.abort == Abort::OnExit || self.options.abort == Abort::OnFailure && own != 0;
                    if aborts && code.is_none() {
                        self.session.frontend.event(Event::Aborted);
                        code = Some(own);
                    }
                }
                Ok(Message::Disconnected(id)) => rescan |= locked(&self.watched).remove(&id),
                Ok(Message::Finished(result)) if stage == Stage::Stopping => stage = result.map(|()| Stage::Stopped)?,
                Ok(Message::Finished(Err(error))) if code.is_none() => return Err(error),
                Ok(Message::Finished(result)) => (stage, rescan, started) = (Stage::Running, true, result),
                Err(_) => {}
            }
            if code.is_some() {
                self.session.cancel();
            }
            match stage {
                Stage::Running if code.is_some() => {
                    stage = Stage::Stopping;
                    scope.spawn(|| {
                        let stopped = order::stop(self.session, &self.owned(), self.options.timeout);
                        self.sender.send(Message::Finished(stopped)).ok();
                    });
                }
                Stage::Running if rescan => awaits_start = self.attach_to_running(false)?,
                Stage::Starting if rescan => _ = self.attach_to_running(true)?,
                _ => {}
            }
            if matches!(stage, Stage::Running | Stage::Stopped) && !awaits_start && locked(&self.watched).is_empty() {
                return self.options.outcome(&*self.session.frontend, started, code, chosen_code);
            }
        }
    }

    /// Starts a container. If the command waits for the container's service, it attaches to the
    /// container before the start, so that no output is lost.
    fn launch(&self, member: &Member) -> Result<Vec<String>, EngineError> {
        let engine = &self.session.engine;
        if !self.options.watches(&member.service) {
            return engine.start(member.id());
        }
        locked(&self.known).insert(member.id().to_owned());
        match engine.start_attached(member.id(), self.streams(member)) {
            Ok(mut launch) => {
                let warnings = std::mem::take(&mut launch.warnings);
                self.watch(member, launch, true);
                Ok(warnings)
            }
            // Another command may have started the container already. In that case,
            // `attach_to_running` attaches to it later.
            Err(EngineError::State { .. }) => engine.start(member.id()),
            Err(error) => Err(error),
        }
    }

    /// Attaches to watched containers that other commands have started. Returns true if another
    /// command has created one, such as a replacement, and has yet to start it. While this command
    /// `is_starting` containers itself, only those of other commands are followed.
    fn attach_to_running(&self, is_starting: bool) -> Result<bool, Error> {
        let mut awaits_start = false;
        for member in self.session.members_of(self.graph, OneOffs::Exclude)? {
            if !self.options.watches(&member.service) || locked(&self.watched).contains(member.id()) {
                continue;
            }
            let is_new = !locked(&self.known).contains(member.id());
            if is_new && member.status() == Status::Created {
                awaits_start = true;
            } else if is_new && self.options.attached.contains(&member.service) {
                self.follow_log(&member);
            } else if member.is_up() && !is_starting {
                // Attaching fails if the container has exited since it was listed.
                if let Ok(launch) = self.session.engine.attach(member.id(), self.streams(&member)) {
                    self.watch(&member, launch, false);
                }
            }
        }
        Ok(awaits_start)
    }

    /// Follows the log of a container that another command has created. Attaching would miss the
    /// first output.
    fn follow_log(&self, member: &Member) {
        locked(&self.known).insert(member.id().to_owned());
        self.spawn_relay(member, Relay::follow_log);
    }

    /// Runs `work` on a new thread. The container counts as watched until `work` returns.
    fn spawn_relay(&self, member: &Member, work: impl FnOnce(&mut Relay) + Send + 'static) {
        locked(&self.watched).insert(member.id().to_owned());
        let mut relay =
            Relay { log: Log::of(self.session, member), sink: self.observer.sink(member), sender: self.sender.clone() };
        std::thread::spawn(move || {
            work(&mut relay);
            relay.sender.send(Message::Disconnected(relay.log.member.id().to_owned())).ok();
        });
    }

    fn streams(&self, member: &Member) -> Streams {
        let printed = self.options.attached.contains(&member.service);
        Streams { stdin: false, stdout: printed, stderr: printed, size: None }
    }

    /// Starts a thread that relays the container's output and exits. `cleans_up` is true if this
    /// command started the container and must therefore release its resources.
    fn watch(&self, member: &Member, mut launch: Launch, cleans_up: bool) {
        let needs_code = self.options.abort != Abort::Never;
        self.spawn_relay(member, move |relay| {
            if !relay.follow_monitor(&mut launch) && needs_code {
                relay.send_exit(relay.log.engine.wait(relay.log.member.id()).unwrap_or(KILLED));
            }
            if cleans_up && let Err(error) = relay.log.engine.after_end(launch) {
                relay.log.frontend.event(Event::Failed(&error.into()));
            }
        });
    }

    /// Returns the services that stop with the command. Dependencies that it neither names nor
    /// waits for keep running.
    fn owned(&self) -> Graph {
        let named = self.graph.only(&self.options.named);
        let others = self.graph.services().filter(|service| !named.contains(service) && !self.options.watches(service));
        others.fold(self.graph.clone(), Graph::without)
    }

    /// Kills all containers of the owned services. This ignores the `--parallel` limit, because
    /// slow graceful stops may already have used it up.
    fn kill(&self) -> Result<(), Error> {
        let mut members = self.session.members_of(&self.owned(), OneOffs::Exclude)?;
        members.retain(Member::is_active);
        self.session.each(&members, |member| {
            let kill = || self.session.engine.stop(member.id(), Some("KILL"), Some(0));
            self.session
                .progress
                .step(Object::Container, member.name(), ["Killing", "Killed"], kill)
                .map_err(Error::from)
        })
    }
}

/// Passes on the output and the exits of one container.
struct Relay {
    log: Log,
    sink: Sink,
    sender: SyncSender<Message>,
}

impl Relay {
    fn follow_log(&mut self) {
        let all = Query { tail: None, since: None, until: None };
        if let Err(error) = self.log.copy(&all, true, &mut self.sink) {
            self.log.frontend.event(Event::Failed(&error));
        }
        // If the container keeps no log and still runs, the next scan attaches to it.
        if let Some(ended) = self.log.engine.find(self.log.member.id()).ok().filter(|now| !now.state.status.is_active())
        {
            self.report_exit(ended.state.exit_code, false);
        }
    }

    /// Returns true when the container has exited for the last time, or false if the connection to
    /// its monitor ends before that.
    fn follow_monitor(&mut self, launch: &mut Launch) -> bool {
        let mut stdout = Lines::default();
        let mut stderr = Lines::default();
        while let Ok(Some(received)) = launch.client.receive() {
            // Keep reading after a write error. A container blocks if nobody reads its output.
            let mut write = |text: &[u8]| drop((self.sink)(kernel::time::now(), text));
            match received {
                Received::Output(Kind::Stderr, bytes) => stderr.push(&bytes, &mut write),
                Received::Output(_, bytes) => stdout.push(&bytes, &mut write),
                Received::Reply(Reply::Exited { code, last }) => {
                    stdout.finish(&mut write);
                    stderr.finish(&mut write);
                    self.report_exit(code, !last);
                    if last {
                        return true;
                    }
                }
                Received::Reply(_) => {}
            }
        }
        false
    }

    fn report_exit(&self, code: i32, restarts: bool) {
        self.log.frontend.event(Event::Exited { name: self.log.member.short_name(), code, restarts });
        self.send_exit(code);
    }

    fn send_exit(&self, code: i32) {
        self.sender.send(Message::Exited { service: self.log.member.service.clone(), code }).ok();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::Recorder;

    #[test]
    fn a_success_hides_neither_a_failed_start_nor_a_service_that_never_ran() {
        let options = Options {
            named: Vec::new(),
            attached: BTreeSet::new(),
            abort: Abort::OnExit,
            exit_code_from: Some("test".to_owned()),
            timeout: None,
        };
        let code = |started, cause, chosen| options.outcome(&Recorder::default(), started, cause, chosen).ok();
        assert_eq!(code(Ok(()), Some(1), Some(3)), Some(3));
        assert_eq!(code(Ok(()), Some(0), None), Some(KILLED));
        assert_eq!(code(Err(Error::new("start")), Some(0), Some(0)), None);
        assert_eq!(code(Err(Error::new("start")), Some(INTERRUPTED), None), Some(INTERRUPTED));
    }
}
