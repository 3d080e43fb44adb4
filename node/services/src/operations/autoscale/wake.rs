//! Wakes a sleeping service when this node's proxy holds a request for it.

use super::{within_quota, write};
use crate::Context;
use base::journal::{self, Subject};
use routes::demand::{PIPE, Signal};
use rustix::fs::{CWD, FileType, Mode, OFlags};
use service::NodeId;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::net::unix::pipe::Receiver;

/// The longest line. It holds a number, the name of a service and some addresses.
const LINE_BYTES_MAX: u64 = 1_024;
/// The node pauses after this many lines, so that the proxy cannot keep the scheduler busy.
const BATCH_LINES: usize = 32;
const BATCH_PAUSE: Duration = Duration::from_millis(10);
/// The pause after the pipe has failed.
const OPEN_AGAIN: Duration = Duration::from_secs(5);

/// Handles the proxy's signals for as long as the node runs.
pub(super) async fn listen(context: Arc<Context>) {
    let Some(folder) = context.traffic.edge.folder() else { return };
    loop {
        if let Err(error) = read(&context, folder).await {
            let text =
                format!("failed to read {}, so no request wakes a service here: {error}", folder.join(PIPE).display());
            journal::fault("route", Subject::Node(&context.id().to_string()), &text);
        }
        tokio::time::sleep(OPEN_AGAIN).await;
    }
}

async fn read(context: &Context, folder: &Path) -> io::Result<()> {
    let mut pipe = BufReader::new(open(folder)?);
    context.traffic.edge.set_listening();
    let mut line = Vec::new();
    let mut count = 0;
    while (&mut pipe).take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await? > 0 {
        if let Some(signal) = str::from_utf8(&line).ok().and_then(Signal::from_line) {
            handle(context, signal).await;
        }
        line.clear();
        count = (count + 1) % BATCH_LINES;
        if count == 0 {
            tokio::time::sleep(BATCH_PAUSE).await;
        }
    }
    Ok(())
}

/// Creates the pipe anew, because the unprivileged proxy may have put anything in its place.
fn open(folder: &Path) -> io::Result<Receiver> {
    let path = folder.join(PIPE);
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    kernel::file::absent(std::fs::remove_file(&path))?;
    rustix::fs::mknodat(CWD, &path, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    // A pipe that is also open for writing does not end when the proxy closes it.
    let pipe = rustix::fs::open(&path, OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    // This fails if the proxy has just swapped in a file, which must not become writable.
    let pipe = Receiver::from_owned_fd(pipe)?;
    // Only the proxy may enter the directory.
    rustix::fs::fchmod(&pipe, Mode::RUSR | Mode::WUSR | Mode::WGRP | Mode::WOTH)?;
    Ok(pipe)
}

async fn handle(context: &Context, signal: Signal) -> Option<()> {
    let name = signal.service.clone();
    let facts = context.handle.query(move |core, _| core.scale_facts(&name, true)).await??;
    context.traffic.edge.signalled(&signal);
    let decision = within_quota(context, &signal.service, &facts, facts.wake()?).await.ok()?;
    let mut row = facts.row_after(decision, context.clock.unix_ms())?;
    row.woken_by = (row.replicas > 0).then(|| NodeId::new(context.id()));
    write(context, &signal.service, &facts, &row);
    Some(())
}
