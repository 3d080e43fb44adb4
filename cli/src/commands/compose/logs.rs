//! `compose logs`.

use super::console;
use super::lifecycle::Services;
use super::printer::{PrefixFlags, Printers};
use crate::commands::Global;
use crate::commands::container::logs::query;
use crate::error::Error;
use project::logs::{self, End};
use project::{Member, OneOffs};
use std::io::{self, BufWriter, Write};

/// Show the logs of services
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Stream new log output until all containers have stopped
    #[arg(short, long)]
    follow: bool,
    /// Show only the replica with this number
    #[arg(long, value_name = "N", requires = "services")]
    index: Option<u32>,
    /// Show logs since this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show logs until this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Number of lines to show from the end of each container's log
    #[arg(short = 'n', long, value_name = "N", default_value = "all", allow_hyphen_values = true)]
    tail: String,
    /// Prefix each line with a timestamp
    #[arg(short, long)]
    timestamps: bool,
    #[command(flatten)]
    prefix: PrefixFlags,
    #[command(flatten)]
    names: Services,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<(), Error> {
    let session = console::open(global, &args.names.services)?;
    let query = query(&args.tail, args.since.as_deref(), args.until.as_deref())?;
    let select = || -> Result<Vec<Member>, project::Error> {
        let mut members = session.select(&args.names.services, OneOffs::Exclude)?;
        members.retain(|member| args.index.is_none() || member.number == args.index);
        Ok(members)
    };
    let members = select()?;
    if let (Some(index), [], [service, ..]) = (args.index, &members[..], &args.names.services[..]) {
        return Err(Error::new(format!("service {service:?} has no container #{index}")));
    }
    let printers = Printers::new(global, args.prefix, args.timestamps, &members);
    if args.follow {
        let sinks = |member: &Member| -> logs::Sink {
            let printer = printers.printer(member);
            Box::new(move |time, text| printer.write(&mut io::stdout(), time, text))
        };
        logs::follow(&session, &query, &sinks, &members, &select)?;
        return Ok(());
    }
    let mut out = BufWriter::new(io::stdout().lock());
    for member in &members {
        let printer = printers.printer(member);
        let mut sink = |time, text: &[u8]| printer.write(&mut out, time, text);
        if logs::Log::of(&session, member).copy(&query, false, &mut sink)? == End::OutputClosed {
            return Ok(());
        }
    }
    match out.flush() {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}
