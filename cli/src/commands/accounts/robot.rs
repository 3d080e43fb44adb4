//! `shoal robot`: the accounts of programs, each with a role in one project.

use super::{Accounts, RobotRole, expiry};
use crate::commands::Names;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{ago, each, warn};
use access::token::{AccountToken, Holder};
use clap::Args;
use client::permission::role_name;
use client::remote::Target;
use client::view::NewRobot;
use client::{Client, request};
use kernel::time::now_ms;
use text::quantity::parse_duration_ms;

/// A robot's commands warn this long before it expires, so that a weekly job warns twice.
const WARN_BEFORE_MS: u64 = 14 * 86_400_000;

/// Create a robot account and print its token; it cannot be shown again
///
/// Use the token as the password of `docker login`, or as SHOAL_TOKEN.
///
/// Example: shoal robot create shop/ci --role developer --ttl 30d
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Role in the project
    #[arg(long, value_enum, default_value_t = RobotRole::Viewer)]
    role: RobotRole,
    /// Time until the account expires [default: 90d]
    #[arg(long, value_parser = parse_duration_ms)]
    ttl: Option<u64>,
    /// Project and name of the robot account
    #[arg(value_name = "PROJECT/NAME")]
    name: String,
}

pub(super) fn split(name: &str) -> Result<(String, String), Error> {
    let parts = name.split_once('/').filter(|(project, robot)| !project.is_empty() && !robot.is_empty());
    let (project, robot) =
        parts.ok_or_else(|| Error::new(format!("{name:?} is not PROJECT/NAME, as in shop/ci")).code(2))?;
    Ok((project.to_owned(), robot.to_owned()))
}

pub(crate) fn create(accounts: &Accounts, args: &Create) -> Result<(), Error> {
    let (project, name) = split(&args.name)?;
    let body = NewRobot { name, role: args.role.into(), ttl_ms: args.ttl };
    let issued = accounts.call(request::RobotCreate { project, body })?;
    println!("{}", issued.token);
    eprintln!("The robot account {} expires {}.", args.name, expiry(issued.expires_ms));
    Ok(())
}

pub(crate) fn ls(accounts: &Accounts, output: &Output) -> Result<(), Error> {
    output.print(&["NAME", "ROLE", "CREATED", "EXPIRES"], &accounts.call(request::RobotList)?, |robot| {
        let name = format!("{}/{}", robot.project, robot.name);
        let cells = vec![name.clone(), role_name(robot.role).into(), ago(robot.created_ms), expiry(robot.expires_ms)];
        Entry { id: name.clone(), name, cells }
    })
}

pub(crate) fn rm(accounts: &Accounts, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| {
        let (project, robot) = split(name)?;
        Ok(accounts.call(request::RobotRemove { project, robot })?.subject)
    })
}

/// Warns if the token for `target` is that of a robot that expires soon. The command itself reports
/// a node that does not answer.
pub(crate) fn warn_of_expiry(target: &Target) {
    if AccountToken::parse(&target.token).is_some_and(|token| token.holder() == Holder::Robot)
        && let Ok(view) = Client::remote(target.clone()).call(&request::Session)
        && let Some(end) = view.expires_ms.filter(|end| end.saturating_sub(now_ms()) < WARN_BEFORE_MS)
    {
        warn(&[format!("{} expires {}; replace it with `shoal robot create`", view.user, expiry(end))]);
    }
}
