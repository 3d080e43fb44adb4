//! `shoal grep`: searches the logs of all nodes, or of this host if no node runs.

mod context;
pub(crate) mod print;
pub(crate) mod source;

use crate::commands::connection::HostFlag;
use crate::commands::container::logs;
use crate::commands::{Global, log_query};
use crate::error::Error;
use clap::ValueEnum;
use observe::logs::{Case, Search, TIMEOUT_MS_MAX};
use print::{Layout, Printer};
use source::Source;
use std::process::ExitCode;

/// Number of lines to show by default, and when following without `--since`, as `tail -f` does.
const LIMIT_DEFAULT: usize = 1_000;
const LIMIT_FOLLOWING: usize = 10;
/// Maximum number of lines to show. All are held in memory, because the newest are found first.
pub(crate) const LINES_MAX: usize = 100_000;
/// Time for which each node searches unless `--timeout` is given.
pub(crate) const TIMEOUT_MS: u64 = 30_000;
/// Maximum number of rows of the histogram.
const BUCKETS: u32 = 40;

/// Search the logs of all containers, including removed ones, and of routes, on all nodes
///
/// A query has words, "phrases", -excluded words, OR, /regular expressions/, and fields of JSON
/// lines such as level:error and status:>=500. A term ignores case unless it has an upper-case
/// letter. A stack trace counts as one line. source:access selects the requests of routes, and
/// -shoal-check hides shoal's own checks. Exits with 0 if a line matches, with 1 if none does, and
/// with 2 after an error.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The query; '' matches every line. Put -- before a query that looks like options: -- -ssh
    #[arg(allow_hyphen_values = true)]
    query: String,
    /// Keep printing new lines that match
    #[arg(short, long, conflicts_with_all = ["until", "count", "histogram"])]
    follow: bool,
    /// Search from this time on: a timestamp, Unix seconds, or a relative time such as 7d
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Search up to this time: a timestamp, Unix seconds, or a relative time such as 10m
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Search only this service (web) or replica (web.2); can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    service: Vec<String>,
    /// Search only the container with this name or ID; can be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    container: Vec<String>,
    /// Search only this node
    #[arg(long, value_name = "NAME")]
    node: Option<String>,
    /// Show at most the newest N matching lines [default: 1000; 10 with -f and no --since]
    #[arg(short = 'n', long, value_name = "N", conflicts_with_all = ["count", "histogram"])]
    limit: Option<usize>,
    #[command(flatten)]
    context: context::Flags,
    /// Print the number of matching lines instead of the lines
    #[arg(short, long, conflicts_with = "histogram")]
    count: bool,
    /// Print the number of matching lines over time instead of the lines
    #[arg(long)]
    histogram: bool,
    /// Ignore case in all terms
    #[arg(short, long, conflicts_with = "case_sensitive")]
    ignore_case: bool,
    /// Distinguish case in all terms
    #[arg(short = 's', long)]
    case_sensitive: bool,
    /// Time after which each node answers with the lines found so far, at most 1m [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = timeout_ms)]
    timeout: Option<u64>,
    /// Output format; json prints one object for each line
    #[arg(long, value_enum, default_value = "text")]
    format: Format,
    #[command(flatten)]
    at: HostFlag,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
}

pub(crate) fn run(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    grep(global, args).map(|code| crate::output::finish(code, 2)).map_err(|error| error.code(2))
}

fn grep(global: &Global, args: &Args) -> Result<ExitCode, Error> {
    let mut search = args.search()?;
    let groups = args.context.apply(&mut search);
    let query = log_query::check(&search)?;
    let source = Source::open(global, &args.at, args.node.clone())?;
    let layout = match args.format {
        Format::Json => Layout::Json,
        Format::Text => Layout::Search { with_node: matches!(source, Source::Mesh { .. }) },
    };
    let mut printer = Printer::new(layout, query).grouping(groups);
    let answer = if search.counts_all() {
        let answer = source.search(&Search { limit: 0, ..search })?;
        printer.summary(&answer)?;
        answer
    } else {
        let default = if args.follow && args.since.is_none() { LIMIT_FOLLOWING } else { LIMIT_DEFAULT };
        let limit = args.limit.unwrap_or(default);
        if limit > LINES_MAX {
            return Err(Error::new(format!("--limit must be at most {LINES_MAX}")).hint("get older lines with --until"));
        }
        if args.follow {
            return source.follow(&search, limit, &mut printer).map(|()| ExitCode::SUCCESS);
        }
        let answer = source.show(&search, limit, &mut printer)?;
        if answer.more && args.limit.is_none() {
            eprintln!("shoal: these are the newest {limit} matching lines; use --limit or --until for older ones");
        }
        answer
    };
    let is_complete = answer.warnings.is_empty() && answer.truncated.is_empty();
    if is_complete && answer.containers == 0 && !(args.service.is_empty() && args.container.is_empty()) {
        eprintln!("shoal: no container with a log in this time range matches --service or --container");
    }
    let is_found = answer.more || !answer.lines.is_empty();
    // An incomplete search cannot tell that no line matches.
    Ok(ExitCode::from(if is_found { 0 } else { 1 + u8::from(!is_complete) }))
}

fn timeout_ms(text: &str) -> Result<u64, String> {
    match text::quantity::parse_duration_ms(text).map_err(|error| error.to_string())? {
        timeout @ ..=TIMEOUT_MS_MAX => Ok(timeout),
        _ => Err(format!("must be at most {}s", TIMEOUT_MS_MAX / 1000)),
    }
}

impl Args {
    fn search(&self) -> Result<Search, Error> {
        let range = logs::query("all", self.since.as_deref(), self.until.as_deref())?;
        Ok(Search {
            query: self.query.clone(),
            case: match (self.ignore_case, self.case_sensitive) {
                (true, _) => Case::Insensitive,
                (false, true) => Case::Sensitive,
                (false, false) => Case::Smart,
            },
            since: range.since,
            until: range.until,
            services: self.service.clone(),
            containers: self.container.clone(),
            buckets: if self.histogram { BUCKETS } else { 0 },
            count: self.count,
            timeout_ms: self.timeout.unwrap_or(TIMEOUT_MS),
            ..Search::default()
        })
    }
}
