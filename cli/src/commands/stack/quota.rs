//! `shoal stack quota`: limits for the sum of a stack's services.

use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use clap::{ArgGroup, Args};
use client::view::QuotaView;
use client::{Client, request};
use service::Quota;
use text::quantity::{parse_bytes, parse_cpus, show_cpus, show_memory};

/// Limit the CPUs, memory and replicas of a stack
///
/// A replica counts with its reservation, or with its limit if it reserves nothing. A change that
/// would take the stack beyond its quota is refused. Running replicas are never stopped.
///
/// Example: shoal stack quota set --cpus 4 --memory 8g --replicas 20 shop
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("limits").required(true).multiple(true)))]
pub(crate) struct Set {
    /// Maximum number of CPUs of all replicas together [default: unchanged]
    #[arg(long, group = "limits", value_name = "N", value_parser = parse_cpus)]
    cpus: Option<u64>,
    /// Maximum memory of all replicas together [default: unchanged]
    #[arg(long, group = "limits", value_name = "SIZE", value_parser = parse_bytes)]
    memory: Option<u64>,
    /// Maximum number of replicas of all services together [default: unchanged]
    #[arg(long, group = "limits", value_name = "N")]
    replicas: Option<u64>,
    /// Name of the stack, which need not exist yet
    stack: String,
}

/// Show the quotas of stacks, and how much of each is used
#[derive(Debug, Args)]
pub(crate) struct Show {
    /// Name of the stack [default: all stacks with a quota]
    stack: Option<String>,
    #[command(flatten)]
    output: Output,
}

pub(crate) fn set(client: &Client, Set { cpus, memory, replicas, stack }: Set) -> Result<(), Error> {
    let before = client.call(&request::QuotaList)?.into_iter().find(|view| view.stack == stack);
    let before = before.map(|view| view.quota).unwrap_or_default();
    let body = Quota {
        cpu_nanos: cpus.or(before.cpu_nanos),
        memory_bytes: memory.or(before.memory_bytes),
        replicas: replicas.or(before.replicas),
    };
    let services = client.call(&request::ServiceList)?;
    let QuotaView { stack, quota, excess, .. } = client.call(&request::QuotaSet { stack, body })?;
    println!("{stack}");
    if let Some(excess) = excess {
        warn(&[format!("stack {stack} exceeds this quota ({excess}); it keeps running, but cannot grow")]);
    }
    let specs = services.iter().map(|view| &view.service.spec);
    let specs: Vec<_> = specs.filter(|spec| spec.stack() == Some(stack.as_str()) && !spec.is_one_off()).collect();
    warn(&scheduler::quota::unmeasured_warnings(&quota, &specs));
    Ok(())
}

pub(crate) fn show(client: &Client, show: &Show) -> Result<(), Error> {
    let mut views = client.call(&request::QuotaList)?;
    if let Some(stack) = &show.stack {
        views.retain(|view| view.stack == *stack);
        if views.is_empty() {
            return Err(Error::new(format!("stack {stack} has no quota")).hint("shoal stack quota set --help"));
        }
    }
    show.output.print(&["STACK", "CPUS", "MEMORY", "REPLICAS", "STATE"], &views, |view| {
        let QuotaView { stack, quota, used, excess } = view;
        let cells = vec![
            stack.clone(),
            fraction(used.cpu_nanos, quota.cpu_nanos, show_cpus),
            fraction(used.memory_bytes, quota.memory_bytes, show_memory),
            fraction(used.replicas, quota.replicas, |count| count.to_string()),
            if excess.is_some() { "exceeded" } else { "ok" }.to_owned(),
        ];
        Entry { id: stack.clone(), name: stack.clone(), cells }
    })
}

pub(crate) fn rm(client: &Client, Names { names }: &Names) -> Result<(), Error> {
    each(names, |stack| Ok(client.call(&request::QuotaRemove { stack: stack.to_owned() })?.subject))
}

fn fraction(used: u64, limit: Option<u64>, show: fn(u64) -> String) -> String {
    format!("{}/{}", show(used), limit.map_or_else(|| "-".to_owned(), show))
}
