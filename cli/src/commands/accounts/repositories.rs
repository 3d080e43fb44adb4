//! The subcommands of `shoal project` for a project's repositories: immutable tags, retention and
//! webhooks.

use super::{Accounts, list};
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use access::registry::{EventKind, Retention, Settings, Webhook};
use clap::Args;
use client::request;
use client::view::ProjectSettings;
use std::collections::BTreeMap;
use std::time::Duration;
use text::quantity::{parse_duration_ms, show_duration};

/// Show or set the tags that can be neither moved nor deleted
///
/// Example: shoal project immutable shop 'v*' 'release-*'
#[derive(Debug, Args)]
pub(crate) struct Immutable {
    /// Remove all patterns
    #[arg(long, conflicts_with = "patterns")]
    clear: bool,
    /// Name of the project
    project: String,
    /// Patterns with `*`, `?` and `[a-z]` that replace the current ones
    patterns: Vec<String>,
}

/// Show or set the rules that delete a project's old images
///
/// The flags replace all current rules. A tag stays if one of the --keep flags selects it, or if
/// there is none. Images in use and immutable tags always stay, with their signatures.
///
/// Example: shoal project retention shop --keep-last 10 --keep-tags 'v*' --untagged 7d --every 1d
#[derive(Debug, Args)]
pub(crate) struct RetentionRules {
    /// Keep the last N tags of each repository, or the last N that match PATTERN (repeatable)
    #[arg(long, value_name = "[PATTERN=]N", value_delimiter = ',', value_parser = counted_pattern)]
    keep_last: Vec<(String, u32)>,
    /// Keep the tags that were pushed within this time
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    keep_within: Option<u64>,
    /// Keep the tags that match these patterns
    #[arg(long, value_name = "PATTERNS", value_delimiter = ',')]
    keep_tags: Vec<String>,
    /// Delete images without a tag that were pushed longer ago than this, but at least 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    untagged: Option<u64>,
    /// Apply the rules now, and then at this interval [default: only on request]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration_ms)]
    every: Option<u64>,
    /// Remove all rules
    #[arg(long, conflicts_with_all = ["keep_last", "keep_within", "keep_tags", "untagged", "every"])]
    clear: bool,
    /// Name of the project
    project: String,
}

/// Add or replace a webhook, and print the secret that signs its requests
///
/// Example: shoal project webhook create shop ci https://ci.example.com/hook --events push
#[derive(Debug, Args)]
pub(crate) struct AddWebhook {
    /// Events to send: push, delete or quota [default: all]
    #[arg(long, value_name = "EVENTS", value_delimiter = ',', value_parser = event_kind)]
    events: Vec<EventKind>,
    /// Name of the project
    project: String,
    /// Name of the webhook
    name: String,
    /// Address that receives a POST for each event
    url: String,
}

/// List the webhooks of a project
#[derive(Debug, Args)]
pub(crate) struct LsWebhooks {
    #[command(flatten)]
    output: Output,
    /// Name of the project
    project: String,
}

/// Remove a webhook and its waiting events
#[derive(Debug, Args)]
pub(crate) struct RmWebhook {
    /// Name of the project
    project: String,
    /// Name of the webhook
    name: String,
}

fn counted_pattern(text: &str) -> Result<(String, u32), &'static str> {
    let (pattern, count) = text.split_once('=').unwrap_or(("*", text));
    Ok((pattern.to_owned(), count.parse().map_err(|_| "expected a number, or a pattern with one, such as 'v*=5'")?))
}

fn event_kind(text: &str) -> Result<EventKind, &'static str> {
    EventKind::ALL.into_iter().find(|kind| kind.name() == text).ok_or("expected push, delete or quota")
}

/// Returns the settings without the secrets of webhooks, as every member may read them.
fn shown(accounts: &Accounts, project: &str) -> Result<Settings, Error> {
    Ok(accounts.call(request::ProjectGet { project: project.to_owned() })?.registry)
}

fn whole(accounts: &Accounts, project: &str) -> Result<Settings, Error> {
    Ok(accounts.call(request::ProjectSettingsGet { project: project.to_owned() })?.registry.unwrap_or_default())
}

fn save(accounts: &Accounts, project: &str, settings: Settings) -> Result<(), Error> {
    let body = ProjectSettings { is_public: None, registry: Some(settings) };
    accounts.call(request::ProjectSettingsSet { project: project.to_owned(), body }).map(drop)
}

pub(crate) fn immutable(accounts: &Accounts, Immutable { clear, project, patterns }: Immutable) -> Result<(), Error> {
    if clear || !patterns.is_empty() {
        save(accounts, &project, Settings { immutable_tags: patterns, ..whole(accounts, &project)? })?;
    }
    for pattern in shown(accounts, &project)?.immutable_tags {
        println!("{pattern}");
    }
    Ok(())
}

pub(crate) fn retention(accounts: &Accounts, args: RetentionRules) -> Result<(), Error> {
    let RetentionRules { keep_last, keep_within, keep_tags, untagged, every, clear, project } = args;
    let mut keep_last_of = BTreeMap::new();
    for (pattern, count) in keep_last {
        if keep_last_of.insert(pattern.clone(), count).is_some() {
            return Err(Error::new(format!("--keep-last has two numbers for the tags {pattern}: give only one")));
        }
    }
    let keep_last = keep_last_of.remove("*");
    let rules = Retention {
        keep_last,
        keep_last_of,
        keep_within_ms: keep_within,
        keep_tags,
        untagged_after_ms: untagged,
        every_ms: every,
    };
    if clear || rules != Retention::default() {
        save(accounts, &project, Settings { retention: (!clear).then_some(rules), ..whole(accounts, &project)? })?;
    }
    let Some(rules) = shown(accounts, &project)?.retention else {
        println!("Every image of {project} is kept.");
        return Ok(());
    };
    let time = |ms| show_duration(Duration::from_millis(ms));
    let kept = [
        rules.keep_last.map(|count| format!("the last {count}")),
        rules.keep_within_ms.map(|ms| format!("those younger than {}", time(ms))),
    ];
    let counted = rules.keep_last_of.iter().map(|(pattern, count)| format!("the last {count} of {pattern}"));
    let kept = list(kept.into_iter().flatten().chain(counted).chain(rules.keep_tags.iter().cloned()));
    println!("Kept tags:       {}", if rules.selects_tags() { kept.as_str() } else { "all" });
    println!(
        "Untagged images: {}",
        rules.untagged_after_ms.map_or_else(|| "kept".into(), |ms| format!("deleted after {}", time(ms)))
    );
    println!(
        "Applied:         {}",
        rules.every_ms.map_or_else(|| "on request".into(), |ms| format!("every {}", time(ms)))
    );
    Ok(())
}

pub(crate) fn add_webhook(accounts: &Accounts, args: AddWebhook) -> Result<(), Error> {
    let AddWebhook { events, project, name, url } = args;
    let mut settings = whole(accounts, &project)?;
    // A webhook that only gets a new address or new events keeps its secret.
    let secret = settings.webhooks.remove(&name).map_or_else(access::token::secret, |old| old.secret);
    settings.webhooks.insert(name, Webhook { url, secret: secret.clone(), events: events.into_iter().collect() });
    save(accounts, &project, settings)?;
    println!("{secret}");
    Ok(())
}

pub(crate) fn ls_webhooks(accounts: &Accounts, args: &LsWebhooks) -> Result<(), Error> {
    #[derive(serde::Serialize)]
    struct Row {
        name: String,
        url: String,
        events: Vec<&'static str>,
    }
    let row = |(name, Webhook { url, secret: _, events }): (String, Webhook)| {
        let kinds = EventKind::ALL.into_iter().filter(|kind| events.is_empty() || events.contains(kind));
        Row { name, url, events: kinds.map(EventKind::name).collect() }
    };
    let rows: Vec<Row> = whole(accounts, &args.project)?.webhooks.into_iter().map(row).collect();
    args.output.print(&["NAME", "URL", "EVENTS"], &rows, |Row { name, url, events }| Entry {
        id: name.clone(),
        name: name.clone(),
        cells: vec![name.clone(), url.clone(), list(events)],
    })
}

pub(crate) fn rm_webhook(accounts: &Accounts, RmWebhook { project, name }: RmWebhook) -> Result<(), Error> {
    let mut settings = whole(accounts, &project)?;
    if settings.webhooks.remove(&name).is_none() {
        return Err(Error::new(format!("no such webhook: {name}")).hint(format!("shoal project webhook ls {project}")));
    }
    save(accounts, &project, settings)?;
    println!("{name}");
    Ok(())
}
