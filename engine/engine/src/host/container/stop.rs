//! `stop`, `kill`, `restart`, `pause`, `unpause` and `wait`. These commands work through the
//! container's monitor.

use super::run_runtime;
use super::{Container, Engine};
use crate::container::record::{State, Status};
use crate::container::stop::{signal, stop_signal, timeout_ms};
use crate::error::EngineError;
use crate::host::monitor::client::{Client, ReplyOutcome};
use crate::host::monitor::lock;
use crate::monitor::protocol::{Reply, Request};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::time::{Duration, Instant};

/// How long to wait for a container's monitor process to finish and release its lock file after it
/// has reported the container's exit.
const SETTLE: Duration = Duration::from_secs(5);
/// How long to wait for a container's monitor process to exit after telling it that the container's
/// resources have been released.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a container's newly started monitor process to listen on its control
/// socket.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a reply from a container's monitor process. `stop` waits this long in
/// addition to the stop timeout, then considers the monitor hung and kills it.
pub(super) const ANSWER: Duration = Duration::from_secs(10);
/// How long `stop` waits for a monitor process that is suspended by SIGSTOP or a debugger. After
/// that, it kills the monitor and stops the container directly.
const STOPPED: Duration = Duration::from_secs(2);
/// Interval at which a command that waits for a reply from a container's monitor process wakes up
/// to check its deadline.
const ANSWER_POLL: Duration = Duration::from_millis(200);
/// Interval between attempts to connect to the control socket of a container's monitor process.
const CONNECT_POLL: Duration = Duration::from_millis(2);

impl Engine {
    /// Stops a container with its stop signal, followed by SIGKILL after `timeout_s` (-1 waits
    /// forever). Succeeds if it is already stopped.
    pub fn stop(&self, name: &str, signal_text: Option<&str>, timeout_s: Option<i64>) -> Result<(), EngineError> {
        let signal = signal_text.map(signal).transpose()?;
        let container = self.find(name)?;
        let timeout = timeout_ms(&container, timeout_s)?;
        let mut answered = None;
        if container.monitored && container.state.status.is_active() {
            // Do not hold the container's lock while waiting for it to stop, so that a second
            // `stop` with a shorter timeout is not blocked.
            let response = self.request_stop(&container, signal, timeout)?;
            if response.is_some() {
                self.settle(&container);
            }
            answered = Some(response);
        }
        let mut locked = match self.lock(container.id()) {
            // Another command, such as the `--rm` cleanup, removed the container after it stopped.
            // The stop has succeeded.
            Err(EngineError::NoSuchContainer { .. }) => return Ok(()),
            other => other?,
        };
        if (locked.container.abandoned || crate::boot::is_down(&locked.container)) && !locked.is_active() {
            // The container has already exited and its monitor is dead. Still record that the user
            // stopped it, so that the `unless-stopped` policy does not start it at the next boot.
            locked.container.state.stopped_by_hand = true;
            locked.save_state()?;
        }
        let promise = match (locked.is_active(), answered) {
            // The container is not running and this command did not ask its monitor to stop it.
            // Just release any resources left from its last run.
            (false, None) => return self.release_resources(&locked.container),
            (false, Some(promise)) => promise,
            // The monitor stopped the container as requested. It is running only because another
            // command has started it again since, so leave it alone.
            (true, Some(Some(_))) => return Ok(()),
            // The monitor process died before completing our stop request, and the container now
            // runs under a new monitor. Send the stop request to that one.
            (true, Some(None)) if locked.container.state.monitor != container.state.monitor => {
                self.stop_locked(&locked.container, signal, timeout)?
            }
            (true, Some(None)) => {
                self.without_monitor(&locked.container, signal, timeout)?;
                None
            }
            (true, None) => self.stop_locked(&locked.container, signal, timeout)?,
        };
        let container = self.load(locked.container.id())?;
        self.release_resources(&container)?;
        self.event(&container.record, "stop", &[]);
        if container.record.config.remove {
            self.remove_locked(locked, false)?;
        }
        drop(promise);
        Ok(())
    }

    /// Stops a container whose lock the caller holds, and waits until it has exited.
    ///
    /// The caller must release the container's resources and only then drop the returned guard. If
    /// the caller is killed first, the container's monitor process releases them instead.
    pub(super) fn stop_locked(
        &self,
        container: &Container,
        signal: Option<i32>,
        timeout_ms: Option<u64>,
    ) -> Result<Option<CleanupGuard>, EngineError> {
        let promise = self.request_stop(container, signal, timeout_ms)?;
        if promise.is_some() {
            self.settle(container);
        }
        self.without_monitor(container, signal, timeout_ms)?;
        Ok(promise)
    }

    /// Asks the container's monitor process to send SIGKILL, and returns without waiting for the
    /// exit. The caller must release the container's resources before dropping the returned guard.
    /// Returns `None` if the monitor is unreachable.
    pub(super) fn kill_at_once(&self, container: &Container) -> Option<CleanupGuard> {
        let mut client = Client::connect(&container.run).ok()?;
        let stop = Request::Stop { signal: Some(libc::SIGKILL), timeout_ms: Some(0) };
        client.send(&Request::CleanupIsMine).and_then(|()| client.send(&stop)).ok()?;
        Some(CleanupGuard(client))
    }

    /// Asks the container's monitor process to stop the container, and waits until the container
    /// has exited. Returns `None` if the monitor is unreachable, hangs or is killed.
    fn request_stop(
        &self,
        container: &Container,
        signal: Option<i32>,
        timeout_ms: Option<u64>,
    ) -> Result<Option<CleanupGuard>, EngineError> {
        let Some(mut client) = reach(container) else { return Ok(None) };
        let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
        let requested =
            client.send(&Request::CleanupIsMine).and_then(|()| client.send(&Request::Stop { signal, timeout_ms }));
        // Sending the stop request fails if the monitor process is already exiting. Ignore that
        // error, because the monitor's last replies can still be read from the socket.
        requested.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) }).map_err(speak())?;
        if container.state.status == Status::Paused {
            // The container is paused. Resume it, because frozen processes cannot handle the stop
            // signal.
            match self.runtime_command(container, "resume") {
                Err(error) if lock::is_held(&container.run) && !self.is_thawed(container) => {
                    return Err(error);
                }
                _ => {}
            }
        }
        let patience = timeout_ms.and_then(|timeout| ANSWER.checked_add(Duration::from_millis(timeout)));
        let deadline = patience.and_then(|patience| Instant::now().checked_add(patience));
        let mut stopped = None;
        loop {
            match client.reply_within(ANSWER_POLL).map_err(speak())? {
                ReplyOutcome::Received(Reply::Exited { last: true, .. } | Reply::Failed { .. }) => {
                    return Ok(Some(CleanupGuard(client)));
                }
                ReplyOutcome::Closed => {
                    lock::await_free(&container.run, SETTLE);
                    let killed =
                        self.load(container.id()).is_ok_and(|now| !now.monitored && now.state.status.is_active());
                    // The monitor closed the connection. If the saved state still says that the
                    // container is running, the monitor was killed. Return `None` in that case, so
                    // that the caller stops the container directly.
                    return Ok((!killed).then_some(CleanupGuard(client)));
                }
                ReplyOutcome::Received(_) => {}
                ReplyOutcome::TimedOut => {
                    let at = Instant::now();
                    let since = container.state.monitor.is_stopped().then(|| *stopped.get_or_insert(at));
                    if since.is_none() {
                        stopped = None;
                    }
                    if since.is_some_and(|since| at >= since + STOPPED) || deadline.is_some_and(|due| at >= due) {
                        return Ok(None);
                    }
                }
            }
        }
    }

    /// Waits briefly and returns true if the container is no longer paused. Used after a failed
    /// `resume`, because the container's monitor may have been resuming it at the same time.
    fn is_thawed(&self, container: &Container) -> bool {
        let deadline = Instant::now() + STOPPED;
        while Instant::now() < deadline {
            match self.load(container.id()) {
                Ok(now) if now.state.status == Status::Paused => std::thread::sleep(CONNECT_POLL),
                _ => return true,
            }
        }
        false
    }

    /// Waits until the container's monitor process has finished and no longer writes the
    /// container's state files.
    pub(super) fn settle(&self, container: &Container) {
        lock::await_free(&container.run, SETTLE);
    }

    /// Stops a container directly because its monitor process is dead or hung. Does nothing if the
    /// container is already recorded as exited. Only the monitor could collect the real exit code,
    /// so 128 plus the number of the last signal sent is recorded instead.
    fn without_monitor(
        &self,
        container: &Container,
        signal: Option<i32>,
        timeout_ms: Option<u64>,
    ) -> Result<(), EngineError> {
        let now = self.load(container.id())?;
        if now.monitored
            && let Some(handle) = now.state.monitor.open()
        {
            // The container's monitor process is alive but did not answer the stop request. Kill
            // it, so that we can stop the container directly.
            kernel::process::pidfd_send_signal(handle.as_fd(), libc::SIGKILL).ok();
            lock::await_free(&container.run, SETTLE);
        } else if !now.state.status.is_active() {
            return Ok(());
        }
        // If the monitor process was already dead, stop the container gracefully. If the monitor
        // was hung instead, the stop timeout has already been spent waiting for it, so send SIGKILL
        // right away.
        let is_graceful = !now.monitored && timeout_ms != Some(0);
        let exit_code = 128 + self.end_process(&now, is_graceful, signal, timeout_ms)?;
        let mut state = now.state;
        state.status = Status::Exited;
        state.stopped_by_hand = true;
        state.exit_code = exit_code;
        state.finished = kernel::time::now();
        state.save(&container.data, &container.run)?;
        Ok(())
    }

    /// Terminates the init process of a container that has no monitor, and returns the last signal
    /// sent. If `is_graceful` is true, the stop is graceful: the stop signal comes first, and
    /// SIGKILL follows after `timeout_ms`. Otherwise SIGKILL is sent immediately.
    pub(super) fn end_process(
        &self,
        container: &Container,
        is_graceful: bool,
        signal: Option<i32>,
        timeout_ms: Option<u64>,
    ) -> Result<i32, EngineError> {
        let Some(handle) = container.state.process.open() else { return Ok(libc::SIGKILL) };
        if container.state.status == Status::Running {
            self.thaw_leftover(container);
        }
        if is_graceful {
            if container.state.status == Status::Paused {
                self.runtime_command(container, "resume")?;
            }
            let signal = signal.map_or_else(|| stop_signal(container), Ok)?;
            kernel::process::pidfd_send_signal(handle.as_fd(), signal).ok();
            if kernel::poll::readable(handle.as_fd(), timeout_ms.map(Duration::from_millis)) {
                return Ok(signal);
            }
        }
        kernel::process::pidfd_send_signal(handle.as_fd(), libc::SIGKILL).ok();
        kernel::poll::readable(handle.as_fd(), Some(ANSWER));
        Ok(libc::SIGKILL)
    }

    /// Sends a signal to a container's init process.
    pub fn kill(&self, name: &str, signal_text: &str) -> Result<(), EngineError> {
        let signal = signal(signal_text)?;
        let container = self.find(name)?;
        if container.state.status == Status::Restarting && [libc::SIGKILL, stop_signal(&container)?].contains(&signal) {
            // The container is waiting to be restarted, so it has no process to signal. Stop it
            // instead, which cancels the restart.
            self.stop(container.id(), None, Some(0))?;
            self.event(&container.record, "kill", &[("signal", &signal.to_string())]);
            return Ok(());
        }
        if !container.state.status.is_active() || container.state.status == Status::Restarting {
            return Err(container.state_error("is not running"));
        }
        let response = match Client::connect(&container.run) {
            Ok(mut client) => {
                client.send(&Request::Signal { signal }).and_then(|()| client.reply_within(ANSWER)).and_then(|word| {
                    match word {
                        ReplyOutcome::Received(_)
                            if signal == libc::SIGKILL && container.state.status == Status::Running =>
                        {
                            // After a SIGKILL, wait for the container to exit, as `docker kill`
                            // does. The user's next command then sees it as exited.
                            await_end(&mut client);
                            Ok(true)
                        }
                        ReplyOutcome::Received(_) => Ok(true),
                        ReplyOutcome::Closed => Ok(false),
                        // The container's monitor process did not answer, so it is suspended or
                        // hung. Send the signal to the container's init process directly.
                        ReplyOutcome::TimedOut => container.state.process.signal(signal).map(|()| true),
                    }
                })
            }
            Err(_) => container.state.process.signal(signal).map(|()| true),
        };
        match response {
            Ok(true) => {}
            Err(error) if !is_gone(&error) => {
                return Err(EngineError::io(format!("signal container {}", container.name()))(error));
            }
            _ => return Err(container.state_error("is not running")),
        }
        if container.state.status == Status::Paused && signal == libc::SIGKILL {
            ignore_exit(&container, self.runtime_command(&container, "resume"))?;
        }
        self.event(&container.record, "kill", &[("signal", &signal.to_string())]);
        Ok(())
    }

    /// Stops a container and starts it again. Holds the container's lock throughout, so that
    /// neither the `--rm` cleanup nor another command can remove the container in between.
    pub fn restart(
        &self,
        name: &str,
        signal_text: Option<&str>,
        timeout_s: Option<i64>,
    ) -> Result<Vec<String>, EngineError> {
        let signal = signal_text.map(signal).transpose()?;
        let mut locked = self.lock(name)?;
        let mut promise = None;
        if locked.is_active() {
            let timeout_ms = timeout_ms(&locked.container, timeout_s)?;
            promise = self.stop_locked(&locked.container, signal, timeout_ms)?;
            self.event(&locked.container.record, "stop", &[]);
            locked.container = self.load(locked.container.id())?;
        }
        let launch = self.launch(locked, None)?;
        drop(promise);
        self.event(&launch.container.record, "restart", &[]);
        Ok(launch.warnings)
    }

    /// Freezes all processes of a container.
    pub fn pause(&self, name: &str) -> Result<(), EngineError> {
        let locked = self.lock(name)?;
        match locked.container.state.status {
            Status::Running => {}
            Status::Paused => return Err(locked.container.state_error("is already paused")),
            _ => return Err(locked.container.state_error("is not running")),
        }
        self.runtime_command(&locked.container, "pause")
            .and_then(|()| self.notify_paused(&locked.container, true))
            .map_err(|error| explain_exit(&locked.container, error))?;
        self.event(&locked.container.record, "pause", &[]);
        Ok(())
    }

    /// Pauses a container temporarily. The monitor resumes it when the returned connection closes,
    /// even if this process is killed. Returns `None` if the container is no longer running.
    pub(super) fn freeze(&self, name: &str) -> Result<Option<Client>, EngineError> {
        let locked = self.lock(name)?;
        let container = &locked.container;
        if container.state.status != Status::Running {
            return Ok(None);
        }
        ignore_exit(container, self.freeze_running(container))
    }

    fn freeze_running(&self, container: &Container) -> Result<Client, EngineError> {
        let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
        let mut client = connect_monitor(container)?;
        // Ask the monitor to unpause the container if this process dies.
        client.send(&Request::ThawAfterMe).map_err(speak())?;
        client.reply_within(ANSWER).map_err(speak())?;
        // The monitor unpauses the container once all copies of the `client` socket are closed.
        // Give the `shoal-runtime pause` child a copy, in case this command is killed while the
        // child is running. Without the copy, the monitor could unpause first, the child would
        // pause afterwards, and the container would stay frozen.
        let held = client.stream().try_clone().map_err(speak())?;
        self.runtime_command_with(container, "pause", Stdio::from(OwnedFd::from(held)))?;
        client.send(&Request::Paused { paused: true }).map_err(speak())?;
        refused(container, &client.reply_within(ANSWER).map_err(speak())?)?;
        self.event(&container.record, "pause", &[]);
        Ok(client)
    }

    /// Resumes a container paused by [`Engine::freeze`].
    pub(super) fn thaw(&self, name: &str, mut client: Client) -> Result<(), EngineError> {
        let locked = match self.lock(name) {
            Err(EngineError::NoSuchContainer { .. }) => return Ok(()),
            locked => locked?,
        };
        if locked.container.state.status != Status::Paused {
            // Nothing is left to do, because the container has been resumed or has exited since it
            // was paused.
            return Ok(());
        }
        ignore_exit(&locked.container, self.runtime_command(&locked.container, "resume"))?;
        let speak = || EngineError::io(format!("send a request to the monitor of {}", locked.container.name()));
        let notified = client.send(&Request::Paused { paused: false }).and_then(|()| client.reply_within(ANSWER));
        ignore_exit(&locked.container, notified.map_err(speak()))?;
        self.event(&locked.container.record, "unpause", &[]);
        Ok(())
    }

    /// Resumes all processes of a paused container.
    pub fn unpause(&self, name: &str) -> Result<(), EngineError> {
        let locked = self.lock(name)?;
        match (locked.container.state.status, self.runtime_command(&locked.container, "resume")) {
            // The runtime resumed the container, so it really was paused. Ignore the saved status:
            // it may not say `Paused` if the disk was full when the container was paused.
            (_, Ok(())) => {}
            (Status::Paused, Err(error)) => return Err(explain_exit(&locked.container, error)),
            _ => return Err(locked.container.state_error("is not paused")),
        }
        ignore_exit(&locked.container, self.notify_paused(&locked.container, false))?;
        self.event(&locked.container.record, "unpause", &[]);
        Ok(())
    }

    fn notify_paused(&self, container: &Container, paused: bool) -> Result<(), EngineError> {
        if !container.monitored {
            // The container's monitor process normally saves the status in `state.json`. It is
            // dead, so save the status here.
            let status = if paused { Status::Paused } else { Status::Running };
            let state = State { status, ..container.state.clone() };
            return Ok(state.save_with(&container.data, &container.run, Some(kernel::file::Unsynced::UntilReboot))?);
        }
        let speak = || EngineError::io(format!("send a request to the monitor of {}", container.name()));
        let mut client = Client::connect(&container.run).map_err(speak())?;
        client.send(&Request::Paused { paused }).map_err(speak())?;
        refused(container, &client.reply_within(ANSWER).map_err(speak())?)
    }

    /// Waits for a container to exit and returns its exit code. Returns immediately if it is not
    /// running.
    pub fn wait(&self, name: &str) -> Result<i32, EngineError> {
        let container = self.find(name)?;
        if !container.state.status.is_active() {
            return Ok(container.state.exit_code);
        }
        if let Ok(mut client) = Client::connect(&container.run) {
            while let Ok(Some(reply)) = client.reply() {
                if let Reply::Exited { code, .. } = reply {
                    return Ok(code);
                }
            }
        }
        // The monitor reported no exit, perhaps because it was killed. Wait for the container's
        // process directly. This cannot provide the exit code, because we are not the parent of
        // that process.
        if let Some(handle) = container.state.process.open() {
            kernel::poll::readable(handle.as_fd(), None);
        }
        let state = self.load(container.id())?.state;
        Ok(if state.status.is_active() { super::takeover::LOST_CODE } else { state.exit_code })
    }

    /// Runs a runtime subcommand, such as `pause`, on a container.
    pub(super) fn runtime_command(&self, container: &Container, verb: &str) -> Result<(), EngineError> {
        self.runtime_command_with(container, verb, Stdio::null())
    }

    fn runtime_command_with(&self, container: &Container, verb: &str, stdin: Stdio) -> Result<(), EngineError> {
        run_runtime(
            self.runtime_process()?.args([verb, container.id()]).stdin(stdin),
            format!("{verb} container {}", container.name()),
        )
    }
}

/// A connection to a container's monitor, held while this command releases the container's
/// resources. Dropping the guard tells the monitor that the cleanup is done. If this process is
/// killed first, the monitor does the cleanup itself.
#[derive(Debug)]
#[must_use]
pub(super) struct CleanupGuard(pub(super) Client);

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        if self.0.send(&Request::Cleaned).is_ok() {
            // The monitor process exits after receiving `Cleaned`. Wait until it closes the
            // connection, so that it is gone by the time this command returns.
            while let Ok(ReplyOutcome::Received(_)) = self.0.reply_within(EXIT_TIMEOUT) {}
        }
    }
}

/// Replaces the error of an operation if the container has exited since its state was read.
pub(super) fn explain_exit(container: &Container, error: EngineError) -> EngineError {
    if container.state.process.is_ending() { container.state_error("is not running") } else { error }
}

/// Turns the failure of a step into `None` if the container has exited since its state was read.
pub(super) fn ignore_exit<T>(container: &Container, result: Result<T, EngineError>) -> Result<Option<T>, EngineError> {
    match result {
        Err(_) if container.state.process.is_ending() => Ok(None),
        result => result.map(Some),
    }
}

/// Connects to the monitor of a running container.
pub(super) fn connect_monitor(container: &Container) -> Result<Client, EngineError> {
    Client::connect(&container.run).map_err(|error| match error.kind() {
        std::io::ErrorKind::ConnectionRefused | std::io::ErrorKind::NotFound => explain_exit(
            container,
            container.state_error("has lost its monitor: `shoal restart` it, or `shoal rm -f` it"),
        ),
        _ => EngineError::io(format!("send a request to the monitor of {}", container.name()))(error),
    })
}

/// Waits up to [`ANSWER`] for the monitor to report the container's exit. Ignores errors.
fn await_end(client: &mut Client) {
    let deadline = Instant::now() + ANSWER;
    while Instant::now() < deadline {
        match client.reply_within(ANSWER_POLL) {
            Ok(ReplyOutcome::TimedOut) => {}
            Ok(ReplyOutcome::Received(Reply::Exited { .. }) | ReplyOutcome::Closed) | Err(_) => return,
            Ok(ReplyOutcome::Received(_)) => {}
        }
    }
}

/// Returns an error if `word`, the monitor's reply to a pause notification, is a refusal. A monitor
/// that refuses also resumes the container, so the caller need not undo the pause.
fn refused(container: &Container, word: &ReplyOutcome) -> Result<(), EngineError> {
    match word {
        ReplyOutcome::Received(Reply::Refused { message }) => Err(container.state_error(message.clone())),
        _ => Ok(()),
    }
}

/// Connects to the container's monitor process, retrying while that process starts up. Returns
/// `None` if there is no monitor or it cannot be reached.
fn reach(container: &Container) -> Option<Client> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        if let Ok(client) = Client::connect(&container.run) {
            return Some(client);
        }
        if !lock::is_held(&container.run) || Instant::now() >= deadline {
            return None;
        }
        std::thread::sleep(CONNECT_POLL);
    }
}

/// Returns true if the error means that the peer or target process has exited.
fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset | io::ErrorKind::NotFound)
        || error.raw_os_error() == Some(libc::ESRCH)
}
