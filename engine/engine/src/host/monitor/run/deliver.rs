//! Monitor shutdown: delivers all queued output to clients, however slowly they read, and ensures
//! that the cleanup runs.
//!
//! At this point the state is saved and the ports and lock are released, so a slow reader does not
//! block `start` or `rm`.

use crate::host::monitor::connection::{Connection, Incoming};
use crate::monitor::protocol::Request;
use nix::poll::{PollFd, PollFlags};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

/// How long the monitor waits for a client that promised to clean up the exited container. After
/// that, the monitor runs the cleanup itself, because the client may be suspended (ctrl-Z) or
/// blocked. It is harmless if both end up running it.
pub(super) const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the remaining output to all clients. If a client has promised to release the exited
/// container's resources, also waits for it to confirm that.
///
/// Calls `clean_up` if no confirmation arrives within `timeout`. Returns true if the resources have
/// been released neither by a client nor by `clean_up`; the caller must then release them.
pub(super) fn deliver(mut connections: Vec<Connection>, timeout: Duration, clean_up: impl FnOnce()) -> bool {
    let mut cleaned = false;
    let due = Instant::now() + timeout;
    let mut clean_up = Some(clean_up);
    loop {
        if !cleaned
            && Instant::now() >= due
            && let Some(clean_up) = clean_up.take()
        {
            clean_up();
            cleaned = true;
        }
        connections.retain_mut(Connection::flush);
        connections.retain(|connection| connection.has_output() || (connection.cleans_up && !cleaned));
        if connections.is_empty() {
            return !cleaned;
        }
        let mut polled: Vec<PollFd<'_>> = connections
            .iter()
            .map(|connection| {
                let more = if connection.has_output() { PollFlags::POLLOUT } else { PollFlags::empty() };
                PollFd::new(connection.stream.as_fd(), PollFlags::POLLIN | more)
            })
            .collect();
        let timeout = (!cleaned).then(|| due.saturating_duration_since(Instant::now()));
        if kernel::poll::wait(&mut polled, timeout).is_err() {
            continue;
        }
        let readable: Vec<bool> =
            polled.iter().map(|fd| fd.revents().is_some_and(|events| events.intersects(!PollFlags::POLLOUT))).collect();
        let mut readable = readable.into_iter();
        connections.retain_mut(|connection| {
            if !readable.next().unwrap_or(false) {
                return true;
            }
            // Keep reading from the client, even though its stdin data is now discarded. Otherwise
            // it could block in a write and never read the output that we are sending.
            let Ok(frames) = connection.fill() else { return false };
            if frames.iter().any(|frame| matches!(frame, Incoming::Request(Request::Cleaned))) {
                cleaned = true;
                connection.cleans_up = false;
            }
            true
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::monitor::client::{Client, Received};
    use crate::monitor::core::ClientId;
    use crate::monitor::protocol::{Kind, Reply};
    use std::os::unix::net::UnixStream;

    /// Returns a connection with `bytes` of output and an exit reply queued, and its client.
    fn pair(bytes: usize) -> (Connection, Client) {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let mut connection = Connection::new(ClientId(0), ours).unwrap();
        if bytes > 0 {
            connection.stdout = true;
            connection.send_output(Kind::Stdout, &vec![7; bytes]);
        }
        connection.reply(&Reply::Exited { code: 3, last: true });
        (connection, Client::over(theirs).unwrap())
    }

    #[test]
    fn monitor_cleans_up_if_the_responsible_client_dies() {
        for (promises, confirms, mine) in [(false, false, true), (true, false, true), (true, true, false)] {
            let (mut connection, mut client) = pair(0);
            connection.cleans_up = promises;
            if confirms {
                client.send(&Request::Cleaned).unwrap();
            } else {
                drop(client);
            }
            assert_eq!(
                deliver(vec![connection], CLEANUP_TIMEOUT, || panic!("unexpected timeout")),
                mine,
                "promised {promises}, said {confirms}"
            );
        }
    }

    #[test]
    fn monitor_cleans_up_after_a_suspended_client_times_out() {
        // Test a client that never reads or replies, once with no output queued for it and once
        // with 2 MB.
        for bytes in [0, 2_000_000] {
            let (mut connection, client) = pair(bytes);
            connection.cleans_up = true;
            let (done_tx, done_rx) = std::sync::mpsc::channel();
            let monitor = std::thread::spawn(move || {
                deliver(vec![connection], Duration::from_millis(10), || done_tx.send(()).unwrap())
            });
            done_rx.recv_timeout(Duration::from_secs(60)).expect("the monitor cleans up itself");
            drop(client);
            assert!(!monitor.join().unwrap(), "the cleanup must not run twice");
        }
    }

    #[test]
    fn a_reader_that_is_busy_writing_gets_everything_and_the_exit_code() {
        let (mut connection, mut client) = pair(2_000_000);
        connection.stdin = true;
        connection.cleans_up = true;
        let monitor = std::thread::spawn(move || deliver(vec![connection], CLEANUP_TIMEOUT, || {}));
        // Send more stdin data than the socket buffer holds before reading any output. This would
        // deadlock if the monitor stopped reading from the client.
        client.send_stdin(&vec![1; 2_000_000]).unwrap();
        let mut read = 0;
        let code = loop {
            match client.receive().unwrap() {
                Some(Received::Output(_, bytes)) => read += bytes.len(),
                Some(Received::Reply(Reply::Exited { code, .. })) => break code,
                other => panic!("{other:?} after {read} bytes"),
            }
        };
        assert_eq!((read, code), (2_000_000, 3));
        client.send(&Request::Cleaned).unwrap();
        assert!(!monitor.join().unwrap());
        assert_eq!(client.receive().unwrap(), None);
    }
}
