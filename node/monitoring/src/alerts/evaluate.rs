//! One evaluation of a group: runs its queries, and stores its alerts and series.

use super::files::{self, File};
use super::flood::{self, SERIES_MAX};
use super::{Context, LINES_MAX, log_lines, rows};
use access::directory::Directory;
use alerts::alert::{ALERTNAME, NODE, annotation};
use alerts::rule::lifecycle::{Round, plan};
use alerts::rule::{self, Expanded, Group, Kind, Queries, Rule, Sample};
use alerts::{Alert, Fingerprint};
use client::Problem;
use client::view::RuleEvaluation;
use fleet::promql::{Omission, Run};
use fleet::rules::Evaluated;
use fleet::scope::Scope;
use fleet::{FleetError, Work, now_ms};
use observe::logs::Search;
use observe::metrics::MESH_WIDE;
use observe::metrics::names::PROJECT_ID;
use promql::series::{Labels, Millis, NAME, Series};
use promql::{Answer, Input, LabelSet, Query, Range, STALE, Value};
use scheduler::condition::one_line;
use scheduler::fair;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use text::quantity::show_duration;
use tracing::debug;

/// The least time between two writes of an alert whose value or annotations have changed.
const REFRESH_MS: Millis = 300_000;
/// The most stored alerts of a rule, with those that silent nodes or `keep_firing_for` hold.
const STORED_MAX: usize = 2 * rule::ALERTS_MAX;
/// The most alerts of a rule about one project, which could otherwise make the rule fail for all.
const OF_PROJECT_MAX: usize = rule::ALERTS_MAX / 5;
/// The number of series that a head file takes at once, even with the longest scraped labels.
const APPEND_SERIES: usize = 2_000;
const ERROR_CHARS_MAX: usize = 400;
/// The time for the templates of one rule, with their queries. The rest of its group waits for it.
const EXPAND_WITHIN: Duration = Duration::from_secs(30);

/// The state that one evaluation of a group leaves to the next, by the ids of the rules.
#[derive(Default)]
pub(super) struct Recorded {
    /// The series that each rule has stored last.
    series: BTreeMap<u64, BTreeSet<LabelSet>>,
    /// The [`Evaluation::inherited`] for which a rule has ended the series of former evaluators.
    cleaned: BTreeMap<u64, Millis>,
}

/// An evaluation that is due.
pub(super) struct Evaluation {
    pub(super) context: Context,
    pub(super) file: Arc<File>,
    /// The position of the group in its file.
    pub(super) index: usize,
    pub(super) time: Millis,
    /// Another node or process may have stored series of the group before this time.
    pub(super) inherited: Millis,
    pub(super) recorded: Recorded,
}

/// The result of a rule's query.
struct Found {
    samples: Vec<Sample>,
    /// The names of the nodes whose data is missing.
    silent: Vec<String>,
    /// See [`fleet::promql::Outcome::starting`].
    starting: Vec<(String, Millis)>,
    /// The projects that the query has left out. The rule still works for all others.
    omitted: Vec<Omission>,
    /// Annotations for the alerts whose rule does not set them.
    defaults: Vec<(&'static str, String)>,
}

/// The data that the earlier recording rules of a group have lacked.
#[derive(Default)]
struct Unrecorded {
    omitted: Vec<Omission>,
    starting: Vec<(String, Millis)>,
}

impl Evaluation {
    /// Evaluates the rules in order, so that each sees the series of those before it.
    pub(super) async fn run(mut self) -> Recorded {
        let file = Arc::clone(&self.file);
        let group = &file.groups()[self.index];
        let mut unrecorded = Unrecorded::default();
        for rule in &group.rules {
            let began = now_ms();
            let error = self
                .evaluate(rule, &mut unrecorded)
                .await
                .err()
                .map(|problem| one_line(&problem.detail, ERROR_CHARS_MAX));
            if error.is_none()
                && unrecorded.omitted.is_empty()
                && self.context.controllers.is_mine(&file.group_key(group))
                && let Err(problem) = self.end_inherited(rule).await
            {
                debug!("failed to end the old series of {}: {}", rule.name, problem.detail);
            }
            let evaluation = RuleEvaluation { at_ms: self.time, took_ms: now_ms() - began, error };
            let evaluated = Evaluated { name: format!("{}/{}", file.name, rule.name), evaluation };
            fleet::rules::own(&self.context.fleet).insert(file.rule_key(group, rule), evaluated);
        }
        let removed = self.recorded.series.keys().filter(|id| group.rules.iter().all(|rule| rule.id != **id));
        for id in removed.copied().collect::<Vec<u64>>() {
            self.store_if_possible(id, Vec::new()).await;
        }
        self.recorded
    }

    /// Ends the series of a group that this node has lost, unless a rule of their name goes on.
    pub(super) async fn end(mut self) {
        let file = Arc::clone(&self.file);
        let files = self.context.alerts.files();
        for rule in &file.groups()[self.index].rules {
            if !files::rules(&files).any(|(_, other)| other.name == rule.name) {
                self.store_if_possible(rule.id, Vec::new()).await;
            }
        }
    }

    /// Ends the series that a former evaluator has stored for `rule`, and that nobody continues.
    async fn end_inherited(&mut self, rule: &Rule) -> Result<(), Problem> {
        self.recorded.cleaned.retain(|_, time| *time == self.inherited);
        if self.recorded.cleaned.contains_key(&rule.id) || self.time - self.inherited > promql::LOOKBACK {
            return Ok(());
        }
        let (metric, label) = match rule.kind {
            Kind::Record(_) => (rule.name.as_str(), NAME),
            Kind::Alert(_) | Kind::Search { .. } => ("ALERTS", ALERTNAME),
        };
        let [quoted, name] = [metric, rule.name.as_str()].map(serde_json::Value::from);
        let query: Query = format!("timestamp({{{NAME}={quoted},{label}={name},{MESH_WIDE}='1'}})")
            .parse()
            .map_err(Problem::refused)?;
        let found = self.query(&query, None).await?;
        let files = self.context.alerts.files();
        let others = files::rules(&files).filter(|(_, other)| other.name == rule.name && !std::ptr::eq(*other, rule));
        let pause = others.map(|(group, _)| group.interval_ms + group.query_offset_ms).max().unwrap_or(0);
        let mut ended = Vec::new();
        let mut is_done = true;
        for (mut labels, seconds) in found.samples {
            labels.insert(NAME.to_owned(), metric.to_owned());
            labels.remove(MESH_WIDE);
            let is_own = self.recorded.series.get(&rule.id).is_some_and(|own| own.contains(&LabelSet::from(&labels)));
            if is_own {
                continue;
            }
            // Another rule may still continue the series.
            if seconds * 1e3 < (self.query_time() - 2 * pause) as f64 {
                ended.push((labels, STALE));
            } else {
                is_done = false;
            }
        }
        self.append(ended).await?;
        self.recorded.cleaned.extend(is_done.then_some((rule.id, self.inherited)));
        Ok(())
    }

    fn group(&self) -> &Group {
        &self.file.groups()[self.index]
    }

    /// Returns the time that the queries ask for.
    fn query_time(&self) -> Millis {
        self.time - self.group().query_offset_ms
    }

    async fn evaluate(&mut self, rule: &Rule, unrecorded: &mut Unrecorded) -> Result<(), Problem> {
        let directory = self.context.fleet.identity().directory();
        let found = match &rule.kind {
            Kind::Alert(query) => self.query(query, Some(rule)).await?,
            Kind::Search { query, above, within_ms } => self.search(query, *above, *within_ms).await?,
            Kind::Record(query) => {
                let Found { samples, omitted, starting, .. } = self.query(query, Some(rule)).await?;
                unrecorded.omitted.extend_from_slice(&omitted);
                unrecorded.starting.extend(starting);
                // The series of such a project have not ended, so they get no mark.
                if let Some(before) = self.recorded.series.get_mut(&rule.id).filter(|_| !unrecorded.omitted.is_empty())
                {
                    before.retain(|labels| !is_unknown(&unrecorded.omitted, &labels.to_labels(), rule, &directory));
                }
                self.store(rule.id, samples).await?;
                return flood::report(&omitted, &directory);
            }
        };
        let Found { mut samples, silent, mut starting, omitted, defaults } = found;
        starting.extend_from_slice(&unrecorded.starting);
        let mut shares = Ok(());
        if samples.len() > OF_PROJECT_MAX {
            let stored = rows::of_rule(&self.context.mesh, &self.file.rule_key(self.group(), rule)).await?;
            let stored = stored.values().map(|record| &record.alert);
            shares = cut_to_shares(&mut samples, rule, stored, &directory);
        }
        let queries = Queries::default();
        let cancel = queries.cancel_flag();
        let Ok(alerts) = tokio::time::timeout(EXPAND_WITHIN, self.expand(rule, samples, queries)).await else {
            cancel.store(true, Ordering::Relaxed);
            return Err(Problem::refused(format!("its templates take more than {} s", EXPAND_WITHIN.as_secs())));
        };
        let (Expanded { mut alerts, skipped }, of_templates) = alerts?;
        for (_, alert) in &mut alerts {
            for (name, text) in &defaults {
                alert.annotations.entry((*name).to_owned()).or_insert_with(|| text.clone());
            }
        }
        self.update(rule, alerts, silent, &starting, &[omitted.as_slice(), &unrecorded.omitted].concat())
            .await
            .and(shares)?;
        if let Some((labels, error)) = skipped {
            let of = owner(&labels, &directory).map(|name| format!(" of the project {name}")).unwrap_or_default();
            return Err(Problem::refused(format!("it leaves out a series{of}, because {error}")));
        }
        flood::report(&[omitted, of_templates].concat(), &directory)
    }

    /// Runs the query of `rule`, or that of a template.
    async fn query(&self, query: &Query, rule: Option<&Rule>) -> Result<Found, Problem> {
        let fleet = &self.context.fleet;
        let limit = self.group().limit;
        let directory = fleet.identity().directory();
        let copy = rule.cloned();
        let choose = move |series: &[Vec<Input>], run: Run<'_>| {
            let records = copy.as_ref().is_some_and(|rule| matches!(rule.kind, Kind::Record(_)));
            let may_copy_labels = records && series.iter().flatten().any(|one| !one.labels.get(PROJECT_ID).is_empty());
            let check = |answer: &Answer| {
                let samples = samples_of(answer, copy.as_ref(), limit)?;
                if may_copy_labels { flood::check_unowned(&samples) } else { Ok(()) }
            };
            flood::isolate(series, run, check, &directory)
        };
        let outcome = fleet.promql_with(&Scope::ALL, query, Range::instant(self.query_time()), choose).await?;
        let samples = samples_of(&outcome.answer, rule, limit)?;
        Ok(Found {
            samples,
            silent: outcome.silent,
            starting: outcome.starting,
            omitted: outcome.omitted,
            defaults: Vec::new(),
        })
    }

    async fn search(&self, query: &str, above: u64, within_ms: Millis) -> Result<Found, Problem> {
        let nanos = |time: Millis| Some(time.max(0).unsigned_abs().saturating_mul(1_000_000));
        let search = Search {
            query: query.to_owned(),
            since: nanos(self.query_time() - within_ms),
            until: nanos(self.query_time()),
            limit: LINES_MAX,
            count: true,
            ..Search::default()
        };
        let (answer, silent) = fleet::logs::search_naming_silent(&self.context.fleet, &search, None).await?;
        let count = answer.total.unwrap_or(0);
        if let Some(cut) = answer.truncated.first().filter(|_| count <= above) {
            return Err(Problem::refused(format!("{} has not searched all lines: {}", cut.node, cut.reason)));
        }
        let within = show_duration(Duration::from_millis(within_ms.unsigned_abs()));
        let quoted = query.replace('\'', r"'\''");
        let defaults = vec![
            (annotation::SUMMARY, format!("log lines within {within} that match `{query}`: {count}")),
            (
                annotation::LOGS,
                log_lines(&answer.lines, |line| format!("{} on {}: {}", line.origin(), line.node, line.text)),
            ),
            (annotation::NEXT, format!("read them: shoal grep --since {within} -- '{quoted}'")),
        ];
        let samples = Vec::from_iter((count > above).then(|| (Labels::new(), count as f64)));
        Ok(Found { samples, silent, starting: Vec::new(), omitted: Vec::new(), defaults })
    }

    /// Expands the templates of a rule, and runs the queries that they ask for. Also returns the
    /// projects that these queries have left out.
    async fn expand(
        &self,
        rule: &Rule,
        samples: Vec<Sample>,
        mut queries: Queries,
    ) -> Result<(Expanded, Vec<Omission>), Problem> {
        let mut omitted = Vec::new();
        if samples.is_empty() {
            return Ok((Expanded::default(), omitted));
        }
        let input = Arc::new((rule.clone(), samples, self.time));
        loop {
            let input = Arc::clone(&input);
            let expand = move || {
                let (rule, samples, time) = &*input;
                (rule.alerts(samples, *time, &queries), queries)
            };
            let alerts;
            (alerts, queries) = host::spawn_blocking(expand).await.map_err(Problem::failed)?;
            let wanted = queries.take_wanted();
            if wanted.is_empty() {
                return Ok((alerts, omitted));
            }
            for text in wanted {
                let found = async { self.query(&text.parse().map_err(Problem::refused)?, None).await }.await;
                omitted.extend(found.iter().flat_map(|found| found.omitted.clone()));
                queries.answer(text, found.map(|found| found.samples).map_err(|problem| problem.detail));
            }
        }
    }

    /// Writes the changes of a rule's alerts, and stores its series of the metric `ALERTS`.
    async fn update(
        &mut self,
        rule: &Rule,
        found: Vec<(Fingerprint, Alert)>,
        silent: Vec<String>,
        starting: &[(String, Millis)],
        omitted: &[Omission],
    ) -> Result<(), Problem> {
        let Context { mesh, alerts, controllers, .. } = &self.context;
        let members = alerts.members();
        if !controllers.is_mine(&self.file.group_key(self.group())) {
            return Ok(());
        }
        let key = self.file.rule_key(self.group(), rule);
        let mut stored = rows::of_rule(mesh, &key).await?;
        let capacity =
            STORED_MAX.saturating_sub(stored.len()).min(rows::ALERTS_MAX.saturating_sub(alerts.current().len()));
        let reach_ms =
            if silent.is_empty() || stored.is_empty() { 0 } else { files::reach(&alerts.files(), rule, self.time) };
        let round = Round {
            now: self.time,
            for_ms: rule.for_ms,
            keep_firing_for_ms: rule.keep_firing_for_ms,
            refresh_ms: REFRESH_MS,
            reach_ms: reach_ms.saturating_add(self.group().query_offset_ms),
            members: &members.names,
            silent: &silent.into_iter().collect(),
            capacity,
        };
        let directory = self.context.fleet.identity().directory();
        let present: BTreeSet<Fingerprint> = found.iter().map(|(id, _)| *id).collect();
        let is_held = |id: &Fingerprint| {
            stored.get(id).is_some_and(|old| {
                is_unknown(omitted, &old.alert.labels, rule, &directory)
                    || awaits_samples(&old.alert, starting, &members.names)
            })
        };
        let mut plan = plan(&stored, found, round);
        plan.changes.retain(|(id, _)| present.contains(id) || !is_held(id));
        rows::write(mesh, &key, &plan.changes).await?;
        for (id, record) in plan.changes {
            stored.remove(&id);
            stored.extend(record.map(|record| (id, record)));
        }
        let samples = stored.values().map(|record| rule::alerts_sample(&record.alert)).collect();
        self.store_if_possible(rule.id, samples).await;
        if plan.dropped > 0 {
            let limits = format!("a rule has at most {STORED_MAX} alerts, and the mesh {}", rows::ALERTS_MAX);
            return Err(Problem::refused(format!("some of its alerts are left out, because {limits}")));
        }
        Ok(())
    }

    /// Like [`Self::store`], for series without which the rule still works, as on a full disk.
    async fn store_if_possible(&mut self, rule: u64, samples: Vec<Sample>) {
        if let Err(error) = self.store(rule, samples).await {
            debug!("failed to store the series of a rule of {}: {error}", self.file.name);
        }
    }

    /// Stores the samples of a rule on this host, and ends the series that it no longer has.
    async fn store(&mut self, rule: u64, samples: Vec<Sample>) -> Result<(), FleetError> {
        let current: BTreeSet<LabelSet> = samples.iter().map(|(labels, _)| labels.into()).collect();
        let before = self.recorded.series.remove(&rule).unwrap_or_default();
        let ended = before.difference(&current).map(|labels| (labels.to_labels(), STALE));
        let samples = samples.into_iter().chain(ended).collect();
        self.recorded.series.extend((!current.is_empty()).then_some((rule, current)));
        self.append(samples).await
    }

    async fn append(&self, samples: Vec<Sample>) -> Result<(), FleetError> {
        let time = self.query_time();
        let series = |(mut labels, value): Sample| {
            labels.insert(MESH_WIDE.to_owned(), "1".to_owned());
            Series { labels, samples: vec![(time, value)] }
        };
        let series: Vec<Series> = samples.into_iter().map(series).collect();
        if series.is_empty() {
            return Ok(());
        }
        let name = format!("rules-{}", self.file.group_key(self.group()).replace('/', "-"));
        let interval = self.group().interval_ms;
        let append = move |host: &observe::Host| {
            if !host.engine().observe_settings()?.enabled {
                return Err(FleetError::failed(
                    "`enabled = false` in the table [observe] of this host forbids storing it",
                ));
            }
            let mut writer = host.rule_writer(&name, interval);
            series.chunks(APPEND_SERIES).try_for_each(|part| writer.append(part)).map_err(FleetError::failed)
        };
        self.context.fleet.blocking(Work::Write, append).await
    }
}

/// Returns true if `alert` is older than the start of a node in `starting`, and may depend on it.
fn awaits_samples(alert: &Alert, starting: &[(String, Millis)], members: &BTreeSet<String>) -> bool {
    let about = [NODE, "instance"].into_iter().map(|label| alert.label(label)).find(|name| members.contains(*name));
    starting.iter().any(|(node, started)| alert.active_ms < *started && about.is_none_or(|name| name == node))
}

/// Returns the samples of an answer or, for a recording rule, those that it stores. `limit` is that
/// of the group.
fn samples_of(answer: &Answer, rule: Option<&Rule>, limit: usize) -> Result<Vec<Sample>, Problem> {
    let limit = if limit == 0 || rule.is_none() { SERIES_MAX } else { limit.min(SERIES_MAX) };
    let samples = match &answer.value {
        Value::Scalar(value) => vec![(Labels::new(), *value)],
        Value::Vector(samples) if samples.len() > limit => {
            return Err(Problem::refused(rule::ResultError::TooMany { count: samples.len(), limit }));
        }
        Value::Vector(samples) => samples.iter().map(|(labels, value)| (labels.to_labels(), *value)).collect(),
        Value::Matrix(_) | Value::String(_) => return Err(Problem::refused("the query is no instant vector")),
    };
    match rule.filter(|rule| matches!(rule.kind, Kind::Record(_))) {
        Some(rule) => rule.records(samples).map_err(Problem::refused),
        None => Ok(samples),
    }
}

/// Drops the samples of each project beyond its share, and those that would fail the rule. It then
/// returns the error for the rule to show. The samples of `stored` alerts stay, so that a flood
/// resolves none.
fn cut_to_shares<'a>(
    samples: &mut Vec<Sample>,
    rule: &Rule,
    stored: impl Iterator<Item = &'a Alert>,
    directory: &Directory,
) -> Result<(), Problem> {
    let stored: BTreeSet<_> = stored.map(|alert| identity(&alert.labels, rule)).collect();
    let is_new = |sample: &Sample| !stored.contains(&identity(&sample.0, rule));
    let owner = |sample: &Sample| owner(&sample.0, directory);
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    samples.sort_by(|one, other| one.0.cmp(&other.0));
    samples.sort_by_cached_key(is_new);
    samples.retain(|sample| {
        let Some(project) = owner(sample) else { return true };
        let count = counts.entry(project).or_default();
        *count += 1;
        *count <= OF_PROJECT_MAX
    });
    let count = samples.len();
    if count > rule::ALERTS_MAX {
        // Any project may have caused the samples without an owner, so together they get one share.
        let name = |sample: &Sample| owner(sample).map_or_else(|| words(&sample.0, rule), str::to_owned);
        let (mut chosen, others): (Vec<_>, Vec<_>) = samples.iter().cloned().partition(|one| owner(one).is_some());
        chosen.extend(fair::take(others, OF_PROJECT_MAX, name));
        chosen.retain(is_new);
        samples.retain(|sample| !is_new(sample));
        samples.truncate(rule::ALERTS_MAX);
        let remaining = rule::ALERTS_MAX - samples.len();
        samples.extend(fair::take(chosen, remaining, name));
        let error = rule::ResultError::TooMany { count, limit: rule::ALERTS_MAX };
        return Err(Problem::refused(format!("some of its alerts are left out, because {error}")));
    }
    counts.retain(|_, count| *count > OF_PROJECT_MAX);
    if counts.is_empty() {
        return Ok(());
    }
    let projects = Vec::from_iter(counts.into_keys()).join(", ");
    Err(Problem::refused(format!("its alerts beyond {OF_PROJECT_MAX} are left out for these projects: {projects}")))
}

/// Returns the name of the project that a sample is about.
fn owner<'a>(labels: &Labels, directory: &'a Directory) -> Option<&'a str> {
    let by_id = labels.get(PROJECT_ID).and_then(|id| directory.projects.iter().find(|(_, project)| project.id == *id));
    by_id.map(|(name, _)| name.as_str()).or_else(|| Some(directory.owner(rows::object(labels))?.0))
}

/// Applies [`flood::hides`] to the labels that a result of `rule` has from its query.
fn is_unknown(omitted: &[Omission], labels: &Labels, rule: &Rule, directory: &Directory) -> bool {
    flood::hides(omitted, &(&identity(labels, rule)).into(), directory)
}

/// Returns the labels that a sample and its alert have in common.
fn identity(labels: &Labels, rule: &Rule) -> Labels {
    let mut labels = labels.clone();
    labels.retain(|name, _| name != NAME && name != ALERTNAME && !rule.labels.contains_key(name));
    labels
}

/// Joins the values of a sample's labels. The name of a container begins with that of its project.
fn words(labels: &Labels, rule: &Rule) -> String {
    Vec::from_iter(identity(labels, rule).into_values()).join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Cuts samples that have only `label`, and returns the values that stay, and the error.
    fn cut(label: &str, values: impl Iterator<Item = String>, stored: &[&str]) -> (Vec<String>, Option<String>) {
        let text = "groups: [{name: g, rules: [{alert: A, expr: up, labels: {severity: warning}}]}]";
        let rule = rule::parse(text, &|_| Ok(())).unwrap().remove(0).rules.remove(0);
        let sample =
            |value: String| (Labels::from([(label.to_owned(), value), (NAME.to_owned(), "up".to_owned())]), 1.0);
        let alerts = |samples: &[Sample]| rule.alerts(samples, 0, &Queries::default()).alerts;
        let stored = alerts(&Vec::from_iter(stored.iter().map(|value| sample((*value).to_owned()))));
        let mut directory = Directory::default();
        for name in ["shop", "a", "b", "c", "d", "e"] {
            directory.projects.entry(name.to_owned()).or_default().id = format!("id-{name}");
        }
        let mut samples = Vec::from_iter(values.map(sample));
        let result = cut_to_shares(&mut samples, &rule, stored.iter().map(|(_, alert)| alert), &directory);
        let kept = alerts(&samples).iter().map(|(_, alert)| alert.label(label).to_owned()).collect();
        (kept, result.err().map(|problem| problem.detail))
    }

    fn names(project: &str, count: usize) -> impl Iterator<Item = String> {
        (0..count).map(move |number| format!("{project}_{number}"))
    }

    #[test]
    fn alerts_beyond_the_share_of_a_project_are_reported() {
        let (kept, error) = cut("service", names("shop", OF_PROJECT_MAX + 1).chain(names("web", 1)), &["shop_99"]);
        assert!(error.unwrap().ends_with("projects: shop"));
        assert!(kept.len() == OF_PROJECT_MAX + 1 && kept.contains(&"shop_99".to_owned()));
        assert_eq!(cut("service", kept.into_iter(), &[]).1, None);
    }

    #[test]
    fn a_flood_without_an_owner_leaves_the_old_and_new_alerts_of_others() {
        let flood = names("shop", 900).chain((0..900).map(|number| format!("x{number}")));
        let (kept, error) = cut("name", flood.chain(names("web", 1)).chain(names("zoo", 1)), &["zoo_0"]);
        assert!(error.unwrap().contains("left out"));
        assert_eq!(kept.len(), OF_PROJECT_MAX + 1);
        assert!(kept.contains(&"web_0".to_owned()) && kept.contains(&"zoo_0".to_owned()));
    }

    #[test]
    fn several_projects_at_their_shares_do_not_fail_a_rule() {
        let full = ["a", "b", "c", "d", "e"].into_iter().flat_map(|project| names(project, OF_PROJECT_MAX));
        let (kept, _) = cut("service", full.chain(names("shop", 1)), &[]);
        assert!(kept.len() == rule::ALERTS_MAX && kept.contains(&"shop_0".to_owned()));
    }

    #[test]
    fn the_id_of_a_project_counts_before_the_name_of_an_object() {
        let mut directory = Directory::default();
        directory.projects.entry("shop".to_owned()).or_default().id = "1".to_owned();
        directory.projects.entry("blog".to_owned()).or_default().id = "2".to_owned();
        let labels =
            [(PROJECT_ID, "1"), ("route", "blog-www")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(owner(&labels.into(), &directory), Some("shop"));
    }

    #[test]
    fn the_limit_of_a_group_binds_its_rules_and_not_their_templates() {
        let text = "groups: [{name: g, rules: [{alert: A, expr: up}]}]";
        let rule = rule::parse(text, &|_| Ok(())).unwrap().remove(0).rules.remove(0);
        let value = Value::Vector(vec![(LabelSet::default(), 1.0); 2]);
        let answer = Answer { value, warnings: Vec::new(), infos: Vec::new() };
        let fits = |(rule, limit)| samples_of(&answer, rule, limit).is_ok();
        assert_eq!([(Some(&rule), 1), (Some(&rule), 0), (None, 1)].map(fits), [false, true, true]);
    }

    #[test]
    fn a_starting_node_holds_only_older_alerts_that_may_depend_on_it() {
        let is_held = |(node, active_ms): (&str, Millis)| {
            let alert = Alert { labels: [(NODE.to_owned(), node.to_owned())].into(), active_ms, ..Alert::default() };
            awaits_samples(&alert, &[("n1".to_owned(), 5)], &["n1", "n2"].map(str::to_owned).into())
        };
        assert_eq!([("n1", 0), ("", 0), ("n2", 0), ("n1", 9)].map(is_held), [true, true, false, false]);
    }
}
