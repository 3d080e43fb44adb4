//! `shoal ps`.

use super::ports;
use crate::error::Error;
use crate::output::{Column, Format};
use container::MountKind;
use docker::document::container::attachments;
use engine::{Container, Engine, Filter, Listed};
use network::Attachment;
use serde_json::{Value, json};
use std::time::Duration;
use text::quantity::{show_ago, show_size};
use text::words::shorten;

/// List containers
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Include stopped containers
    #[arg(short, long)]
    all: bool,
    /// Filter containers (keys: id, name, label, exited, status, ancestor, before, since, volume,
    /// network, publish, expose, health)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show the N most recently created containers, in any state
    #[arg(short = 'n', long, value_name = "N", allow_hyphen_values = true)]
    last: Option<i64>,
    /// Show the most recently created container, in any state
    #[arg(short, long)]
    latest: bool,
    /// Do not truncate IDs and commands
    #[arg(long)]
    no_trunc: bool,
    /// Print only IDs
    #[arg(short, long)]
    quiet: bool,
    /// Show the disk usage of each container
    #[arg(short, long)]
    size: bool,
}

pub(crate) const COLUMNS: [Column; 7] = [
    ("ID", "CONTAINER ID"),
    ("Image", "IMAGE"),
    ("Command", "COMMAND"),
    ("RunningFor", "CREATED"),
    ("Status", "STATUS"),
    ("Ports", "PORTS"),
    ("Names", "NAMES"),
];

pub(crate) const MORE: [Column; 7] = [
    ("Size", "SIZE"),
    ("CreatedAt", "CREATED AT"),
    ("State", "STATE"),
    ("Labels", "LABELS"),
    ("Mounts", "MOUNTS"),
    ("Networks", "NETWORKS"),
    ("LocalVolumes", "LOCAL VOLUMES"),
];

pub(crate) fn run(engine: &Engine, args: &Args) -> Result<(), Error> {
    let last = match (args.latest, args.last) {
        (true, _) => Some(1),
        (_, Some(last)) if last >= 0 => Some(usize::try_from(last)?),
        _ => None,
    };
    let filter = Filter::parse(&args.filter)?;
    let Listed { mut containers, damaged } = engine.list(args.all, last, &filter)?;
    containers.retain(|container| !engine.remove_leftover(container));
    for reason in damaged {
        eprintln!("WARNING: container {reason}");
    }
    if args.quiet {
        let lines: Vec<String> =
            containers.iter().map(|container| format!("{}\n", id(container, args.no_trunc))).collect();
        if args.format.is_some() {
            eprintln!("WARNING: Ignoring custom format, because both --format and --quiet are set.");
        }
        print!("{}", lines.concat());
        return Ok(());
    }
    let now = kernel::time::now();
    let with_size = args.size || args.format.as_deref().is_some_and(|format| format.contains(".Size"));
    let mut columns = COLUMNS.to_vec();
    if args.size {
        columns.push(MORE[0]);
    }
    let text = match Format::parse(args.format.as_deref())? {
        // Build the default table directly from strings. The other formats build a JSON object per
        // container first, and that dominates the run time when there are many containers.
        Format::Table if !args.size => {
            let mut table = kernel::parallel::map(&containers, |container| {
                let ports = ports_text(container, &attachments(engine, container));
                Vec::from(cells(container, ports, args.no_trunc, now))
            });
            table.insert(0, columns.iter().map(|(_, heading)| (*heading).to_owned()).collect());
            crate::output::table::aligned(&table)
        }
        format => {
            let row = |container: &Container| row(engine, container, args.no_trunc, with_size, now);
            format.render(&kernel::parallel::map(&containers, row), &columns, &MORE)?
        }
    };
    print!("{text}");
    Ok(())
}

/// Returns the `docker ps` fields of a container.
pub(crate) fn row(engine: &Engine, container: &Container, no_trunc: bool, size: bool, now: u64) -> Value {
    let sizes = size.then(|| engine.sizes(container));
    fields(container, &attachments(engine, container), sizes, no_trunc, now)
}

/// Builds the `docker ps` fields from a container, its network attachments and its sizes.
pub(super) fn fields(
    container: &Container,
    attachments: &[Attachment],
    sizes: Option<(u64, u64)>,
    no_trunc: bool,
    now: u64,
) -> Value {
    let record = &container.record;
    let [id, image, command, age, status, ports, name] =
        cells(container, ports_text(container, attachments), no_trunc, now);
    let labels = record.labels();
    let mounts: Vec<String> = record
        .config
        .mounts
        .iter()
        .filter(|mount| mount.kind != MountKind::Tmpfs)
        .map(|mount| if no_trunc { mount.source.clone() } else { shorten(&mount.source, 15) })
        .collect();
    let volumes = record.config.mounts.iter().filter(|mount| mount.kind == MountKind::Volume).count();
    let networks: Vec<String> = if attachments.is_empty() {
        record.config.networks.iter().map(ToString::to_string).collect()
    } else {
        attachments.iter().map(|attachment| attachment.network.clone()).collect()
    };
    let size = sizes.map(size_text);
    json!({
        "ID": id,
        "Image": image,
        "Command": command,
        "CreatedAt": text::time::timestamp(record.created).strftime("%F %T +0000 UTC").to_string(),
        "RunningFor": age,
        "Status": status,
        "State": container.state.status.as_str(),
        "Ports": ports,
        "Names": name,
        "Labels": crate::output::labels(&labels),
        "Label": labels,
        "Mounts": mounts.join(","),
        "LocalVolumes": volumes.to_string(),
        "Networks": if networks.is_empty() { "bridge".to_owned() } else { networks.join(",") },
        "Size": size.unwrap_or_default(),
    })
}

/// Returns a container's values for [`COLUMNS`].
fn cells(container: &Container, ports: String, no_trunc: bool, now: u64) -> [String; 7] {
    let record = &container.record;
    let (entrypoint, arguments) = record.command();
    let command = [entrypoint, arguments].concat().join(" ");
    [
        id(container, no_trunc).to_owned(),
        if no_trunc { record.image.clone() } else { short_image(&record.image) },
        if no_trunc { quoted(&command) } else { quoted(&shorten(&command, 20)) },
        show_ago(Duration::from_nanos(now.saturating_sub(record.created))),
        container.status_text(now),
        ports,
        record.name.clone(),
    ]
}

fn id(container: &Container, no_trunc: bool) -> &str {
    if no_trunc { container.id() } else { container.short_id() }
}

/// Returns the PORTS column.
fn ports_text(container: &Container, attachments: &[Attachment]) -> String {
    // A container without network attachments (such as `host` or `none`) has no ports to show.
    if attachments.is_empty() {
        return String::new();
    }
    let record = &container.record;
    let published: Vec<_> = attachments.iter().flat_map(|attachment| &attachment.ports).collect();
    ports::column(&published, record.declared_ports())
}

fn size_text((own, whole): (u64, u64)) -> String {
    format!("{} (virtual {})", show_size(own), show_size(whole))
}

/// Quotes a string as Go does. Control characters are escaped, so an image cannot inject line
/// breaks or terminal escape sequences.
fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    out.push('"');
    for letter in text.chars() {
        match letter {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\x07' => out.push_str("\\a"),
            '\x08' => out.push_str("\\b"),
            '\x0b' => out.push_str("\\v"),
            '\x0c' => out.push_str("\\f"),
            letter if letter.is_ascii_control() => out.push_str(&format!("\\x{:02x}", u32::from(letter))),
            letter if letter.is_control() => out.push_str(&format!("\\u{:04x}", u32::from(letter))),
            letter => out.push(letter),
        }
    }
    out.push('"');
    out
}

/// Shortens an image reference as docker does: IDs are cut to 12 digits, and tagged names lose
/// their digest.
fn short_image(image: &str) -> String {
    if let Some(id) = image.strip_prefix("sha256:") {
        return id.chars().take(12).collect();
    }
    crate::output::listing::shown_image(image, false)
}

#[cfg(test)]
mod tests {
    use super::quoted;

    #[test]
    fn a_command_is_one_line_without_control_characters() {
        assert_eq!(quoted("sh -c 'a=1\nsleep'"), r#""sh -c 'a=1\nsleep'""#);
        assert_eq!(quoted("x\u{1b}[31m\u{9b}\"\\…"), r#""x\x1b[31m\u009b\"\\…""#);
    }
}
