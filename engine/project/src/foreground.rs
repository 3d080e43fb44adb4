//! `compose up` without `--detach`: prints the containers' output, and stops them on Ctrl-C.

use super::lifecycle::{KILLED, Timeout, exit_code};
use super::logs;
use super::member::Member;
use super::order;
use super::parallel::{self, locked};
use super::printer::{PrefixFlags, Printer, Printers, RESCAN, Starts};
use super::session::{OneOffs, Session};
use super::watch::Watch;
use crate::commands::container::{explain, warn};
use crate::error::Error;
use compose::graph::Graph;
use engine::container::record::Status;
use engine::host::monitor::client::Received;
use engine::log::{Lines, Query};
use engine::monitor::protocol::{Kind, Reply};
use engine::{Engine, EngineError, Launch, Streams};
use std::collections::{BTreeSet, HashSet};
use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread::Scope;
use tokio::signal::unix::{SignalKind, signal};

/// Exit code after Ctrl-C: 128 + SIGINT.
const INTERRUPTED: i32 = 130;
/// Capacity of the message queue. A full queue only makes the sending thread wait.
const MESSAGES_MAX: usize = 64;

/// Selects which container exits make `up` stop the whole project.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Abort {
    Never,
    OnFailure,
    OnExit,
}

/// The options of a foreground `up`.
#[derive(Debug)]
pub(super) struct Options {
    /// The services on the command line, or none for the whole project.
    pub(super) named: Vec<String>,
    /// The services whose output is printed.
    pub(super) attached: BTreeSet<String>,
    pub(super) abort: Abort,
    pub(super) exit_code_from: Option<String>,
    pub(super) timeout: Timeout,
    pub(super) prefix: PrefixFlags,
    pub(super) timestamps: bool,
}

impl Options {
    /// Returns true if the command waits for the containers of `service` to exit.
    fn watches(&self, service: &str) -> bool {
        self.attached.is_empty() || self.attached.contains(service) || self.exit_code_from.as_deref() == Some(service)
    }

    /// Returns the command's exit code. `cause` is the code of the event that stopped the project,
    /// and `chosen` that of the `--exit-code-from` service. The success of one container hides
    /// neither that another one could not be `started`, nor that the chosen one never ran.
    fn outcome(&self, started: Result<(), Error>, cause: Option<i32>, chosen: Option<i32>) -> Result<i32, Error> {
        if cause != Some(INTERRUPTED) {
            started?;
        }
        let (Some(service), None) = (&self.exit_code_from, chosen) else { return Ok(chosen.or(cause).unwrap_or(0)) };
        warn(&[format!(
            "service {service:?} did not run; with `up --exit-code-from {service} {service}`, the exits of other \
             services do not stop the project"
        )]);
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

/// The activity of the command's worker thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Starting,
    Running,
    Stopping,
    Stopped,
}

struct Foreground<'a> {
    session: &'a Session<'a>,
    graph: &'a Graph,
    options: &'a Options,
    printers: Mutex<Printers>,
    /// The ids of the containers that this command is attached to, or is about to start.
    watched: Mutex<HashSet<String>>,
    /// The ids of the containers that this command began with or has followed since.
    known: Mutex<HashSet<String>>,
    sender: SyncSender<Message>,
}

/// Starts `members` and stays attached until they have exited or the user interrupts. With a
/// `watch`, the stage stays [`Stage::Starting`] until the user interrupts.
pub(super) fn run(
    session: &Session<'_>,
    graph: &Graph,
    members: &[Member],
    options: &Options,
    watch: Option<Watch>,
) -> Result<ExitCode, Error> {
    let attached: Vec<Member> =
        members.iter().filter(|member| options.attached.contains(&member.service)).cloned().collect();
    println!("Attaching to {}", attached.iter().map(Member::short_name).collect::<Vec<_>>().join(", "));
    let (sender, messages) = mpsc::sync_channel(MESSAGES_MAX);
    forward_signals(sender.clone())?;
    let printers = Mutex::new(Printers::new(session, options.prefix, options.timestamps, &attached));
    let known = Mutex::new(members.iter().map(|member| member.id().to_owned()).collect());
    let foreground = Foreground { session, graph, options, printers, watched: Mutex::default(), known, sender };
    let starts = Starts::from_now(session)?;
    foreground.attach_to_running(false)?;
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let launch = |member: &Member| foreground.launch(member);
            let started = order::start(session, graph, members, &launch)
                .inspect(|()| super::up::warn_of_faulty_routes(session, members))
                .and_then(|()| watch.map_or(Ok(()), |watch| watch.run(session, &launch)));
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
    ) -> Result<ExitCode, Error> {
        let mut stage = Stage::Starting;
        // `code` is set by the first Ctrl-C or container exit that stops the project. `chosen_code`
        // is the exit code of the `--exit-code-from` service, and takes precedence.
        let (mut code, mut chosen_code, mut interrupts) = (None, None, 0);
        let (mut awaits_start, mut started) = (false, Ok(()));
        loop {
            let mut rescan = starts.any()? | std::mem::take(&mut awaits_start);
            match messages.recv_timeout(RESCAN) {
                Ok(Message::Interrupt) => {
                    interrupts += 1;
                    code.get_or_insert(INTERRUPTED);
                    match interrupts {
                        1 => eprintln!("Gracefully Stopping... press Ctrl+C again to force"),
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
                        eprintln!("Aborting on container exit...");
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
                return self.options.outcome(started, code, chosen_code).map(exit_code);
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
                self.follow_log(member);
            } else if member.is_up() && !is_starting {
                // Attaching fails if the container has exited since it was listed.
                if let Ok(launch) = self.session.engine.attach(member.id(), self.streams(&member)) {
                    self.watch(&member, launch, false);
                }
            }
        }
        Ok(awaits_start)
    }

    /// Starts a thread that prints the log of a container that another command has created, and
    /// reports its exit. Attaching would miss the first output.
    fn follow_log(&self, member: Member) {
        locked(&self.known).insert(member.id().to_owned());
        locked(&self.watched).insert(member.id().to_owned());
        let printer = locked(&self.printers).printer(&member);
        let (engine, sender) = (self.session.engine.clone(), self.sender.clone());
        std::thread::spawn(move || {
            let all = Query { tail: None, since: None, until: None };
            if let Err(error) = logs::copy(&engine, &member, &all, true, &printer, &mut std::io::stdout()) {
                error.report();
            }
            // If the container keeps no log and still runs, the next scan attaches to it.
            if let Some(ended) = engine.find(member.id()).ok().filter(|now| !now.state.status.is_active()) {
                let code = ended.state.exit_code;
                println!("{} exited with code {code}", member.short_name());
                sender.send(Message::Exited { service: member.service.clone(), code }).ok();
            }
            sender.send(Message::Disconnected(member.id().to_owned())).ok();
        });
    }

    fn streams(&self, member: &Member) -> Streams {
        let printed = self.options.attached.contains(&member.service);
        Streams { stdin: false, stdout: printed, stderr: printed, size: None }
    }

    /// Starts a thread that relays the container's output and exits. `cleans_up` is true if this
    /// command started the container and must therefore release its resources.
    fn watch(&self, member: &Member, mut launch: Launch, cleans_up: bool) {
        locked(&self.watched).insert(member.id().to_owned());
        let printer = locked(&self.printers).printer(member);
        let (engine, member, sender): (Engine, _, _) =
            (self.session.engine.clone(), member.clone(), self.sender.clone());
        let needs_code = self.options.abort != Abort::Never;
        std::thread::spawn(move || {
            if !relay(&member, &mut launch, &printer, &sender) && needs_code {
                let code = engine.wait(member.id()).unwrap_or(KILLED);
                sender.send(Message::Exited { service: member.service.clone(), code }).ok();
            }
            if cleans_up && let Err(error) = engine.after_end(launch) {
                explain(error).report();
            }
            sender.send(Message::Disconnected(member.id().to_owned())).ok();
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
        parallel::each(&members, |member| {
            let kill = || self.session.engine.stop(member.id(), Some("KILL"), Some(0));
            self.session.progress.step("Container", member.name(), ["Killing", "Killed"], kill).map_err(explain)
        })
    }
}

/// Prints a container's output and reports its exits, until it has exited for the last time.
/// Returns false if the connection to its monitor ends before that.
fn relay(member: &Member, launch: &mut Launch, printer: &Printer, sender: &SyncSender<Message>) -> bool {
    // Ignore write errors, such as a closed stdout, and keep reading. The container would block if
    // nobody read its output.
    let mut print = |text: &[u8]| crate::output::write(|out| printer.write(out, kernel::time::now(), text));
    let (mut stdout, mut stderr) = (Lines::default(), Lines::default());
    while let Ok(Some(received)) = launch.client.receive() {
        match received {
            Received::Output(Kind::Stderr, bytes) => stderr.push(&bytes, &mut print),
            Received::Output(_, bytes) => stdout.push(&bytes, &mut print),
            Received::Reply(Reply::Exited { code, last }) => {
                stdout.finish(&mut print);
                stderr.finish(&mut print);
                println!("{} exited with code {code}{}", member.short_name(), if last { "" } else { " (restarting)" });
                sender.send(Message::Exited { service: member.service.clone(), code }).ok();
                if last {
                    return true;
                }
            }
            Received::Reply(_) => {}
        }
    }
    false
}

/// Sends [`Message::Interrupt`] for each SIGINT and SIGTERM. This uses handlers and not a blocked
/// signal mask, because the monitors of the containers would inherit the mask.
fn forward_signals(sender: SyncSender<Message>) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        loop {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            });
            if sender.send(Message::Interrupt).is_err() {
                return;
            }
        }
    });
    Ok(())
}
