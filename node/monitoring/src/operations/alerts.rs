//! Operations for current alerts and for rule files.

use crate::Context;
use crate::alerts::files::{self, FILES_MAX, File, FileRow, RULE_FILES};
use crate::alerts::rows;
use access::directory::Project;
use alerts::Alert;
use alerts::rule::{BUILTIN, BUILTIN_NAME, Group, Kind, Rule};
use client::view::{AlertView, Done, NewRule, RuleFileText, RuleFileView, RuleGroupView, RuleKind, RuleView};
use client::{Problem, request};
use observe::metrics::names::PROJECT_ID;
use operation::context::durability_name;
use operation::{Call, Operation};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum time that an operation waits until this node lists the change of a rule file.
const LISTED_WITHIN: Duration = Duration::from_secs(1);

impl Operation<Context> for request::AlertList {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Vec<AlertView>, Problem> {
        let current = context.alerts.current();
        let list = context.with_routing(move |facts, posted, now| {
            let muting = facts.muting(now);
            let view = |alert: &Alert| AlertView {
                fingerprint: alerts::Fingerprint::of_alertmanager(&alert.labels).to_string(),
                state: alert.state(),
                silenced_by: muting.silenced_by(&alert.labels).into_iter().map(str::to_owned).collect(),
                inhibited_by: muting.inhibited_by(&alert.labels).into_iter().map(str::to_owned).collect(),
                alert: alert.clone(),
            };
            let posted = posted.values().filter(|notice| notice.fires_at(now)).map(|notice| notice.to_alert());
            let is_new = |alert: &Alert| current.iter().all(|own| own.labels != alert.labels);
            current.iter().chain(&posted.filter(is_new).collect::<Vec<_>>()).map(view).collect::<Vec<_>>()
        });
        let mut views = list.await?;
        if call.rights.mesh.is_none() {
            let services = context.visible_services(call).await?;
            let directory = context.fleet.identity().directory();
            views.retain(|view| {
                let object = view.object().filter(|(label, name)| *label != "service" || services.contains(*name));
                let owner = object.and_then(|(_, name)| directory.owner(name));
                owner.is_some_and(|(_, project)| is_about(&view.alert, project))
            });
        }
        views.sort_by(|one, other| other.state.cmp(&one.state).then_with(|| one.alert.labels.cmp(&other.alert.labels)));
        Ok(views)
    }
}

/// Tells a project from an earlier one of its name. An alert without an id is about neither.
fn is_about(alert: &Alert, project: &Project) -> bool {
    alert.labels.get(PROJECT_ID) == Some(&project.id)
}

impl Operation<Context> for request::RuleFileList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<RuleFileView>, Problem> {
        views(context, context.alerts.files().values().cloned().collect()).await
    }
}

impl Operation<Context> for request::RuleFileGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<RuleFileText, Problem> {
        let row = RULE_FILES.entry(&context.mesh, &self.name).await?.value;
        let text = match row.map_err(|cause| Problem::failed(format!("failed to read it: {cause}")))? {
            Some(row) => row.text,
            None if self.name == BUILTIN_NAME => BUILTIN.to_owned(),
            None => return Err(no_file(&self.name)),
        };
        Ok(RuleFileText { text })
    }
}

impl Operation<Context> for request::RuleFileLoad {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RuleFileView, Problem> {
        let Self { name, body: RuleFileText { text } } = self;
        check(&text).await?.map_err(|error| Problem::refused(format!("{error}; the old rules stay")))?;
        store(context, call, name, &text, true).await
    }
}

impl Operation<Context> for request::RuleAdd {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<RuleFileView, Problem> {
        let name = self.body.name.clone();
        let text = file_text(self.body)?;
        check(&text).await?.map_err(|error| Problem::refused(error.reason))?;
        if context.alerts.files().contains_key(&name) {
            return Err(Problem::conflict(format!(
                "a rule file is called {name} already; `shoal alert rules rm {name}` removes it"
            )));
        }
        store(context, call, name, &text, false).await
    }
}

impl Operation<Context> for request::RuleFileRemove {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let Self { name } = self;
        if !RULE_FILES.exists(&context.mesh, &name).await? {
            let disable =
                "the built-in rules cannot be removed; disable them: shoal alert rules load --name builtin /dev/null";
            return Err(if name == BUILTIN_NAME { Problem::refused(disable) } else { no_file(&name) });
        }
        let mut listed = context.alerts.watch_files();
        let written = context.write(call, RULE_FILES.delete(&name)).await?;
        let _ = tokio::time::timeout(LISTED_WITHIN, listed.changed()).await;
        Ok(Done { subject: name, durability: Some(durability_name(written.durability)), count: None })
    }
}

async fn check(text: &str) -> Result<Result<(), yaml::Error>, Problem> {
    let text = text.to_owned();
    host::spawn_blocking(move || files::parse(&text).map(drop)).await.map_err(Problem::failed)
}

async fn store(
    context: &Context,
    call: &Call,
    name: String,
    text: &str,
    replaces: bool,
) -> Result<RuleFileView, Problem> {
    service::check_name(&name).map_err(|error| Problem::refused(format!("the name of the rule file: {error}")))?;
    let mut listed = context.alerts.watch_files();
    let known = context.alerts.files();
    if known.len() >= FILES_MAX && !known.contains_key(&name) {
        return Err(Problem::refused(format!("the mesh has reached the limit of {FILES_MAX} rule files; join some")));
    }
    let row = FileRow::new(text);
    let write = RULE_FILES.put(&name, &row);
    context.write(call, if replaces { write } else { write.only_if(RULE_FILES.absent(&name)) }).await?;
    let _ = tokio::time::timeout(LISTED_WITHIN, listed.changed()).await;
    let file = host::spawn_blocking(move || File::read(&name, &row.text)).await.map_err(Problem::failed)?;
    Ok(file_view(context, &file))
}

/// Returns the text of a rule file with one rule.
fn file_text(rule: NewRule) -> Result<String, Problem> {
    let NewRule { name, expr, search, above, within, r#for, interval, labels, annotations } = rule;
    if expr.is_some() == search.is_some() {
        return Err(Problem::refused("a rule needs either `expr` or `search`"));
    }
    if expr.is_some() && (above.is_some() || within.is_some()) {
        return Err(Problem::refused("`above` and `within` belong to `search`; compare within `expr` instead"));
    }
    let mut rule = json!({
        "alert": name, "expr": expr, "search": search, "above": above, "within": within, "for": r#for,
        "labels": labels, "annotations": annotations,
    });
    rule.as_object_mut().expect("it is an object").retain(|_, value| !value.is_null() && *value != json!({}));
    let group = json!({"name": name, "interval": interval.as_deref().unwrap_or("1m"), "rules": [rule]});
    yaml::to_string(&json!({"groups": [group]})).map_err(Problem::failed)
}

/// Describes files with the alerts and the last evaluations of their rules.
async fn views(context: &Context, files: Vec<Arc<File>>) -> Result<Vec<RuleFileView>, Problem> {
    let mut views: Vec<RuleFileView> = files.iter().map(|file| file_view(context, file)).collect();
    let mut evaluators = BTreeMap::new();
    let mut rules = BTreeMap::new();
    for (file, view) in files.iter().zip(&mut views) {
        for (group, view) in file.groups().iter().zip(&mut view.groups) {
            evaluators.extend(view.evaluator.clone().map(|node| (file.group_key(group), node)));
            rules.extend(group.rules.iter().map(|rule| file.rule_key(group, rule)).zip(&mut view.rules));
        }
    }
    let mut evaluations = fleet::rules::ask(&context.fleet, &evaluators).await?;
    for (key, rule) in &mut rules {
        rule.evaluation = evaluations.remove(key);
    }
    for (key, record) in rows::read(&context.mesh, "").await? {
        if let Some(rule) = rules.get_mut(key.trim_end_matches(|letter| letter != '/')) {
            rule.alerts.push(record.alert);
        }
    }
    Ok(views)
}

fn file_view(context: &Context, file: &File) -> RuleFileView {
    let ranking = context.controllers.ranking();
    let group = |group: &Group| RuleGroupView {
        name: group.name.clone(),
        interval_ms: group.interval_ms,
        limit: group.limit,
        evaluator: ranking.first(&file.group_key(group)).map(str::to_owned),
        rules: group.rules.iter().map(rule_view).collect(),
    };
    let error = file.groups.as_ref().err().cloned();
    RuleFileView { name: file.name.clone(), error, groups: file.groups().iter().map(group).collect() }
}

fn rule_view(rule: &Rule) -> RuleView {
    let Rule { id: _, name, kind, for_ms, keep_firing_for_ms, labels, annotations } = rule.clone();
    let (kind, query, above, within_ms) = match kind {
        Kind::Alert(query) => (RuleKind::Alert, query.into(), None, None),
        Kind::Search { query, above, within_ms } => (RuleKind::Search, query, Some(above), Some(within_ms)),
        Kind::Record(query) => (RuleKind::Record, query.into(), None, None),
    };
    RuleView {
        name,
        kind,
        query,
        above,
        within_ms,
        for_ms,
        keep_firing_for_ms,
        labels,
        annotations,
        alerts: Vec::new(),
        evaluation: None,
    }
}

fn no_file(name: &str) -> Problem {
    Problem::not_found(format!("no rule file is called {name}; `shoal alert rules ls` lists them"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alert_of_an_earlier_project_is_not_about_the_present_one() {
        let project = Project { id: "new".to_owned(), created_ms: 5, ..Project::default() };
        for (id, active_ms, expected) in
            [(Some("new"), 1, true), (Some("old"), 9, false), (None, 1, false), (None, 9, false)]
        {
            let labels = id.map(|id| (PROJECT_ID.to_owned(), id.to_owned())).into_iter().collect();
            let alert = Alert { labels, annotations: BTreeMap::new(), active_ms, fired_ms: None, value: String::new() };
            assert_eq!(is_about(&alert, &project), expected, "{id:?} {active_ms}");
        }
    }

    #[test]
    fn a_new_rule_becomes_a_file_that_reads_back() {
        let query = "\"disk: full\" # 'a'\n-b";
        let search = NewRule { name: "0755".to_owned(), search: Some(query.to_owned()), ..NewRule::default() };
        let groups = files::parse(&file_text(search.clone()).unwrap()).unwrap();
        assert_eq!(groups[0].rules[0].name, "0755");
        assert_eq!(groups[0].rules[0].kind, Kind::Search { query: query.to_owned(), above: 0, within_ms: 300_000 });
        assert!(file_text(NewRule { expr: Some("up".to_owned()), ..search }).is_err());
    }
}
