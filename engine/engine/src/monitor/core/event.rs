//! The inputs and outputs of the monitor's state machine.

use crate::container::health::Entry;
use crate::monitor::protocol::Reply;
use container::{HealthCheck, RestartPolicy};
use kernel::process::ProcessId;
use std::time::{Duration, Instant};
use text::time::Nanos;

/// The current monotonic and system time.
#[derive(Debug, Clone, Copy)]
pub struct Now {
    /// Monotonic time, for timers.
    pub clock: Instant,
    /// System time, for stored timestamps.
    pub time: Nanos,
}

/// The unique id of a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientId(pub u64);

/// The settings that the monitor's state machine needs.
#[derive(Debug, Clone, Default)]
pub struct Config {
    pub restart: RestartPolicy,
    /// The default signal for stopping the container.
    pub stop_signal: i32,
    /// Maximum duration of one run (`--timeout`).
    pub timeout: Option<Duration>,
    /// The container's health check. `None` if it has none or the check is disabled.
    pub health: Option<HealthCheck>,
    /// True if this monitor process replaces one that was killed. It then starts the container only
    /// after the restart delay.
    pub takes_over: bool,
}

/// An input to the monitor's state machine.
#[derive(Debug, Clone)]
pub enum Event {
    /// The deadline from [`super::Core::poll_timeout`] has passed.
    Tick,
    /// The command that launched the monitor wants the container started.
    Launch,
    /// [`Action::Start`] succeeded with this init process.
    Started(ProcessId),
    /// [`Action::Start`] failed.
    NotStarted {
        /// The exit code for `shoal run`: 127 if the command was not found, 126 if it is not
        /// executable, 125 for other failures, or 0 if the cause is unknown.
        code: u8,
        message: String,
    },
    /// The container's init process has exited.
    Exited {
        /// The exit code, or 128 + signal if it was killed.
        code: i32,
    },
    /// A client requests a stop without restart.
    Stop {
        client: ClientId,
        /// Overrides [`Config::stop_signal`].
        signal: Option<i32>,
        /// Time until SIGKILL; `None` waits forever.
        grace: Option<Duration>,
    },
    /// A client requests a signal for the init process.
    Signal { client: ClientId, signal: i32 },
    /// A client is about to pause the container. The monitor resumes it if the client disconnects
    /// before [`Event::Resumed`].
    Freeze { client: ClientId },
    /// A client has paused the container.
    Paused { client: ClientId },
    /// A client has resumed the container.
    Resumed { client: ClientId },
    /// [`Action::Thaw`] has resumed the paused container.
    Thawed,
    /// A client wants the container's health probed now.
    Probe { client: ClientId },
    /// The probe started by [`Action::StartProbe`] has finished. Not sent if the container exited
    /// first.
    ProbeEnded {
        /// The `execID` of the health probe in the event log, or `None` if the probe failed to
        /// start.
        id: Option<String>,
        entry: Entry,
    },
    /// A client has disconnected.
    ClientLeft {
        client: ClientId,
        /// Number of clients that are still connected.
        remaining: usize,
    },
    /// The OOM killer has killed a process in the container.
    OomKill,
    /// The final number of OOM kills of a run. `Exited` follows.
    OomKillsCounted(u64),
    /// The container must not run again, because its lease has ended or is no longer enforced.
    Fenced { reason: &'static str },
    /// The restart policy was changed.
    Policy(RestartPolicy),
    /// The state or the log could not be written. The container keeps running.
    WriteFailed { message: String },
}

/// An operation that the state machine asks the monitor's event loop to perform.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Start the container. The event loop reports the result as [`Event::Started`] or
    /// [`Event::NotStarted`].
    Start,
    /// Send a signal to the init process.
    Signal(i32),
    /// Resume the container. If it was paused, the event loop then reports [`Event::Thawed`].
    Thaw,
    /// Run the health check's command. The event loop reports the result as [`Event::ProbeEnded`].
    StartProbe,
    /// Kill the running probe and its descendants. [`Event::ProbeEnded`] still follows.
    KillProbe,
    /// Save [`super::Core::state`] to disk.
    Save(Durable),
    /// Append an event of the container to the events file.
    Emit {
        /// The event's action, such as `start`.
        action: String,
        /// Attributes in addition to the container's name, image and labels.
        attributes: Vec<(&'static str, String)>,
    },
    /// Send a reply to one client.
    Reply(ClientId, Reply),
    /// Send a reply to all clients.
    Broadcast(Reply),
}

/// Specifies whether a saved state must be synced to disk before the next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Durable {
    /// Not synced; a power failure may lose the state.
    No,
    /// Synced; the state survives a power failure.
    Yes,
}
