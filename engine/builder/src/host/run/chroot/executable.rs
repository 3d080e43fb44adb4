//! Imitates the link `/proc/self/exe` for steps that have no `/proc`.
//!
//! Go, Java, rustc and every program with `$ORIGIN` in its library path read that link to find
//! their own files, and do not start without it.

use super::super::watch::TICK;
use kernel::readlink::{Call, Listener};
use nix::poll::{PollFd, PollFlags, PollTimeout};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::mpsc;

const LINK: &[u8; 15] = b"/proc/self/exe\0";

/// Runs `work` on another thread, and answers for the processes that it starts below `root`. If the
/// kernel does not allow that, `work` runs without the link.
pub(super) fn serving<T: Send>(root: &Path, work: impl FnOnce() -> T + Send) -> io::Result<T> {
    let root = root.canonicalize()?;
    let (sender, receiver) = mpsc::sync_channel(1);
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("run".to_owned()).spawn_scoped(scope, move || {
            sender.send(Listener::intercept()).ok();
            work()
        })?;
        if let Ok(Ok(listener)) = receiver.recv() {
            while !thread.is_finished() {
                if let Some(Ok(call)) = is_waiting(&listener).then(|| listener.receive()) {
                    listener.answer(call, write_target(call, &root)).ok();
                }
            }
        }
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

fn is_waiting(listener: &Listener) -> bool {
    let mut waited = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
    nix::poll::poll(&mut waited, PollTimeout::try_from(TICK).unwrap_or(PollTimeout::ZERO)).is_ok()
        && waited[0].revents().is_some_and(|events| events.contains(PollFlags::POLLIN))
}

/// Writes the caller's program into its buffer if it asks for the link. Returns the length.
fn write_target(call: Call, root: &Path) -> Option<u16> {
    let memory = File::options().read(true).write(true).open(format!("/proc/{}/mem", call.thread)).ok()?;
    let mut path = [0; LINK.len()];
    memory.read_exact_at(&mut path, call.path).ok().filter(|()| path == *LINK)?;
    let program = fs::read_link(format!("/proc/{}/exe", call.thread)).ok()?;
    let program = Path::new("/").join(program.strip_prefix(root).ok()?);
    let bytes = program.as_os_str().as_bytes();
    let bytes = &bytes[..bytes.len().min(call.size.try_into().ok()?)];
    memory.write_all_at(bytes, call.buffer).ok()?;
    bytes.len().try_into().ok()
}
