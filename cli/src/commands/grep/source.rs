//! Runs searches through a node's API or on this host, and passes the results to a printer.

use super::print::Printer;
use crate::commands::Global;
use crate::commands::connection::{self, HostFlag, roots};
use crate::error::Error;
use crate::output;
use crate::queries;
use client::Client;
use observe::Host;
use observe::logs::{Answer, Batch, FOLLOW_INTERVAL, LIMIT_MAX, Search, TIMEOUT_MS_MAX};
use std::time::Duration;

/// Time to wait for a node's answer. The node itself gives up on other nodes earlier.
const ANSWER_TIME: Duration = Duration::from_millis(2 * TIMEOUT_MS_MAX);

/// The place that answers searches.
pub(crate) enum Source {
    /// All nodes, or the one that `node` names.
    Mesh { client: Client, node: Option<String> },
    /// This host, on which no node runs.
    Host { host: Box<Host>, name: String },
}

impl Source {
    /// Uses the node if one runs or `--host` names one, and else this host.
    pub(crate) fn open(global: &Global, at: &HostFlag, node: Option<String>) -> Result<Self, Error> {
        let client = at.client(global)?;
        if !at.is_here() || client.connect().is_ok() {
            return Ok(Self::mesh(client, node));
        }
        let name = kernel::machine::hostname();
        if let Some(node) = node.filter(|node| *node != name) {
            let message = format!("failed to search the node {node}: no node runs on this host");
            return Err(Error::new(message).hint("start one with `shoal mesh up --detach`, or leave out --node"));
        }
        if client.has_socket() {
            eprintln!("shoal: the node on this host does not answer, so only this host is searched");
        }
        Ok(Self::Host { host: Box::new(Host::open(&roots(global)?)?), name })
    }

    /// Searches through the node that `client` connects to.
    pub(crate) fn mesh(client: Client, node: Option<String>) -> Self {
        Self::Mesh { client: client.with_timeout(ANSWER_TIME), node }
    }

    /// Returns one page of lines.
    pub(crate) fn search(&self, search: &Search) -> Result<Answer, Error> {
        match self {
            Self::Mesh { client, node } => Ok(client.call(&queries::logs(search, node.as_deref()))?.answer),
            Self::Host { host, name } => Ok(host.search_logs(name, search)?),
        }
    }

    /// Prints the newest `limit` lines, oldest first, and returns them.
    pub(crate) fn show(&self, search: &Search, limit: usize, printer: &mut Printer) -> Result<Answer, Error> {
        let first = self.search(&Search { limit: limit.min(LIMIT_MAX), ..search.clone() })?;
        self.show_from(first, search, limit, printer)
    }

    /// Adds older pages to `first` until it has `limit` lines, and prints them.
    fn show_from(&self, first: Answer, search: &Search, limit: usize, printer: &mut Printer) -> Result<Answer, Error> {
        let all = self.extend(first, search, limit)?;
        printer.lines(all.lines.iter().rev())?;
        printer.warn_of(&all);
        Ok(all)
    }

    /// Adds older pages to `all` until it has `limit` lines.
    fn extend(&self, mut all: Answer, search: &Search, limit: usize) -> Result<Answer, Error> {
        while let Some(oldest) = all.lines.last().filter(|_| all.more && all.lines.len() < limit) {
            let limit = LIMIT_MAX.min(limit - all.lines.len());
            let mut page = self.search(&Search { before: Some(oldest.id), limit, ..search.clone() })?;
            all.more = page.more && !page.lines.is_empty();
            all.lines.append(&mut page.lines);
            all.warnings.append(&mut page.warnings);
            all.truncated.append(&mut page.truncated);
        }
        Ok(all)
    }

    /// Prints the newest `limit` lines, and then new lines until the output is closed.
    pub(crate) fn follow(&self, search: &Search, limit: usize, printer: &mut Printer) -> Result<(), Error> {
        let first = Search { limit: limit.min(LIMIT_MAX), follow: true, ..search.clone() };
        match self {
            Self::Mesh { client, node } => {
                let mut is_resumed = false;
                connection::follow(client, &queries::logs(&first, node.as_deref()), "", |kind, data| {
                    match kind {
                        // After a lost connection, the answer has the lines of the meantime.
                        "answer" => {
                            let answer: Answer = serde_json::from_str(data)?;
                            if is_resumed && answer.more {
                                eprintln!("shoal: some lines from the time without a connection are left out");
                            }
                            self.show_from(answer, search, if is_resumed { 0 } else { limit }, printer)?;
                            is_resumed = true;
                        }
                        "lines" => printer.batch(&serde_json::from_str(data)?)?,
                        _ => {}
                    }
                    Ok(())
                })
            }
            Self::Host { host, name } => {
                let mut cursors = self.show_from(self.search(&first)?, search, limit, printer)?.cursors;
                while !output::closed() {
                    std::thread::sleep(FOLLOW_INTERVAL);
                    let batch: Batch = host.follow_logs(name, search, cursors.get(name))?;
                    printer.batch(&batch)?;
                    cursors = batch.cursors;
                }
                Ok(())
            }
        }
    }
}
