//! The `update` and `events` commands, which change resource limits and report resource usage.

use std::time::Duration;

use lexopt::{Arg, Parser, ValueExt};
use runtime::host::limits;
use runtime::host::update::{self, Change, FLAGS, UpdateError};
use text::quantity::parse_duration_nanos;

use super::{Context, Failure, need_id};

/// Default time between two resource usage samples of the `events` command, as in runc.
const INTERVAL: Duration = Duration::from_secs(5);

impl From<UpdateError> for Failure {
    fn from(error: UpdateError) -> Self {
        Self::usage(error.to_string())
    }
}

/// Runs `update [limits] ID`.
pub(crate) fn update(context: &Context<'_>, mut parser: Parser) -> Result<u8, Failure> {
    let mut id = None;
    let mut change = Change::default();
    let mut document = None;
    while let Some(arg) = parser.next()? {
        match arg {
            Arg::Short('r') | Arg::Long("resources") => document = Some(parser.value()?.string()?),
            Arg::Long(flag) if FLAGS.contains(&flag) => {
                let flag = flag.to_owned();
                let value = parser.value()?.string()?;
                change.flag(&flag, &value)?;
            }
            Arg::Value(value) if id.is_none() => id = Some(value.string()?),
            other => return Err(other.unexpected().into()),
        }
    }
    let id = need_id(id)?;
    if let Some(from) = document {
        change.document(&from, &update::read(&from)?)?;
    }
    context.warn_all(limits::update(&context.root(), &id, &change)?);
    Ok(0)
}

/// Runs `events [--stats] [--interval 5s] ID`.
pub(crate) fn events(context: &Context<'_>, mut parser: Parser) -> Result<u8, Failure> {
    let mut id = None;
    let mut once = false;
    let mut interval = INTERVAL;
    while let Some(arg) = parser.next()? {
        match arg {
            Arg::Long("stats") => once = true,
            Arg::Long("interval") => interval = self::interval(&parser.value()?.string()?)?,
            Arg::Value(value) if id.is_none() => id = Some(value.string()?),
            other => return Err(other.unexpected().into()),
        }
    }
    let interval = (!once).then_some(interval);
    limits::watch(&context.root(), &need_id(id)?, interval, &mut std::io::stdout())?;
    Ok(0)
}

/// Reads the value of `--interval`.
fn interval(text: &str) -> Result<Duration, Failure> {
    match parse_duration_nanos(text) {
        Ok(0) => Err(Failure::usage("duration interval must be greater than 0")),
        Ok(nanos) => Ok(Duration::from_nanos(nanos)),
        Err(error) => Err(Failure::usage(format!("{text:?}: {error}"))),
    }
}
