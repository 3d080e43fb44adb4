//! `shoal user`, `project`, `robot` and `whoami`, which work with and without a mesh.

pub(super) mod oidc;
pub(super) mod project;
pub(super) mod provider_login;
pub(super) mod repositories;
pub(super) mod robot;
pub(super) mod user;

use super::Global;
use super::connection::{HostFlag, has_joined, roots};
use super::image::login::ask_hidden;
use super::target::Target;
use crate::error::Error;
use crate::output::listing::{Form, print_document};
use access::{ProjectRole, Rights, Role};
use clap::{ArgMatches, Args, Command, FromArgMatches, ValueEnum};
use client::permission::role_name;
use client::{Client, ClientError, request};
use kernel::time::now_ms;
use operation::{Operations, Principal};
use p2p::mesh::Actor;
use std::collections::BTreeMap;
use std::io::{IsTerminal as _, Read as _};
use std::time::Duration;

/// Maximum size of a password on stdin.
const PASSWORD_BYTES_MAX: u64 = 4 << 10;

/// The keeper of the accounts.
#[derive(Debug)]
pub(crate) enum Accounts {
    Node(Client),
    /// This host, which is in no mesh.
    Host(Operations),
}

impl Target for Accounts {
    fn add_flags(command: Command) -> Command {
        Client::add_flags(command)
    }

    fn open(global: &Global, matches: &ArgMatches) -> Result<Self, Error> {
        let at = HostFlag::from_arg_matches(matches)?;
        let client = at.client(global)?;
        if !at.is_here() || has_joined(&roots(global)?) || client.connect().is_ok() {
            return Ok(Self::Node(client));
        }
        Ok(Self::Host(node::host_operations(observe::Host::open(&roots(global)?)?)))
    }
}

impl Accounts {
    /// Runs an operation in the node, or in this process.
    pub(crate) fn call<R: client::Request>(&self, request: R) -> Result<R::Response, Error> {
        let operations = match self {
            Self::Node(client) => return Ok(client.call(&request)?),
            Self::Host(operations) => operations,
        };
        let actor = Actor { who: format!("uid {}", nix::unistd::getuid()), from: "command line".to_owned() };
        // The registry blocks in place, which needs this kind of runtime.
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let result = runtime.block_on(operations.answer(&Principal::new(actor, Rights::of(Role::Operator)), request));
        let result = result.and_then(operation::Answer::into_value);
        Ok(result.map_err(|problem| ClientError::Refused { status: problem.kind as u16, detail: problem.detail })?)
    }
}

/// A role in a project.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum MemberRole {
    /// Reads state, logs and metrics, and pulls images
    Viewer,
    /// Also deploys, pushes, and runs commands in containers
    Developer,
    /// Also manages members, robot accounts and registry settings
    Administrator,
}

impl From<MemberRole> for ProjectRole {
    fn from(role: MemberRole) -> Self {
        match role {
            MemberRole::Viewer => Self::Viewer,
            MemberRole::Developer => Self::Developer,
            MemberRole::Administrator => Self::Administrator,
        }
    }
}

/// A role of a program in a project.
#[derive(Debug, Clone, Copy, ValueEnum)]
enum RobotRole {
    /// Reads state, logs and metrics, and pulls images
    Viewer,
    /// Also deploys, pushes, and runs commands in containers
    Developer,
}

impl From<RobotRole> for ProjectRole {
    fn from(role: RobotRole) -> Self {
        match role {
            RobotRole::Viewer => Self::Viewer,
            RobotRole::Developer => Self::Developer,
        }
    }
}

/// Show who you are to the mesh, and your roles
#[derive(Debug, Args)]
pub(crate) struct Whoami {
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Form::Table)]
    output: Form,
}

pub(crate) fn whoami(accounts: &Accounts, args: &Whoami) -> Result<(), Error> {
    let view = accounts.call(request::Session)?;
    match args.output {
        Form::Json | Form::Yaml => return print_document(args.output, &view),
        Form::Name => println!("{}", view.user),
        Form::Table => {
            println!("Name:      {}", view.user);
            println!("Mesh role: {}", mesh_role(view.rights.mesh));
            println!("Projects:  {}", roles(&view.rights.projects));
            view.expires_ms.into_iter().for_each(|expires_ms| println!("Expires:   {}", expiry(expires_ms)));
        }
    }
    Ok(())
}

/// Reads a password from all of stdin, or prompts for it. A new password is typed twice.
pub(super) fn password(from_stdin: bool, prompt: &str, is_new: bool) -> Result<String, Error> {
    if from_stdin {
        let text = std::io::read_to_string(std::io::stdin().take(PASSWORD_BYTES_MAX))?;
        return Ok(text.trim_end_matches(['\n', '\r']).to_owned());
    }
    if !std::io::stdin().is_terminal() {
        return Err(Error::new("cannot prompt for a password: stdin is not a terminal")
            .hint("use --password-stdin")
            .code(2));
    }
    let password = ask_hidden(prompt)?;
    if is_new && ask_hidden("Repeat it: ")? != password {
        return Err(Error::new("the passwords differ"));
    }
    Ok(password)
}

fn mesh_role(role: Option<Role>) -> &'static str {
    match role {
        None => "-",
        Some(Role::Reader) => "reader",
        Some(Role::Operator) => "administrator",
    }
}

fn roles(roles: &BTreeMap<String, ProjectRole>) -> String {
    list(roles.iter().map(|(name, role)| format!("{name} ({})", role_name(*role))))
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if items.is_empty() { "-".to_owned() } else { items.join(", ") }
}

/// Describes a time of expiry, such as `in 3 days`.
pub(super) fn expiry(expires_ms: u64) -> String {
    match expires_ms.checked_sub(now_ms()) {
        Some(left) => format!("in {}", text::quantity::show_age(Duration::from_millis(left)).to_lowercase()),
        None => "expired".to_owned(),
    }
}
