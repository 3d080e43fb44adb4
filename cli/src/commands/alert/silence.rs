//! `shoal alert silence` and `alert inhibit`: rules that hold messages back.

use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use alerts::notify::{Inhibition, Matcher, SilenceState, rfc3339};
use clap::Args;
use client::view::{InhibitionView, SilenceAsk, SilenceView};
use client::{Client, request};
use scheduler::condition::one_line;
use text::quantity::parse_duration_ms;

/// The length of an id in a table, which is its part before the first dash.
const SHORT_ID: usize = 8;

/// Hold back the messages about some alerts for a while
///
/// A matcher is LABEL=VALUE, LABEL!=VALUE, LABEL=~REGEX, LABEL!~REGEX or the name of an alert. An
/// alert must meet all of them.
///
/// Example: shoal alert silence node=n3 --for 2h --comment 'new disk'
#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Conditions on the labels of the alerts
    #[arg(required = true, value_name = "MATCHER")]
    matchers: Vec<Matcher>,
    /// Length of the silence, such as 2h or 7d
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_duration_ms)]
    duration: u64,
    /// Reason for the silence
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
}

/// List silences
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Include the silences that expired during the last day
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    output: Output,
}

/// Hold back the messages about some alerts while their cause fires
///
/// An existing rule of this name is replaced.
///
/// Example: shoal alert inhibit create db --source service=shop_db --target 'service=~shop_.*'
#[derive(Debug, Args)]
pub(crate) struct Inhibit {
    /// Name of the rule
    name: String,
    /// Condition on the labels of the cause; repeatable
    #[arg(long, required = true, value_name = "MATCHER")]
    source: Vec<Matcher>,
    /// Condition on the labels of the alerts that are held back; repeatable
    #[arg(long, required = true, value_name = "MATCHER")]
    target: Vec<Matcher>,
    /// Labels whose values must be equal in both alerts
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    equal: Vec<String>,
}

pub(crate) fn add(client: &Client, Add { matchers, duration, comment }: Add) -> Result<(), Error> {
    let comment = comment.unwrap_or_default();
    let body = SilenceAsk { matchers, duration_ms: Some(duration), comment, ..SilenceAsk::default() };
    let view = client.call(&request::SilenceAdd { body })?;
    println!("{}", view.silence.id);
    if view.alerts == 0 {
        warn(&["no alert that fires now matches; `shoal alert ls` shows their labels".to_owned()]);
    }
    Ok(())
}

pub(crate) fn ls(client: &Client, Ls { all, output }: &Ls) -> Result<(), Error> {
    let mut views = client.call(&request::SilenceList)?;
    views.retain(|view| *all || view.state != SilenceState::Expired);
    output.print(&["ID", "MATCH", "STATE", "UNTIL", "ALERTS", "CREATED BY", "COMMENT"], &views, |view| {
        let SilenceView { silence, state, alerts } = view;
        let id = one_line(&silence.id, if output.no_trunc { usize::MAX } else { SHORT_ID });
        let cells = [
            id.clone(),
            show_matchers(&silence.matchers),
            state.as_str().to_owned(),
            rfc3339(silence.ends_ms - silence.ends_ms % 1_000),
            alerts.to_string(),
            silence.created_by.clone(),
            silence.comment.clone(),
        ];
        entry(&id, &cells)
    })
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |id| Ok(client.call(&request::SilenceExpire { id: id.to_owned() })?.subject))
}

pub(crate) fn inhibit(client: &Client, Inhibit { name, source, target, equal }: Inhibit) -> Result<(), Error> {
    println!("{}", client.call(&request::InhibitionAdd { body: Inhibition { name, source, target, equal } })?.subject);
    Ok(())
}

pub(crate) fn inhibit_ls(client: &Client, output: &Output) -> Result<(), Error> {
    output.print(&["NAME", "SOURCE", "TARGET", "EQUAL"], &client.call(&request::InhibitionList)?, |view| {
        let InhibitionView { rule: Inhibition { name, source, target, equal }, built_in } = view;
        let shown = if *built_in { format!("{name} (built in)") } else { name.clone() };
        entry(name, &[shown, show_matchers(source), show_matchers(target), equal.join(",")])
    })
}

pub(crate) fn inhibit_rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| Ok(client.call(&request::InhibitionRemove { name: name.to_owned() })?.subject))
}

pub(super) fn show_matchers(matchers: &[Matcher]) -> String {
    matchers.iter().map(Matcher::to_string).collect::<Vec<_>>().join(" ")
}

/// Returns a row of a table. The cells quote other users and servers, so they lose their control
/// characters.
pub(super) fn entry(name: &str, cells: &[String]) -> Entry {
    let cells = cells.iter().map(|cell| one_line(cell, usize::MAX)).collect();
    Entry { id: name.to_owned(), name: name.to_owned(), cells }
}
