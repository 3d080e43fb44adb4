//! Searches and follows the logs of all nodes.
//!
//! Following keeps no state on the other nodes. The asking node holds a cursor for each of them and
//! polls. A node that joins or returns is therefore included in the next round.

use super::{Caller, Fleet, FleetError, Node, QUEUE_WITHIN, READ_WITHIN, Request, Work, millis};
use observe::logs::{Answer, Batch, Cursor, FOLLOW_INTERVAL, LIMIT_MAX, Line, Search};
use observe::series::Millis;
use serde::{Deserialize, Serialize};
use serve::limiter::{Party, Permit};
use std::collections::BTreeMap;
use std::time::Duration;
use text::time::{Nanos, rfc3339};

/// In a large mesh, a follower pauses this long for each node, which limits it to 100 requests a
/// second.
const PAUSE_PER_NODE: Duration = Duration::from_millis(10);
/// A peer's lines may lie this far in the future, because clock offsets are not exact.
const AHEAD_MAX_MS: Millis = 10_000;

/// Asks a node to search its logs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Find {
    search: Search,
    /// The asked node's name, for `node:` terms.
    node: String,
}

impl Request for Find {
    const KIND: &'static str = "logs";
    type Answer = Answer;

    fn deadline(&self) -> Duration {
        Duration::from_millis(self.search.timeout_ms).saturating_add(QUEUE_WITHIN)
    }

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Answer, FleetError> {
        let search = by_own_clock(self.search, caller);
        let work = move |host: &observe::Host| host.search_logs(&self.node, &search).map_err(FleetError::invalid);
        let mut answer = fleet.blocking(Work::Search, work).await?;
        by_callers_clock(&mut answer.lines, caller);
        if let Some(histogram) = &mut answer.histogram {
            histogram.start_ms = histogram.start_ms.saturating_sub(caller.offset_ms);
        }
        Ok(answer)
    }
}

/// Asks a node for the lines since a cursor. Without a cursor, the node searches its logs instead.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Continue {
    find: Find,
    cursor: Option<Cursor>,
}

impl Request for Continue {
    const KIND: &'static str = "logs-follow";
    type Answer = Batch;

    fn deadline(&self) -> Duration {
        if self.cursor.is_some() { READ_WITHIN } else { self.find.deadline() }
    }

    async fn answer(self, fleet: &Fleet, caller: Caller) -> Result<Batch, FleetError> {
        let Some(cursor) = self.cursor else {
            let Answer { mut lines, more, mut warnings, cursors, .. } = self.find.answer(fleet, caller).await?;
            lines.reverse();
            warnings.extend(more.then(|| "some lines from the time in which it did not answer are left out".into()));
            return Ok(Batch { lines, warnings, cursors });
        };
        let search = by_own_clock(self.find.search, caller);
        let node = self.find.node;
        let work =
            move |host: &observe::Host| host.follow_logs(&node, &search, Some(&cursor)).map_err(FleetError::invalid);
        let mut batch = fleet.blocking(Work::Follow, work).await?;
        by_callers_clock(&mut batch.lines, caller);
        Ok(batch)
    }
}

fn shifted(time: Nanos, by_ms: Millis) -> Nanos {
    time.saturating_add_signed(by_ms.saturating_mul(1_000_000))
}

fn by_own_clock(mut search: Search, caller: Caller) -> Search {
    let ids = [&mut search.before, &mut search.after].into_iter().flatten().map(|id| &mut id.time);
    for time in [&mut search.since, &mut search.until].into_iter().flatten().chain(ids) {
        *time = shifted(*time, caller.offset_ms);
    }
    search
}

fn by_callers_clock(lines: &mut [Line], caller: Caller) {
    for line in lines.iter_mut().filter(|_| caller.offset_ms != 0) {
        line.id.time = shifted(line.id.time, caller.offset_ms.saturating_neg());
        line.time = rfc3339(line.id.time);
        for neighbour in line.before.iter_mut().chain(&mut line.after) {
            neighbour.id.time = shifted(neighbour.id.time, caller.offset_ms.saturating_neg());
            neighbour.time = rfc3339(neighbour.id.time);
        }
    }
}

/// Searches the logs of all nodes or of the node `on`. The cursors of the answer are by node id.
pub async fn search(fleet: &Fleet, search: &Search, on: Option<&str>) -> Result<Answer, FleetError> {
    Ok(search_naming_silent(fleet, search, on).await?.0)
}

/// Like [`search`], and also returns the names of the nodes that gave no answer.
pub async fn search_naming_silent(
    fleet: &Fleet,
    search: &Search,
    on: Option<&str>,
) -> Result<(Answer, Vec<String>), FleetError> {
    let unchecked = search.clone();
    fleet.compute(Work::Read, move || unchecked.check().map(drop)).await?.map_err(FleetError::invalid)?;
    let find = |node: Node| (node.clone(), Find { search: search.clone(), node: node.name });
    let all = fleet.ask_each(fleet.nodes(on).await?.into_iter().map(find).collect()).await?;
    let warnings = all.warnings();
    let silent = all.failures.iter().map(|(node, _)| node.name.clone()).collect();
    let before = search.before;
    let latest = latest_time();
    let attributed = move |(node, mut answer): (Node, Answer)| {
        if node.peer.is_some() {
            answer.lines.retain(|line| before.is_none_or(|before| line.id < before));
            drop_future(&mut answer.lines, &mut answer.warnings, latest);
            answer.histogram.take_if(|all| all.buckets().any(|(time, count)| count > 0 && time > millis(latest)));
        }
        attribute(&node, &mut answer.lines, &mut answer.warnings, &mut answer.cursors);
        answer.truncated.truncate(1);
        answer.truncated.iter_mut().for_each(|truncation| truncation.node.clone_from(&node.name));
        answer
    };
    let search = search.clone();
    let merge = move || Answer::merge(search.limit, search.buckets, all.answers.into_iter().map(attributed));
    let mut answer = fleet.compute(Work::Read, merge).await?;
    answer.warnings.splice(..0, warnings);
    Ok((answer, silent))
}

/// Returns the latest time that a peer's line can have.
fn latest_time() -> Nanos {
    shifted(kernel::time::now(), AHEAD_MAX_MS)
}

/// Removes the lines after `latest`, which would come before those of all other nodes.
fn drop_future(lines: &mut Vec<Line>, warnings: &mut Vec<String>, latest: Nanos) {
    let count = lines.len();
    lines.retain(|line| line.id.time <= latest);
    if lines.len() < count {
        warnings.insert(0, "lines with a time in the future are left out; check the clock of this node".into());
    }
}

/// Marks the parts of an answer as those of `node`, whatever the node itself claims.
fn attribute(node: &Node, lines: &mut [Line], warnings: &mut Vec<String>, cursors: &mut BTreeMap<String, Cursor>) {
    lines.iter_mut().for_each(|line| line.node.clone_from(&node.name));
    *warnings = node.warnings(std::mem::take(warnings));
    *cursors = cursors.pop_first().map(|(_, cursor)| (node.id.clone(), cursor)).into_iter().collect();
}

/// One client that follows the logs.
#[derive(Debug)]
pub struct Follower {
    fleet: Fleet,
    search: Search,
    on: Option<String>,
    /// The earliest time of a line from a node that answers for the first time.
    since: Nanos,
    /// The cursor of each node by its id.
    cursors: BTreeMap<String, Cursor>,
    _permit: Permit,
}

impl Follower {
    /// Searches the past, and returns the answer with a follower that continues after it.
    pub async fn start(
        fleet: &Fleet,
        party: &Party,
        wanted: Search,
        on: Option<&str>,
    ) -> Result<(Answer, Self), FleetError> {
        let fleet = &fleet.for_party(party.clone());
        let permit = fleet.follower_permit(party)?;
        let _searching = fleet.search_permit(party).await?;
        let wanted = Search { follow: true, ..wanted };
        let since = wanted.after.map_or_else(kernel::time::now, |id| id.time).max(wanted.since.unwrap_or(0));
        let mut answer = search(fleet, &wanted, on).await?;
        let on = on.map(str::to_owned);
        let cursors = std::mem::take(&mut answer.cursors);
        // The cursors now decide which lines are new, even if a clock is set back.
        let search = Search { buckets: 0, count: false, limit: LIMIT_MAX, after: None, ..wanted };
        Ok((answer, Self { fleet: fleet.clone(), search, on, since, cursors, _permit: permit }))
    }

    /// Returns the pause that must precede each [`Self::read`]. It grows with the number of nodes.
    pub async fn pause(&self) -> Result<Duration, FleetError> {
        let nodes = self.fleet.nodes(self.on.as_deref()).await?;
        let pause = PAUSE_PER_NODE.saturating_mul(u32::try_from(nodes.len()).unwrap_or(u32::MAX));
        Ok(FOLLOW_INTERVAL.max(pause))
    }

    /// Returns the new lines. The warnings name the nodes that did not answer.
    pub async fn read(&mut self) -> Result<Batch, FleetError> {
        let nodes = self.fleet.nodes(self.on.as_deref()).await?;
        self.cursors.retain(|id, _| nodes.iter().any(|node| node.id == *id));
        let requests = nodes.into_iter().map(|node| (node.clone(), self.request(node))).collect();
        let all = self.fleet.ask_each(requests).await?;
        let warnings = all.warnings();
        let mut batch = Batch::merge(all.answers.into_iter().map(|(node, mut batch)| {
            if node.peer.is_some() {
                drop_future(&mut batch.lines, &mut batch.warnings, latest_time());
            }
            attribute(&node, &mut batch.lines, &mut batch.warnings, &mut batch.cursors);
            batch
        }));
        self.cursors.append(&mut batch.cursors);
        batch.warnings.splice(..0, warnings);
        Ok(batch)
    }

    fn request(&self, node: Node) -> Continue {
        let cursor = self.cursors.get(&node.id).cloned();
        let since = if cursor.is_some() { self.search.since } else { Some(self.since) };
        Continue { find: Find { search: Search { since, ..self.search.clone() }, node: node.name }, cursor }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_converted_between_the_clocks_of_two_nodes() {
        let caller = Caller { offset_ms: 60_000, ..Caller::default() };
        let mut lines = [Line::default()];
        lines[0].id.time = 61_000_000_000;
        let own = lines[0].id;
        by_callers_clock(&mut lines, caller);
        assert_eq!(lines[0].time, "1970-01-01T00:00:01.000000000Z");
        let search = by_own_clock(Search { since: Some(5), before: Some(lines[0].id), ..Search::default() }, caller);
        assert_eq!((search.since, search.until, search.before), (Some(60_000_000_005), None, Some(own)));
    }

    #[test]
    fn lines_from_the_future_are_left_out() {
        let mut lines = vec![Line::default(); 2];
        let mut warnings = Vec::new();
        lines[0].id.time = 6;
        drop_future(&mut lines, &mut warnings, 5);
        assert_eq!((lines, warnings.len()), (vec![Line::default()], 1));
    }
}
