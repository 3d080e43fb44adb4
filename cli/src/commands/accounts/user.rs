//! `shoal user`: users, their passwords and their personal tokens.

use super::{Accounts, expiry, mesh_role, password, roles};
use crate::commands::Names;
use crate::commands::connection::direct_target;
use crate::error::Error;
use crate::output::listing::{Entry, Output};
use crate::output::{ago, each, warn};
use crate::remote::caller;
use clap::{ArgGroup, Args, ValueEnum};
use client::view::{Htpasswd, LoginMethod, NewPassword, NewPersonalToken, NewUser, UserChange, UserRole};
use client::{Client, request};
use std::io::Read as _;
use std::path::PathBuf;
use text::quantity::parse_duration_ms;

/// Maximum size of an htpasswd file.
const HTPASSWD_BYTES_MAX: u64 = 1 << 20;

#[derive(Debug, Clone, Copy, ValueEnum)]
enum MeshRole {
    /// Only the roles of the user's projects
    None,
    /// Reads the state of all projects and nodes
    Reader,
    /// May do everything, and is root on every host
    #[value(alias = "operator")]
    Administrator,
}

impl From<MeshRole> for UserRole {
    fn from(role: MeshRole) -> Self {
        match role {
            MeshRole::None => Self::None,
            MeshRole::Reader => Self::Reader,
            MeshRole::Administrator => Self::Operator,
        }
    }
}

/// Create a user with a password
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Role in the whole mesh
    #[arg(long, value_enum, default_value_t = MeshRole::None)]
    role: MeshRole,
    /// Read the password from stdin instead of prompting
    #[arg(long)]
    password_stdin: bool,
    /// Name of the user
    name: String,
}

/// Create the users of an htpasswd file, with their passwords
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// File with bcrypt, apr1 or SHA-1 hashes (`-` for stdin)
    file: PathBuf,
}

/// Change a user's role in the whole mesh, or disable the user
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("change").required(true).multiple(true)))]
pub(crate) struct Update {
    /// Role in the whole mesh
    #[arg(long, group = "change", value_enum)]
    role: Option<MeshRole>,
    /// End the user's sessions, and refuse the password and tokens
    #[arg(long, group = "change", conflicts_with = "enable")]
    disable: bool,
    /// Accept a disabled user again
    #[arg(long, group = "change")]
    enable: bool,
    /// Name of the user
    name: String,
}

/// Change your password, or as an administrator set another user's; it ends the user's sessions
#[derive(Debug, Args)]
pub(crate) struct Password {
    /// Read the new password from stdin; for your own, the current one comes first, on its own line
    #[arg(long)]
    password_stdin: bool,
    /// Name of the user [default: you]
    name: Option<String>,
}

/// Create a personal token with your rights, and print it; it cannot be shown again
///
/// Use it as the password of `docker login`, or as the token of a context.
#[derive(Debug, Args)]
pub(crate) struct CreateToken {
    /// Time until the token expires [default: 30d]
    #[arg(long, value_parser = parse_duration_ms)]
    ttl: Option<u64>,
    /// Name of the token, such as the device that holds it
    name: String,
}

/// Revoke personal tokens
#[derive(Debug, Args)]
pub(crate) struct RmToken {
    /// User of the tokens, for administrators [default: you]
    #[arg(long)]
    user: Option<String>,
    /// Names of the tokens
    #[arg(required = true)]
    names: Vec<String>,
}

pub(crate) fn create(accounts: &Accounts, Create { role, password_stdin, name }: Create) -> Result<(), Error> {
    let password = password(password_stdin, &format!("Password for {name}: "), true)?;
    let body = NewUser { name, password, role: UserRole::from(role).into() };
    println!("{}", accounts.call(request::UserCreate { body })?.subject);
    Ok(())
}

pub(crate) fn import(accounts: &Accounts, args: &Import) -> Result<(), Error> {
    let read = || std::io::read_to_string(caller::open_or_stdin(&args.file)?.take(HTPASSWD_BYTES_MAX));
    let htpasswd = read().map_err(Error::io("read", &args.file))?;
    let imported = accounts.call(request::UserImport { body: Htpasswd { htpasswd } })?;
    imported.created.iter().for_each(|name| println!("{name}"));
    warn(&Vec::from_iter(imported.skipped.iter().map(|name| format!("{name} exists already, and keeps the password"))));
    Ok(())
}

pub(crate) fn ls(accounts: &Accounts, output: &Output) -> Result<(), Error> {
    output.print(&["NAME", "ROLE", "LOGIN", "PROJECTS", "CREATED"], &accounts.call(request::UserList)?, |user| {
        let login = match user.login {
            _ if user.is_disabled => "disabled",
            LoginMethod::Password => "password",
            LoginMethod::Oidc => "oidc",
            LoginMethod::None => "no password",
        };
        let name = user.name.clone();
        let cells =
            vec![name.clone(), mesh_role(user.role).into(), login.into(), roles(&user.projects), ago(user.created_ms)];
        Entry { id: name.clone(), name, cells }
    })
}

pub(crate) fn update(accounts: &Accounts, Update { role, disable, enable, name }: Update) -> Result<(), Error> {
    let body = UserChange { role: role.map(UserRole::from), is_disabled: (disable || enable).then_some(disable) };
    println!("{}", accounts.call(request::UserUpdate { user: name, body })?.subject);
    Ok(())
}

pub(crate) fn set_password(accounts: &Accounts, Password { password_stdin, name }: Password) -> Result<(), Error> {
    let Some(user) = name else { return change_own_password(accounts, password_stdin) };
    let body = NewPassword { password: password(password_stdin, &format!("New password for {user}: "), true)? };
    println!("{}", accounts.call(request::PasswordSet { user, body })?.subject);
    Ok(())
}

fn change_own_password(accounts: &Accounts, from_stdin: bool) -> Result<(), Error> {
    let who = accounts.call(request::Session)?.user;
    let user = who.strip_prefix("user ").and_then(|rest| rest.split(' ').next());
    let (target, user) = direct_target().zip(user).ok_or_else(|| {
        Error::new(format!("{who} has no password")).hint("name the user: shoal user password NAME").code(2)
    })?;
    let first = password(from_stdin, "Current password: ", false)?;
    let (current, new) = match first.split_once('\n') {
        Some((current, new)) => (current.trim_end_matches('\r').to_owned(), new.to_owned()),
        None if from_stdin => return Err(Error::new("expected the current and the new password on two lines").code(2)),
        None => (first, password(false, "New password: ", true)?),
    };
    let client = Client::with_password(target.clone(), user.to_owned(), current);
    println!("{}", client.call(&request::PasswordChange { body: NewPassword { password: new } })?.subject);
    eprintln!("Your sessions have ended. Log in again: shoal context login --user {user}");
    Ok(())
}

pub(crate) fn rm(accounts: &Accounts, Names { names }: &Names) -> Result<(), Error> {
    each(names, |name| {
        let projects = accounts.call(request::ProjectList)?;
        let removed = accounts.call(request::UserRemove { user: name.to_owned() })?.subject;
        for project in projects {
            let administrators =
                project.members.iter().filter(|(_, role)| **role == access::ProjectRole::Administrator);
            if administrators.map(|(member, _)| member.as_str()).eq([name]) {
                let cure = format!("shoal project member add {} USER --role administrator", project.name);
                warn(&[format!("{name} was the last administrator of {}; appoint another: {cure}", project.name)]);
            }
        }
        Ok(removed)
    })
}

pub(crate) fn create_token(accounts: &Accounts, CreateToken { ttl, name }: CreateToken) -> Result<(), Error> {
    let issued = accounts.call(request::PersonalTokenCreate { body: NewPersonalToken { name, ttl_ms: ttl } })?;
    println!("{}", issued.token);
    eprintln!("The token expires {}.", expiry(issued.expires_ms));
    Ok(())
}

pub(crate) fn ls_tokens(accounts: &Accounts, output: &Output) -> Result<(), Error> {
    output.print(&["USER", "NAME", "CREATED", "EXPIRES"], &accounts.call(request::PersonalTokenList)?, |token| {
        let cells = vec![token.user.clone(), token.name.clone(), ago(token.created_ms), expiry(token.expires_ms)];
        Entry { id: token.name.clone(), name: token.name.clone(), cells }
    })
}

pub(crate) fn rm_tokens(accounts: &Accounts, args: &RmToken) -> Result<(), Error> {
    let request = |name: &str| request::PersonalTokenRemove { token: name.to_owned(), user: args.user.clone() };
    each(&args.names, |name| Ok(accounts.call(request(name))?.subject))
}
