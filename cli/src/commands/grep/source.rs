//! Runs searches through a node's API or on this host, and passes the results to a printer.

use super::print::Printer;
use crate::commands::Global;
use crate::commands::mesh::client::{Client, HostFlag, encode, roots};
use crate::error::Error;
use crate::output;
use observe::Host;
use observe::logs::{Answer, Batch, FOLLOW_INTERVAL, LIMIT_MAX, Search, TIMEOUT_MS_MAX};
use std::time::Duration;
use text::time::Nanos;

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
        let client = Client::new(global, at)?;
        if !at.is_here() || client.0.connect().is_ok() {
            return Ok(Self::mesh(client, node));
        }
        let name = kernel::machine::hostname();
        if let Some(node) = node.filter(|node| *node != name) {
            let message = format!("failed to search the node {node}: no node runs on this host");
            return Err(Error::new(message).hint("start one with `shoal mesh up --detach`, or leave out --node"));
        }
        if client.0.has_socket() {
            eprintln!("shoal: the node on this host does not answer, so only this host is searched");
        }
        Ok(Self::Host { host: Box::new(Host::open(&roots(global)?)?), name })
    }

    /// Searches through the node that `client` connects to.
    pub(crate) fn mesh(client: Client, node: Option<String>) -> Self {
        Self::Mesh { client: Client(client.0.with_timeout(ANSWER_TIME)), node }
    }

    /// Returns true if the mesh is known to have HTTP routes.
    pub(super) fn has_routes(&self) -> bool {
        let Self::Mesh { client, .. } = self else { return false };
        client.get::<serde_json::Value>("/v1/http-routes").is_ok_and(|list| list["routes"].get(0).is_some())
    }

    /// Returns one page of lines.
    pub(crate) fn search(&self, search: &Search) -> Result<Answer, Error> {
        self.page(search, None)
    }

    fn page(&self, search: &Search, only_node: Option<&str>) -> Result<Answer, Error> {
        match self {
            Self::Mesh { client, node } => client.get(&path(search, only_node.or(node.as_deref()))),
            Self::Host { host, name } => Ok(host.search_logs(name, search)?),
        }
    }

    /// Prints the newest `limit` lines, oldest first, and returns them.
    pub(crate) fn show(&self, search: &Search, limit: usize, printer: &mut Printer) -> Result<Answer, Error> {
        let first = self.search(&Search { limit: limit.min(LIMIT_MAX), ..search.clone() })?;
        self.show_from(first, search, limit, printer)
    }

    /// Returns the newest `limit` lines, newest first.
    pub(super) fn newest(&self, search: &Search, only_node: Option<&str>, limit: usize) -> Result<Answer, Error> {
        let first = self.page(&Search { limit: limit.min(LIMIT_MAX), ..search.clone() }, only_node)?;
        self.extend(first, search, only_node, limit)
    }

    /// Adds older pages to `first` until it has `limit` lines, and prints them.
    fn show_from(&self, first: Answer, search: &Search, limit: usize, printer: &mut Printer) -> Result<Answer, Error> {
        let all = self.extend(first, search, None, limit)?;
        printer.lines(all.lines.iter().rev())?;
        printer.warn_of(&all);
        Ok(all)
    }

    /// Adds older pages to `all` until it has `limit` lines.
    fn extend(&self, mut all: Answer, search: &Search, only_node: Option<&str>, limit: usize) -> Result<Answer, Error> {
        while let Some(oldest) = all.lines.last().filter(|_| all.more && all.lines.len() < limit) {
            let limit = LIMIT_MAX.min(limit - all.lines.len());
            let mut page = self.page(&Search { before: Some(oldest.id), limit, ..search.clone() }, only_node)?;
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
                client.follow(&path(&first, node.as_deref()), |kind, data| {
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
                    Ok(!output::closed())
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

/// Returns the request to the API for a search.
fn path(search: &Search, node: Option<&str>) -> String {
    let Search {
        query,
        case,
        since,
        until,
        before,
        after,
        services,
        containers,
        limit,
        buckets,
        count,
        follow,
        timeout_ms,
    } = search;
    let time = |time: Nanos| format!("{}.{:09}", time / 1_000_000_000, time % 1_000_000_000);
    let parameters = [
        ("q", Some(query.clone())),
        ("case", serde_json::json!(case).as_str().map(str::to_owned)),
        ("since", since.map(time)),
        ("until", until.map(time)),
        ("before", before.map(String::from)),
        ("after", after.map(String::from)),
        ("service", Some(services.join(","))),
        ("container", Some(containers.join(","))),
        ("node", node.map(str::to_owned)),
        ("limit", Some(limit.to_string())),
        ("buckets", Some(buckets.to_string())),
        ("count", count.then(|| "1".to_owned())),
        ("follow", follow.then(|| "1".to_owned())),
        ("timeout", Some(format!("{timeout_ms}ms"))),
    ];
    let given =
        parameters.into_iter().filter_map(|(name, value)| Some((name, value.filter(|value| !value.is_empty())?)));
    let pairs: Vec<String> = given.map(|(name, value)| format!("{name}={}", encode(&value))).collect();
    format!("/v1/observe/logs?{}", pairs.join("&"))
}
