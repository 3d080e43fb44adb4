//! Relays stdin, stdout and stderr through pipes for an `exec` that has no `-t` option.
//!
//! A process in a container must not inherit a descriptor for a host terminal or file. It could
//! keep the terminal open and read what the user types later, or reopen the file with more
//! permissions. Streams that are already unnamed pipes are safe and are inherited directly.

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::stat::{Mode, SFlag, fchmod, fstat, major, minor};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::process::{Child, Command, ExitStatus, Stdio};

/// Size of the copy buffer, equal to the default pipe capacity.
const BLOCK_BYTES: usize = 64 * 1024;
/// Maximum number of reads after the exit. They empty a pipe of 1 MiB, but do not go on for a
/// background process that keeps writing.
const LAST_READS_MAX: usize = 16;
/// The permissions to open an inherited pipe again, only in the direction of its stream.
const READ_BY_ALL: u32 = 0o444;
const WRITE_BY_ALL: u32 = 0o222;
/// The file system of unnamed pipes.
const PIPEFS_MAGIC: rustix::fs::FsWord = 0x5049_5045;

/// The streams to relay, as (source, destination) pairs.
#[derive(Debug, Default)]
pub(super) struct Pipes {
    /// From our stdin to the process.
    input: Option<(File, File)>,
    /// From the process to our stdout and stderr.
    outputs: Vec<(File, File)>,
}

impl Pipes {
    /// Sets up the command's standard streams. Without `interactive`, stdin is `/dev/null`.
    pub(super) fn lay(command: &mut Command, interactive: bool) -> io::Result<Self> {
        let mut pipes = Self::default();
        let stdin = io::stdin();
        let stdout = io::stdout();
        let stderr = io::stderr();
        match interactive {
            false => drop(command.stdin(Stdio::null())),
            true if share(stdin.as_fd(), READ_BY_ALL) => drop(command.stdin(Stdio::inherit())),
            true => {
                let (read, write) = pipe()?;
                command.stdin(Stdio::from(read));
                set_nonblocking(&write)?;
                pipes.input = Some((own(stdin.as_fd())?, write));
            }
        }
        if !share(stdout.as_fd(), WRITE_BY_ALL) {
            command.stdout(Stdio::from(pipes.output(stdout.as_fd())?));
        }
        if !share(stderr.as_fd(), WRITE_BY_ALL) {
            command.stderr(Stdio::from(pipes.output(stderr.as_fd())?));
        }
        Ok(pipes)
    }

    fn output(&mut self, to: BorrowedFd<'_>) -> io::Result<File> {
        let (read, write) = pipe()?;
        set_nonblocking(&read)?;
        self.outputs.push((read, own(to)?));
        Ok(write)
    }

    /// Relays data until the process has exited and its output is drained. Does not wait for its
    /// children.
    ///
    /// Fails if output could not be written (for example to a full disk) or an input file could not
    /// be read, regardless of the exit status.
    pub(super) fn carry(mut self, child: &mut Child) -> io::Result<ExitStatus> {
        let ended = kernel::process::pidfd_open(i32::try_from(child.id()).map_err(io::Error::other)?)?;
        let mut block = vec![0; BLOCK_BYTES];
        let mut waiting = Vec::new();
        let mut over = false;
        let mut failed = Ok(());
        let mut last_reads = 0;
        while !(self.outputs.is_empty() && (self.input.is_none() || over)) {
            let ready = self.ready(&ended, over, waiting.is_empty())?;
            let mut readable = ready.outputs.iter();
            self.outputs
                .retain_mut(|(from, to)| readable.next() != Some(&true) || pass_on(from, to, &mut block, &mut failed));
            if self.input.is_some() && !self.feed(ready.input, &mut waiting, &mut block, &mut failed)? {
                self.input = None;
            }
            last_reads += usize::from(over);
            if over && (!ready.outputs.contains(&true) || last_reads == LAST_READS_MAX) {
                break;
            }
            over |= ready.ended;
        }
        let status = child.wait()?;
        // Return any error from writing the process's output. It was held back until now, so that
        // the process is always waited for.
        failed.map(|()| status)
    }

    /// Calls `poll` on the relayed streams and on the pidfd of the exec process. Once that process
    /// has exited (`over`), checks only for remaining output and does not block.
    fn ready(&self, ended: &OwnedFd, over: bool, hungry: bool) -> io::Result<Ready> {
        let mut polled: Vec<PollFd<'_>> =
            self.outputs.iter().map(|(from, _)| PollFd::new(from.as_fd(), PollFlags::POLLIN)).collect();
        if !over {
            polled.push(PollFd::new(ended.as_fd(), PollFlags::POLLIN));
            if let Some((from, to)) = &self.input {
                // Poll the process's stdin pipe even when there is nothing to write, in order to
                // notice when the process closes it.
                let writable = if hungry { PollFlags::empty() } else { PollFlags::POLLOUT };
                polled.push(PollFd::new(to.as_fd(), writable));
                if hungry {
                    polled.push(PollFd::new(from.as_fd(), PollFlags::POLLIN));
                }
            }
        }
        kernel::poll::wait(&mut polled, over.then_some(std::time::Duration::ZERO))?;
        let any: Vec<bool> = polled.iter().map(|fd| fd.any().unwrap_or(false)).collect();
        let (outputs, rest) = any.split_at(self.outputs.len());
        Ok(Ready {
            outputs: outputs.to_vec(),
            ended: rest.first() == Some(&true),
            input: rest.get(1..).is_some_and(|rest| rest.contains(&true)),
        })
    }

    /// Forwards one block of input. Returns false at end of input or if the process closed its
    /// stdin.
    fn feed(
        &mut self,
        ready: bool,
        waiting: &mut Vec<u8>,
        block: &mut [u8],
        failed: &mut io::Result<()>,
    ) -> io::Result<bool> {
        let Some((from, to)) = self.input.as_mut().filter(|_| ready) else { return Ok(true) };
        if waiting.is_empty() {
            if nobody_reads(to) {
                return Ok(false);
            }
            match from.read(block) {
                Ok(0) => return Ok(false),
                Ok(count) => waiting.extend_from_slice(&block[..count]),
                Err(error) if is_later(&error) => return Ok(true),
                // The program takes a part of the file for the whole, and may well succeed.
                Err(error) if from.metadata().ok().is_none_or(|found| found.is_file()) => {
                    *failed = Err(error);
                    return Ok(false);
                }
                // Treat an error of any other stdin as end of input instead of failing the `exec`,
                // because the program may not need any input.
                Err(_) => return Ok(false),
            }
        }
        match to.write(waiting) {
            Ok(count) => drop(waiting.drain(..count)),
            Err(error) if is_later(&error) => {}
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(false),
            Err(error) => return Err(error),
        }
        Ok(true)
    }
}

/// The result of one `poll` call.
struct Ready {
    outputs: Vec<bool>,
    ended: bool,
    input: bool,
}

/// Copies one block of the process's output from `from` to `to`. Returns false at end of output or
/// on error, in which case the caller closes the pipe.
fn pass_on(from: &mut File, to: &mut File, block: &mut [u8], failed: &mut io::Result<()>) -> bool {
    match from.read(block) {
        Ok(0) => false,
        Ok(count) => match crate::host::container::attach::write_whole(to, &block[..count]) {
            Ok(()) => true,
            Err(error) => {
                if error.kind() != io::ErrorKind::BrokenPipe {
                    *failed = Err(error);
                }
                false
            }
        },
        Err(error) => is_later(&error),
    }
}

pub(super) fn is_later(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock)
}

fn nobody_reads(pipe: &File) -> bool {
    let mut polled = [PollFd::new(pipe.as_fd(), PollFlags::empty())];
    poll(&mut polled, PollTimeout::ZERO).is_ok()
        && polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLERR))
}

/// Returns true if a container can inherit `fd`, which must be `/dev/null` or an unnamed pipe. A
/// pipe gets `permissions`, so that any user there can open it as `/dev/stderr` or the like.
fn share(fd: BorrowedFd<'_>, permissions: u32) -> bool {
    let Ok(stat) = fstat(fd) else { return false };
    if rustix::fs::fstatfs(fd).is_ok_and(|found| found.f_type == PIPEFS_MAGIC) {
        return fchmod(fd, Mode::from_bits_truncate(stat.st_mode | permissions)).is_ok();
    }
    let kind = SFlag::from_bits_truncate(stat.st_mode) & SFlag::S_IFMT;
    kind == SFlag::S_IFCHR && (major(stat.st_rdev), minor(stat.st_rdev)) == (1, 3)
}

fn own(fd: BorrowedFd<'_>) -> io::Result<File> {
    fd.try_clone_to_owned().map(File::from)
}

pub(super) fn pipe() -> io::Result<(File, File)> {
    let (read, write) = crate::host::pipe::for_container()?;
    Ok((OwnedFd::from(read).into(), OwnedFd::from(write).into()))
}

pub(super) fn set_nonblocking(file: &File) -> io::Result<()> {
    fcntl(file, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    Ok(())
}
