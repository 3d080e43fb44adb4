//! `shoal service exec`: runs a command in a replica of a service on any node.

use crate::error::Error;
use crate::remote::caller;
use clap::Args;
use client::exec::{ExecRequest, Frame, Frames};
use client::view::InstanceView;
use client::{Client, request};
use engine::host::terminal::{self, Raw};
use service::Phase;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::ExitCode;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

/// Buffer size for forwarding input and output.
const BLOCK_BYTES: usize = 16 * 1024;
/// Interval for polling the terminal size; short enough that resizing appears immediate.
const SIZE_EVERY: Duration = Duration::from_millis(250);

/// Run a command in a service instance on any node
#[derive(Debug, Args)]
pub(crate) struct Exec {
    /// Set an environment variable
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Keep stdin open
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a pseudo-TTY
    #[arg(short, long)]
    tty: bool,
    /// Give the command all Linux capabilities
    #[arg(long)]
    privileged: bool,
    /// User to run the command as: NAME|ID[:GROUP]
    #[arg(short, long, default_value = "", hide_default_value = true)]
    user: String,
    /// Working directory inside the container
    #[arg(short, long, value_name = "DIR", default_value = "", hide_default_value = true)]
    workdir: String,
    /// Service name, replica name (such as web.2) or instance ID
    #[arg(value_name = "SERVICE")]
    target: String,
    /// Command to run, with its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// Runs the command in the instance and returns its exit code.
pub(crate) fn run(client: &Client, exec: Exec) -> Result<ExitCode, Error> {
    if exec.tty && exec.interactive && !engine::stdin_is_terminal() {
        return Err(Error::new("the input device is not a TTY").hint("leave -t out when stdin is a pipe or a file"));
    }
    let instance = find(client, &exec.target)?;
    let tty = exec.tty;
    let interactive = exec.interactive;
    let ask = ExecRequest {
        instance: instance.instance.id.clone(),
        args: exec.command,
        // A bare NAME takes its value from our environment and is skipped if unset.
        env: exec.env.iter().filter_map(|entry| caller::assignment(entry)).collect(),
        workdir: exec.workdir,
        user: exec.user,
        tty,
        interactive,
        privileged: exec.privileged,
        size: if tty { terminal::size() } else { None },
        party: None,
    };
    let (mut from, to) = client.upgrade(&request::Exec { id: instance.instance.id })?;
    let to = Arc::new(Mutex::new(to));
    send(&to, &Frame::Request(ask))?;
    let raw = if tty && interactive { Raw::enter()? } else { None };
    let (failed, failure) = mpsc::sync_channel(1);
    if interactive {
        let to = Arc::clone(&to);
        std::thread::spawn(move || feed(&to, &failed));
    }
    if tty {
        std::thread::spawn(move || follow_size(&to));
    }
    let code = print(&mut from);
    // Restore the terminal before any error is printed.
    drop(raw);
    if let Ok(error) = failure.try_recv() {
        return Err(Error::new(format!("failed to read stdin: {error}")).code(125));
    }
    Ok(ExitCode::from(u8::try_from(code? & 0xff).unwrap_or(255)))
}

/// Finds a running instance by service name, by replica name (such as `web.2`), or by the ID shown
/// in `service ps`.
pub(super) fn find(client: &Client, target: &str) -> Result<InstanceView, Error> {
    let all = client.call(&request::Instances::default())?;
    let is_meant = |view: &InstanceView| {
        let row = &view.instance;
        row.service == target || view.name == target || (target.len() >= 4 && row.id.ends_with(target))
    };
    let mut meant = all.into_iter().filter(is_meant).peekable();
    if meant.peek().is_none() {
        // No instance matches. Look up the service, so that an unknown name is reported as a
        // missing service rather than as "no running instance".
        let replica = target.rsplit_once('.').filter(|(_, slot)| slot.parse::<u32>().is_ok());
        let get = |name: &str| client.call(&request::ServiceGet { name: name.to_owned() });
        if let Some((service, slot)) = replica.filter(|(service, _)| get(service).is_ok()) {
            let error = Error::new(format!("service {service} has no replica {slot}"));
            return Err(error.hint(format!("to list its replicas, run: shoal service ps {service}")));
        }
        get(target)?;
    }
    let mut running: Vec<InstanceView> = meant.filter(|view| view.instance.phase == Phase::Running).collect();
    running.sort_by_key(|view| (!view.desired, !view.instance.works()));
    running.into_iter().next().ok_or_else(|| {
        Error::new(format!("{target} has no running instance"))
            .hint(format!("for details, run: shoal service explain {target}"))
    })
}

fn send(to: &Mutex<UnixStream>, frame: &Frame) -> std::io::Result<()> {
    to.lock().map_err(|_| std::io::ErrorKind::BrokenPipe)?.write_all(&frame.encode())
}

/// Forwards stdin to the node, followed by an empty frame at EOF. A read error also ends the input,
/// and goes to `failed` if stdin is a regular file.
fn feed(to: &Mutex<UnixStream>, failed: &mpsc::SyncSender<std::io::Error>) {
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        // `Stdin::read` would turn `EBADF` into the end of the input.
        let count = match nix::unistd::read(std::io::stdin(), &mut block).map_err(std::io::Error::from) {
            Ok(count) => count,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
            Err(_) if !terminal::stdin_is_file() => 0,
            Err(error) => {
                failed.try_send(error).ok();
                0
            }
        };
        if send(to, &Frame::Input(block[..count].to_vec())).is_err() || count == 0 {
            return;
        }
    }
}

fn follow_size(to: &Mutex<UnixStream>) {
    let mut before = terminal::size();
    loop {
        std::thread::sleep(SIZE_EVERY);
        let size = terminal::size();
        if let Some((rows, columns)) = size.filter(|_| size != before)
            && send(to, &Frame::Size(rows, columns)).is_err()
        {
            return;
        }
        before = size;
    }
}

/// Prints the remote process's output and returns its exit code.
fn print(from: &mut impl Read) -> Result<i32, Error> {
    receive(from, &mut std::io::stdout())
}

/// Like [`print()`], but writes the process's stdout to `out`.
pub(super) fn receive(from: &mut impl Read, out: &mut impl Write) -> Result<i32, Error> {
    let mut frames = Frames::default();
    let mut block = vec![0; BLOCK_BYTES];
    loop {
        while let Some(frame) = frames.next_frame().map_err(|error| Error::new(error.to_string()))? {
            let written = match frame {
                Frame::Output(bytes) => whole(out, &bytes),
                Frame::Errors(bytes) => whole(&mut std::io::stderr().lock(), &bytes),
                Frame::End(code) => return Ok(code),
                Frame::Failed(reason) => return Err(Error::new(reason).code(125)),
                _ => Ok(()),
            };
            match written {
                // Ignore a closed pipe (`| head`) and keep waiting for the exit code.
                Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => return Err(error.into()),
                _ => {}
            }
        }
        match from.read(&mut block)? {
            0 => return Err(Error::new("the node closed the connection").hint("shoal mesh status").code(125)),
            count => frames.push(&block[..count]),
        }
    }
}

fn whole(to: &mut impl Write, bytes: &[u8]) -> std::io::Result<()> {
    to.write_all(bytes)?;
    to.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn print_returns_the_exit_code_or_fails_on_disconnect() {
        let frames: Vec<u8> = [Frame::Output(Vec::new()), Frame::End(7)].iter().flat_map(Frame::encode).collect();
        assert_eq!(print(&mut &frames[..]).unwrap(), 7);
        assert!(format!("{:?}", print(&mut &frames[..3]).unwrap_err()).contains("closed the connection"));
        let failed = Frame::Failed("it is gone".to_owned()).encode();
        assert!(format!("{:?}", print(&mut &failed[..]).unwrap_err()).contains("it is gone"));
    }
}
