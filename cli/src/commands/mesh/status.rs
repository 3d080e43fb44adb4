//! Commands that show the mesh's status, members and latencies.

use crate::error::Error;
use crate::output::listing::{Entry, Form, Output, absent, print_document};
use crate::output::table::aligned;
use crate::output::template::Template;
use clap::Args;
use client::view::{ControllerView, HostCapacity, MemberView, StatusView, Summary};
use client::{Client, request};
use p2p::membership::{Liveness, Member};
use service::Path;
use std::io::Write;
use std::time::Duration;
use text::quantity::{show_ago, show_cpus, show_memory};
use text::words::printable;

/// Show the status of this node and its view of the mesh
#[derive(Debug, Args)]
pub(crate) struct Status {
    /// Print the status every two seconds
    #[arg(short, long)]
    watch: bool,
    /// Also list the node's background tasks, with the acting node, last pass and last error
    #[arg(long)]
    controllers: bool,
    /// Output format: json or a Go template using the fields of `-o json`
    #[arg(short, long, value_name = "FORMAT", conflicts_with = "output")]
    format: Option<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

/// Prints the status of this node and its view of the mesh.
pub(crate) fn status(client: &Client, status: &Status) -> Result<(), Error> {
    loop {
        let mut value: serde_json::Value = client.call_as(&request::Status)?;
        let mut controllers = Vec::new();
        if status.controllers {
            controllers = client.call(&request::Controllers)?;
            value["controllers"] = serde_json::json!(controllers);
        }
        match (status.format.as_deref(), status.output) {
            (Some("json"), _) => println!("{value}"),
            (Some(text), _) => println!("{}", Template::parse(text)?.render(&value)?),
            (None, Form::Table) => {
                let view: StatusView = serde_json::from_value(value.clone()).map_err(|error| {
                    Error::new(format!("failed to read the node's status: {error}"))
                        .hint("the node may run another build of shoal; check it with: shoal mesh doctor")
                })?;
                crate::output::write(|out| write_status(out, &view));
                if status.controllers {
                    print!("\n{}", controller_table(&controllers, kernel::time::now_ms()));
                }
            }
            (None, Form::Name) => println!("{}", value["name"].as_str().unwrap_or_default()),
            (None, form) => print_document(form, &value)?,
        }
        if !status.watch || crate::output::closed() {
            return Ok(());
        }
        println!();
        std::thread::sleep(Duration::from_secs(2));
    }
}

fn write_status(
    mut out: impl Write,
    StatusView { status, brake_since_ms, api, consul, departing: _ }: &StatusView,
) -> std::io::Result<()> {
    writeln!(out, "node        {} ({}), site {}, start {}", status.name, status.id, status.site, status.epoch)?;
    writeln!(out, "cluster     {}", status.cluster)?;
    writeln!(out, "listening   {}", status.listening.join(" "))?;
    writeln!(out, "members     {} alive, {} suspect, {} down", status.alive, status.suspect, status.down)?;
    writeln!(out, "level       {}", status.level)?;
    writeln!(out, "connections {}", status.connections)?;
    writeln!(out, "rows        {} ({} tombstones), digest {}", status.rows, status.tombstones, status.root)?;
    if let Some(why) = &status.expelled {
        writeln!(out, "expelled    {why}; to come back: shoal mesh leave, then shoal mesh up --join TOKEN")?;
    }
    for (key, reason) in &status.quarantined {
        writeln!(out, "quarantined {key}: {reason}")?;
    }
    for alarm in &status.alarms {
        let ago = show_ago(Duration::from_millis(kernel::time::now_ms().saturating_sub(alarm.at_ms)));
        let advice = if alarm.kind == "alone" { "; run `shoal mesh doctor`" } else { "" };
        writeln!(out, "alarm       {}, {}: {}{advice}", alarm.kind, ago.to_lowercase(), alarm.text)?;
    }
    if brake_since_ms.is_some() {
        writeln!(out, "brake       on: many nodes went down together, replicas are replaced slowly")?;
    }
    if let Some(api) = api {
        writeln!(out, "api         {}, its key {}", api.url, api.pin)?;
    }
    if let Some(url) = consul {
        writeln!(out, "consul      {url}")?;
    }
    Ok(())
}

fn controller_table(controllers: &[ControllerView], now_ms: u64) -> String {
    let ago = |at_ms: u64| show_ago(Duration::from_millis(now_ms.saturating_sub(at_ms)));
    let cell = |text: Option<String>| text.unwrap_or_else(|| "-".to_owned());
    let headings = ["CONTROLLER", "ACTS ON", "LAST PASS HERE", "CURRENT PASS BEGAN", "LAST ERROR"];
    let mut rows = vec![headings.map(str::to_owned).to_vec()];
    for ControllerView { name, node, running_since_ms, last_pass_ms, last_error_ms, last_error } in controllers {
        let error = last_error_ms.zip(last_error.as_deref());
        rows.push(vec![
            name.clone(),
            node.as_deref().unwrap_or("every node").to_owned(),
            cell(last_pass_ms.map(ago)),
            cell(running_since_ms.map(ago)),
            cell(error.map(|(at_ms, error)| format!("{}: {}", ago(at_ms), printable(error)))),
        ]);
    }
    aligned(&rows)
}

fn word(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "Alive",
        Liveness::Suspect => "Suspect",
        Liveness::Down => "Down",
        Liveness::Left => "Left",
    }
}

fn rtt_text(member: &Member) -> String {
    if member.is_self { "self".to_owned() } else { distance(member.rtt_us) }
}

/// Formats a member's liveness, noting any problem with container traffic. That traffic uses a
/// separate port, so it can fail while the member is alive.
fn status_text(liveness: Liveness, path: Path) -> String {
    let short = match path {
        Path::Unknown | Path::Good => return word(liveness).to_owned(),
        Path::SmallOnly => "large packets lost",
        Path::Silent => "no path",
    };
    format!("{} ({short})", word(liveness))
}

/// Formats a round-trip time in whole milliseconds, the resolution of the measurement.
fn distance(rtt_us: Option<u64>) -> String {
    match rtt_us {
        Some(0..1_000) => "<1ms".to_owned(),
        Some(us) => format!("{}ms", us / 1_000),
        None => "-".to_owned(),
    }
}

/// Prints the members.
pub(crate) fn members(client: &Client, output: &Output) -> Result<(), Error> {
    let members = client.call(&request::Members)?;
    print_members(output, &members)
}

/// Prints the members, nearest first.
pub(crate) fn rtt(client: &Client, output: &Output) -> Result<(), Error> {
    let mut members = client.call(&request::Members)?;
    members.sort_by_key(|view| (!view.member.is_self, view.member.rtt_us.unwrap_or(u64::MAX)));
    print_members(output, &members)
}

/// Prints a table of the mesh's sites (groups of nodes at one location). CPUs and memory are
/// shown as reserved/capacity. Only the node's own site has figures for the measured usage.
pub(crate) fn sites(client: &Client, output: &Output) -> Result<(), Error> {
    let sites = client.call(&request::Sites)?;
    let headings = ["SITE", "ALIVE", "RTT", "CPUS", "MEMORY", "BUSY", "MEMORY FREE", "ON ONE HOST", "DISK FREE"];
    output.print(&headings, &sites, |site| {
        let free = |of: fn(&Summary) -> String| site.summary.as_ref().map_or_else(|| "-".to_owned(), of);
        let cpus = site.reserved.map_or_else(|| "-".to_owned(), |sum| show_cpus(sum.cpu_nanos));
        let memory = site.reserved.map_or_else(|| "-".to_owned(), |sum| show_memory(sum.memory_bytes));
        let mark = output.mark(site.is_own);
        Entry {
            id: site.name.clone(),
            name: site.name.clone(),
            cells: vec![
                format!("{}{mark}", site.name),
                format!("{}/{}", site.alive, site.members),
                distance(site.rtt_us),
                format!("{cpus}/{}", show_cpus(site.capacity.cpu_nanos)),
                format!("{memory}/{}", show_memory(site.capacity.memory_bytes)),
                free(|sum| format!("{}%", sum.cpu_busy.div_ceil(10))),
                free(|sum| show_memory(sum.memory_free_bytes)),
                free(|sum| show_memory(sum.memory_free_max_bytes)),
                free(|sum| show_memory(sum.disk_free_bytes)),
            ],
        }
    })
}

fn print_members(output: &Output, members: &[MemberView]) -> Result<(), Error> {
    output.print(
        &["ID", "NAME", "SITE", "STATUS", "ROLE", "RTT", "BUSY", "MEMORY FREE", "DISK FREE", "ADDRESS", "TUNNEL"],
        members,
        |MemberView { member, absence, means, path, tunnel }| {
            let id = member.id.to_string();
            let free = |of: fn(&HostCapacity) -> String| means.as_ref().map_or_else(|| "-".to_owned(), of);
            let mark = output.mark(member.is_self);
            Entry {
                name: member.name.clone(),
                cells: vec![
                    format!("{id}{mark}"),
                    member.name.clone(),
                    member.site.clone(),
                    absent(&status_text(member.liveness, *path), *absence),
                    member.role.to_string(),
                    rtt_text(member),
                    free(|means| format!("{}%", means.cpu_busy.div_ceil(10))),
                    free(|means| show_memory(means.memory_free_bytes)),
                    free(|means| show_memory(means.disk_free_bytes)),
                    member.addresses.first().cloned().unwrap_or_default(),
                    tunnel.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string),
                ],
                id,
            }
        },
    )?;
    if output.output == Form::Table && output.format.is_none() && !output.quiet {
        for view in members.iter().filter(|view| view.member.liveness == Liveness::Alive) {
            if let Some(trouble) = view.path.trouble() {
                eprintln!("{}: {}: {}", view.member.name, trouble.what, trouble.hint);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_a_node() {
        let status = serde_json::from_value(serde_json::json!({
            "id": "00000000000000ab", "name": "n1", "site": "berlin", "cluster": "000000000000000000000000000000cd",
            "epoch": 4, "listening": ["/ip4/0.0.0.0/tcp/4700"], "addresses": ["/ip4/192.0.2.1/tcp/4700"],
            "alive": 5, "suspect": 1, "down": 0, "connections": 5, "rows": 120, "tombstones": 7, "root": "8c1f",
            "level": 1, "quarantined": [["instance/x", "unknown format 2"]], "alarms": [],
            "brake_since_ms": null, "expelled": "its key runs on another host", "counters": {},
        }));
        let mut out = Vec::new();
        write_status(&mut out, &status.expect("a status")).expect("written");
        insta::assert_snapshot!(String::from_utf8(out).expect("text"));
    }

    #[test]
    fn controllers_are_aligned_with_their_headings() {
        let controller = ControllerView {
            name: "backup handover".to_owned(),
            node: None,
            running_since_ms: None,
            last_pass_ms: Some(4_000),
            last_error_ms: Some(0),
            last_error: Some("no\nspace".to_owned()),
        };
        let table = controller_table(&[controller], 9_000);
        let (headings, row) = table.split_once('\n').expect("two lines");
        assert_eq!(row.find("every node"), headings.find("ACTS ON"));
        assert_eq!(row.find("5 seconds ago"), headings.find("LAST PASS"));
        assert_eq!(row.find("9 seconds ago: no space"), headings.find("LAST ERROR"));
    }
}
