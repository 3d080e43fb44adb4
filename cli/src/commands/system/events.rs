//! `shoal events`.

use crate::commands::log_query;
use crate::error::Error;
use crate::output::template::Template;
use engine::Engine;
use engine::event::{Event, Filter};
use engine::host::events;
use std::collections::HashSet;
use std::time::Duration;

/// Stream events of containers, images, networks and volumes
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Filter events (keys: container, event, image, label, network, type, volume)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    #[command(flatten)]
    period: Period,
}

/// Flags that limit events to a period of time.
#[derive(Debug, clap::Args)]
pub(crate) struct Period {
    /// Show events since this time
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Stream events until this time
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

/// Keys accepted by `--filter`.
const KEYS: [&str; 7] = ["container", "event", "image", "label", "network", "type", "volume"];
/// Object types that emit events.
const KINDS: [&str; 5] = ["container", "image", "network", "volume", "audit"];

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<(), Error> {
    let filters: Vec<(&str, &str)> = args
        .filter
        .iter()
        .map(|text| {
            text.split_once('=').ok_or_else(|| Error::new(format!("invalid filter {text:?}: expected KEY=VALUE")))
        })
        .collect::<Result<_, _>>()?;
    if let Some((key, _)) = filters.iter().find(|(key, _)| !KEYS.contains(key)) {
        return Err(Error::new(format!("invalid filter {key:?}: expected one of {}", KEYS.join(", "))));
    }
    let unknown = |(key, value): &&(&str, &str)| *key == "type" && !KINDS.contains(value);
    if let Some((_, kind)) = filters.iter().find(unknown) {
        return Err(Error::new(format!("--filter type={kind}: expected one of {}", KINDS.join(", "))));
    }
    let template = match args.format.as_deref() {
        None | Some("json" | "{{json .}}") => None,
        Some(text) => Some(Template::parse(text)?),
    };
    let filter = Filter::new(filters);
    stream(engine, &args.period, &mut |event| match filter.fits(event) {
        true => print(event, args.format.as_deref(), template.as_ref()),
        false => Ok(()),
    })
}

/// Calls `handle` for each event in `period`, until the period ends or stdout is closed.
pub(crate) fn stream(
    engine: &Engine,
    period: &Period,
    handle: &mut dyn FnMut(&Event) -> Result<(), Error>,
) -> Result<(), Error> {
    let now = kernel::time::now();
    let since = log_query::time("since", period.since.as_deref(), now)?;
    let until = log_query::time("until", period.until.as_deref(), now)?;
    let file = events::file(&engine.roots().run);
    // Start watching before the first read, so that no event written in between is missed.
    let watcher = events::Watcher::new(&engine.roots().run)?;
    // Read past events if `--since` is set or `--until` is in the past.
    let history = since.is_some() || until.is_some_and(|until| until < now);
    let mut follower = events::Follower::new(&file, history)?;
    let from = since.unwrap_or(0);
    // The copy of an audit entry is written last and read first, so none appears twice.
    let mut copies =
        if history { events::Follower::new(&events::audit_file(engine.roots()), true)?.news()? } else { Vec::new() };
    loop {
        let news = follower.news()?;
        let times: HashSet<u64> = news.iter().map(|event| event.time).collect();
        for event in copies.drain(..).filter(|event| !times.contains(&event.time)).chain(news) {
            let in_time = event.time >= from && until.is_none_or(|until| event.time <= until);
            if in_time {
                handle(&event)?;
            }
        }
        if crate::output::closed() {
            return Ok(());
        }
        let left = until.map(|until| Duration::from_nanos(until.saturating_sub(kernel::time::now())));
        if left.is_some_and(|left| left.is_zero()) {
            return Ok(());
        }
        watcher.wait(left)?;
    }
}

fn print(event: &Event, format: Option<&str>, template: Option<&Template>) -> Result<(), Error> {
    let mut value = docker::document::event::event(event);
    match (format, template) {
        (_, Some(template)) => {
            // Add capitalized copies of these fields. Docker's templates use names such as
            // `{{.Status}}`, while its JSON output uses `status`.
            for (field, name) in [
                ("ID", "id"),
                ("Status", "status"),
                ("From", "from"),
                ("Scope", "scope"),
                ("Time", "time"),
                ("TimeNano", "timeNano"),
            ] {
                value[field] = value.get(name).cloned().unwrap_or_else(|| "".into());
            }
            println!("{}", template.render(&value)?);
        }
        (Some(_), None) => println!("{value}"),
        (None, None) => {
            let attributes: Vec<String> =
                event.attributes.iter().map(|(key, value)| format!("{key}={value}")).collect();
            let time = text::time::rfc3339(event.time);
            println!("{time} {} {} {} ({})", event.kind, event.action, event.id, attributes.join(", "));
        }
    }
    Ok(())
}
