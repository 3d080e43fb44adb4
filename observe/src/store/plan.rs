//! Decides which blocks are merged, downsampled and deleted. It sees only names and sizes.

use crate::metrics::names::{PROJECT_ID, is_reserved};
use crate::metrics::track::{Track, label_in};
use crate::metrics::{MESH_WIDE, SUMMARY_OF};
use crate::series::Millis;
use crate::timeline::Timeline;
use std::collections::{BTreeMap, HashSet, VecDeque};
use std::path::Path;

const MINUTE: Millis = 60_000;
const HOUR: Millis = 60 * MINUTE;
const DAY: Millis = 24 * HOUR;
/// The number of new blocks from which a window is merged although more will follow.
const MERGE_EARLY_BLOCKS: usize = 5;
/// The most blocks that one job reads at a time, which bounds its memory and open files.
const MAX_JOB_BLOCKS: usize = 32;
/// The most blocks of a project's source. Long labels compress too well for the budget to bound
/// them, and every query lists them. 10,000 steady series take about a hundred.
pub(super) const MAX_PROJECT_BLOCKS: usize = 4000;
/// The longest id of a project that is part of a file's name.
const MAX_ID_BYTES: usize = 64;

/// The resolution of a block. A sample moves through the tiers as it ages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tier {
    Raw,
    Minute,
    QuarterHour,
}

impl Tier {
    const ALL: [Self; 3] = [Self::Raw, Self::Minute, Self::QuarterHour];

    /// Returns the distance between samples. Raw samples keep their own interval.
    pub(super) fn resolution(self) -> Millis {
        [1, MINUTE, 15 * MINUTE][self as usize]
    }

    /// Returns the length of the windows into which time is cut. No block crosses their borders.
    /// A window holds some hundred samples of each series, which makes the labels' share small.
    pub(super) fn window(self) -> Millis {
        [2 * HOUR, 12 * HOUR, 4 * DAY][self as usize]
    }

    fn name(self) -> &'static str {
        ["raw", "1m", "15m"][self as usize]
    }
}

/// The origin of the samples in a file. Queries skip the files of other projects.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// Hosts, containers, routes and imported files. Its head files and old blocks also hold the
    /// series of the next three sources.
    Sampled,
    /// Like [`Self::Sampled`], for the project with this id.
    SampledOf(String),
    /// The summaries of other nodes. They are not split, because a peer could invent projects.
    Summaries,
    /// Programs and rules outside projects. With the next source, it may fill half of the budget.
    Scraped,
    /// The programs of the project with this id.
    ScrapedOf(String),
}

impl Source {
    pub(super) fn of_program(project_id: &str) -> Self {
        match project_id {
            "" => Self::Scraped,
            id if is_id(id) => Self::ScrapedOf(id.to_owned()),
            _ => Self::Sampled,
        }
    }

    /// Groups tracks from rings or a head file by the source of their blocks, in the same order.
    pub(super) fn split(&self, tracks: Vec<Track>) -> BTreeMap<Self, Vec<Track>> {
        if *self != Self::Sampled {
            return BTreeMap::from([(self.clone(), tracks)]);
        }
        let mut groups: BTreeMap<Self, Vec<Track>> = BTreeMap::new();
        for track in tracks {
            let parts = track.key.parts();
            let source = match label_in(&parts, PROJECT_ID) {
                _ if !label_in(&parts, SUMMARY_OF).is_empty() => Self::Summaries,
                id if is_id(id) => Self::SampledOf(id.to_owned()),
                // A rule can copy the labels of any program.
                "" if !is_reserved(parts[0]) && !label_in(&parts, MESH_WIDE).is_empty() => Self::Scraped,
                _ => Self::Sampled,
            };
            groups.entry(source).or_default().push(track);
        }
        groups
    }

    /// Returns the start of the names of its files.
    pub(super) fn prefix(&self) -> String {
        match self {
            Self::Sampled => String::new(),
            Self::SampledOf(id) => format!("sampled.{id}."),
            Self::Summaries => "summaries-".to_owned(),
            Self::Scraped => "scraped-".to_owned(),
            Self::ScrapedOf(id) => format!("project.{id}."),
        }
    }

    pub(super) fn of(file: &Path) -> Self {
        let name = file.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        match name.split_once('.').and_then(|(kind, rest)| Some((kind, rest.split_once('.')?.0))) {
            Some(("sampled", id)) => Self::SampledOf(id.to_owned()),
            Some(("project", id)) => Self::ScrapedOf(id.to_owned()),
            _ if name.starts_with("summaries-") => Self::Summaries,
            _ if name.starts_with("scraped-") => Self::Scraped,
            _ => Self::Sampled,
        }
    }

    /// Returns the id of the project that owns the files.
    pub(super) fn project(&self) -> Option<&str> {
        match self {
            Self::SampledOf(id) | Self::ScrapedOf(id) => Some(id),
            Self::Sampled | Self::Summaries | Self::Scraped => None,
        }
    }

    pub(super) fn is_scraped(&self) -> bool {
        matches!(self, Self::Scraped | Self::ScrapedOf(_))
    }
}

/// Returns true if `text` can be a project's id. An operator's label can hold any text.
fn is_id(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    (1..=MAX_ID_BYTES).contains(&text.len()) && text.bytes().all(is_plain)
}

/// The history of a block, which is the extension of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum State {
    New,
    Merged,
    /// Compaction failed to read the block. Queries read its intact part until it expires.
    Damaged,
}

impl State {
    pub(super) fn extension(self) -> &'static str {
        ["new", "merged", "damaged"][self as usize]
    }
}

/// A block, as described by the name of its file: `[SOURCE]TIER-FIRST-LAST-UNIQUE.STATE`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) name: String,
    pub(super) source: Source,
    pub(super) tier: Tier,
    /// The times of the first and the last sample.
    pub(super) first: Millis,
    pub(super) last: Millis,
    pub(super) state: State,
    pub(super) bytes: u64,
}

impl Block {
    /// Returns the start of a block's name.
    pub(super) fn prefix(tier: Tier, (first, last): (Millis, Millis)) -> String {
        format!("{}-{first}-{last}", tier.name())
    }

    pub(super) fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (stem, extension) = name.rsplit_once('.')?;
        let state =
            [State::New, State::Merged, State::Damaged].into_iter().find(|state| state.extension() == extension)?;
        let source = Source::of(Path::new(name));
        let mut parts = stem.strip_prefix(&source.prefix())?.split('-');
        let tier = parts.next().and_then(|name| Tier::ALL.into_iter().find(|tier| tier.name() == name))?;
        let first = parts.next()?.parse().ok()?;
        let last = parts.next()?.parse().ok()?;
        Some(Self { name: name.to_owned(), source, tier, first, last, state, bytes })
    }
}

/// The limits of the store.
#[derive(Debug, Clone, Copy)]
pub(super) struct Policy {
    /// The age at which samples leave each [`Tier`].
    pub(super) retention: [Millis; 3],
    /// The most bytes in all blocks and head files.
    pub(super) budget: u64,
}

impl Policy {
    /// Keeps raw samples for 2 days, minutes for 14 days, and nothing longer than `retention`.
    pub(super) fn new(retention: Millis, budget: u64) -> Self {
        Self { retention: [retention.min(2 * DAY), retention.min(14 * DAY), retention], budget }
    }
}

/// Replaces blocks of one window with blocks of the tier `tier`.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Job<'a> {
    pub(super) inputs: Vec<&'a Block>,
    pub(super) source: &'a Source,
    pub(super) tier: Tier,
    pub(super) state: State,
}

/// Returns the blocks that are too old or exceed the budget. `heads` has the bytes in the head
/// files of [`Source::Sampled`], and in all others.
///
/// The budget takes the oldest blocks of the largest owner. Blocks from the future count as the
/// oldest, since they were written before the clock was set back.
pub(super) fn deletions<'a>(blocks: &'a [Block], heads: [u64; 2], policy: &Policy, now: Millis) -> Vec<&'a Block> {
    let mut doomed = Vec::new();
    let mut kept = Vec::new();
    for (block, age) in ages(blocks, policy, now) {
        if age > policy.retention[Tier::QuarterHour as usize] { &mut doomed } else { &mut kept }.push(block);
    }
    kept.sort_by_key(|block| (block.first <= now.saturating_add(DAY), block.last));
    // Head files shrink when they become blocks, so they must not displace all blocks.
    let [sampled, scraped] = heads.map(|bytes| bytes.min(policy.budget / 4));
    let of_programs =
        excess(kept.iter().copied().filter(|block| block.source.is_scraped()), policy.budget / 2 - scraped);
    doomed.extend(kept.extract_if(.., |block| of_programs.contains(block.name.as_str())));
    let of_all = excess(kept.iter().copied(), policy.budget - sampled - scraped);
    doomed.extend(kept.into_iter().filter(|block| of_all.contains(block.name.as_str())));
    doomed
}

/// Returns the names of the blocks that exceed `limit` bytes or [`MAX_PROJECT_BLOCKS`]. The largest
/// owner loses its oldest block first. `blocks` are sorted, oldest first.
fn excess<'a>(blocks: impl DoubleEndedIterator<Item = &'a Block>, limit: u64) -> HashSet<&'a str> {
    let mut excess = HashSet::new();
    let mut counts: BTreeMap<&Source, usize> = BTreeMap::new();
    let mut owners: BTreeMap<Option<&str>, (u64, VecDeque<&'a Block>)> = BTreeMap::new();
    for block in blocks.rev() {
        let count = counts.entry(&block.source).or_default();
        *count += 1;
        if block.source.project().is_some() && *count > MAX_PROJECT_BLOCKS {
            excess.insert(block.name.as_str());
        } else {
            let (bytes, own) = owners.entry(block.source.project()).or_default();
            *bytes += block.bytes;
            own.push_front(block);
        }
    }
    while owners.values().map(|(bytes, _)| bytes).sum::<u64>() > limit
        && let Some((bytes, own)) = owners.values_mut().max_by_key(|(bytes, _)| *bytes)
        && let Some(oldest) = own.pop_front()
    {
        *bytes -= oldest.bytes;
        excess.insert(oldest.name.as_str());
    }
    excess
}

/// Returns the next job. Each job lowers the number of new blocks or moves samples to a later tier,
/// so repeated calls end.
pub(super) fn next_job<'a>(blocks: &'a [Block], policy: &Policy, now: Millis) -> Option<Job<'a>> {
    let mut windows: BTreeMap<_, Vec<(&Block, Millis)>> = BTreeMap::new();
    for (block, age) in ages(blocks, policy, now).into_iter().filter(|(block, _)| block.state != State::Damaged) {
        windows.entry((&block.source, block.tier, block.first / block.tier.window())).or_default().push((block, age));
    }
    windows.iter().find_map(|(&(source, tier, window), members)| {
        let old = members.iter().filter(|(_, age)| *age > policy.retention[tier as usize]);
        let old: Vec<&Block> = old.map(|(block, _)| *block).take(MAX_JOB_BLOCKS).collect();
        if let Some(&next) = Tier::ALL.get(tier as usize + 1).filter(|_| !old.is_empty()) {
            return Some(Job { inputs: old, source, tier: next, state: State::New });
        }
        let mut inputs: Vec<&Block> = members.iter().map(|(block, _)| *block).collect();
        // A block expires with its last sample, so it must not gain samples forever.
        let newest = inputs.iter().map(|block| block.last).max().unwrap_or(0);
        inputs.retain(|block| newest.saturating_sub(block.first) <= policy.retention[Tier::QuarterHour as usize]);
        inputs.sort_by_key(|block| (block.state, block.first));
        inputs.truncate(MAX_JOB_BLOCKS);
        // The budget deletes whole blocks, so one block must not hold a large share of it.
        let mut bytes = 0;
        inputs.retain(|block| {
            bytes += block.bytes;
            bytes <= policy.budget / 8
        });
        let new = inputs.iter().filter(|block| block.state == State::New).count();
        let is_complete = windows.range((source, tier, window + 1)..=(source, tier, Millis::MAX)).next().is_some();
        let is_due = new >= MERGE_EARLY_BLOCKS || (is_complete && new > 0 && inputs.len() > 1);
        is_due.then_some(Job { inputs, source, tier, state: State::Merged })
    })
}

/// Returns each block with the age of its last sample.
fn ages<'a>(blocks: &'a [Block], policy: &Policy, now: Millis) -> Vec<(&'a Block, Millis)> {
    let spans = blocks.iter().map(|block| (block.first, block.last));
    let timeline = Timeline::new(spans, policy.retention[Tier::Raw as usize], now);
    blocks.iter().map(|block| (block, timeline.age(block.last))).collect()
}
