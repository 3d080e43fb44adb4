//! Runs `shoal-backup` as a child process.

use crate::{Action, Error, ErrorKind, Event, Hook, Message, Outcome, Phase, Request};
use kernel::sync::locked;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

/// Maximum length of a message. A list of 100,000 snapshots fits.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// Ends requests from another thread. Clones share one state.
#[derive(Debug, Clone, Default)]
pub struct Cancel(Arc<Mutex<Children>>);

#[derive(Debug, Default)]
struct Children {
    is_cancelled: bool,
    /// The pidfd of each running child.
    running: Vec<std::sync::Weak<OwnedFd>>,
}

impl Cancel {
    /// Makes [`run`] fail with `ErrorKind::Cancelled`, now and in later calls. The child first
    /// ends the hook `before`, thaws the containers, runs the hook `after` and removes its lock.
    pub fn cancel(&self) {
        let mut children = locked(&self.0);
        children.is_cancelled = true;
        for child in children.running.iter().filter_map(std::sync::Weak::upgrade) {
            // The child may have ended already.
            let _ = kernel::process::pidfd_send_signal(child.as_fd(), libc::SIGTERM);
        }
    }

    /// Returns true once [`Self::cancel`] was called on this value or on a clone.
    pub fn is_cancelled(&self) -> bool {
        locked(&self.0).is_cancelled
    }

    /// Returns a guard that cancels when it is dropped, for a future that waits for [`run`].
    pub fn on_drop(&self) -> impl Send + Sync + use<> {
        struct Guard(Cancel);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.cancel();
            }
        }
        Guard(self.clone())
    }

    /// Signals `child` on cancellation, for as long as the result lives.
    fn watch(&self, child: &Child) -> io::Result<Arc<OwnedFd>> {
        let pidfd = Arc::new(kernel::process::pidfd_open(child.id().cast_signed())?);
        let mut children = locked(&self.0);
        children.running.retain(|child| child.strong_count() > 0);
        children.running.push(Arc::downgrade(&pidfd));
        if children.is_cancelled { Err(io::ErrorKind::Interrupted.into()) } else { Ok(pidfd) }
    }
}

/// Finds `shoal-backup`: by `SHOAL_BACKUP`, next to this program, or in `PATH`.
pub fn program() -> Result<PathBuf, Error> {
    engine::host::container::helper("shoal-backup", "SHOAL_BACKUP")
        .map_err(|error| Error::failed("start shoal-backup", &error))
}

/// Runs a request to its end. The child ends too if the calling thread or process dies.
pub fn run(request: &Request, cancel: &Cancel, mut on_event: impl FnMut(Event)) -> Result<Outcome, Error> {
    let mut command = Command::new(program()?);
    // In a group of its own, the child can clean up after Ctrl-C has ended the caller.
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
    // Trees hold times as text, and must not depend on the host's zone.
    command.env("TZ", "UTC0");
    kernel::child::end_with_thread(&mut command);
    let mut child = command.spawn().map_err(|error| Error::failed("start shoal-backup", &error))?;
    // Its size depends on the volumes and snapshots, and a failed backup can be repeated.
    kernel::memory::kill_first(child.id());
    let mut is_capturing = false;
    let answer = converse(&mut child, request, cancel, &mut |event| {
        if let Event::Progress { phase, .. } = &event {
            is_capturing = *phase == Phase::Capturing;
        }
        on_event(event);
    });
    if answer.is_err() {
        let _ = kernel::process::send_signal(child.id().cast_signed(), libc::SIGTERM);
    }
    let status = child.wait();
    // A child that was killed between the hooks has not undone the work of `before`.
    if is_capturing
        && status.as_ref().is_ok_and(|status| status.signal().is_some())
        && let Action::BackUp { roots, after: Some(Hook { container, command }), .. } = &request.action
        && let Err(error) =
            engine::Engine::open_existing(&roots.into()).run_hook(container, "after", command, &|| false)
    {
        on_event(Event::Warning(text::error::chain(&error)));
    }
    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
    match answer {
        Ok(Some(result)) => result,
        _ if cancel.is_cancelled() => Err(Error::new(ErrorKind::Cancelled, "the request was cancelled")),
        Ok(None) => Err(Error::new(ErrorKind::Other, format!("shoal-backup ended without a result ({status})"))),
        Err(error) => Err(Error::failed("talk to shoal-backup", &error)),
    }
}

fn converse(
    child: &mut Child,
    request: &Request,
    cancel: &Cancel,
    on_event: &mut dyn FnMut(Event),
) -> io::Result<Option<Result<Outcome, Error>>> {
    let _watched = cancel.watch(child)?;
    let (Some(mut input), Some(output)) = (child.stdin.take(), child.stdout.take()) else { return Ok(None) };
    input.write_all(&serde_json::to_vec(request)?)?;
    drop(input);
    let mut output = BufReader::new(output);
    loop {
        let mut line = Vec::new();
        if output.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Ok(None);
        }
        match serde_json::from_slice(&line)? {
            Message::Event(event) => on_event(event),
            Message::Done(outcome) => return Ok(Some(Ok(*outcome))),
            Message::Failed(error) => return Ok(Some(Err(error))),
        }
    }
}
