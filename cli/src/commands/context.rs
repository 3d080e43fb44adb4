//! `shoal context`: manages named remote hosts.

use super::{Global, accounts};
use crate::error::Error;
use crate::output::file::{FOR_OWNER, write_file};
use crate::output::{Column, Format, each};
use crate::remote::context::{Context, DEFAULT, Store};
use crate::remote::endpoint::{self, Endpoint};
use crate::remote::selection::Selection;
use clap::Args;
use client::remote::Trust;
use client::{Client, request};
use serde_json::{Value, json};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

/// Maximum size of a token file.
const TOKEN_BYTES_MAX: u64 = 4 << 10;
/// The description of the built-in context.
const DEFAULT_DESCRIPTION: &str = "This host, or the host in SHOAL_HOST";

const COLUMNS: [Column; 4] =
    [("Name", "NAME"), ("Description", "DESCRIPTION"), ("DockerEndpoint", "DOCKER ENDPOINT"), ("Error", "ERROR")];

/// The settings of `create` and `update`.
#[derive(Debug, Args)]
struct Settings {
    /// Description of the context
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Host to run commands on: ssh://[USER@]HOST[:PORT] or https://NODE[:PORT]
    #[arg(long, value_name = "URL")]
    host: Option<String>,
    /// Host and CA file in docker's syntax: host=URL[,ca=FILE]
    #[arg(long, value_name = "KEY=VALUE", value_delimiter = ',', conflicts_with = "host")]
    docker: Vec<String>,
    /// Read the API token for https:// from this file (`-` for stdin)
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Log in at https:// as this user, instead of using a token
    #[arg(long, value_name = "NAME", conflicts_with = "token_file")]
    user: Option<String>,
    /// Read the user's password from stdin instead of prompting
    #[arg(long, requires = "user")]
    password_stdin: bool,
    /// Log in at https:// through the mesh's OIDC provider, with a browser
    #[arg(long, conflicts_with_all = ["token_file", "user"])]
    oidc: bool,
    /// Accept only a node with this public key, as `shoal mesh status` shows it
    #[arg(long, value_name = "PIN")]
    tls_pin: Option<String>,
    /// Accept only a node whose certificate is in this file or is signed by one in it
    #[arg(long, value_name = "FILE")]
    tls_ca: Option<PathBuf>,
}

/// Create a context
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name of the context
    name: String,
    /// Start with the settings of this context
    #[arg(long, value_name = "CONTEXT")]
    from: Option<String>,
    #[command(flatten)]
    settings: Settings,
}

/// Change a context
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name of the context
    name: String,
    #[command(flatten)]
    settings: Settings,
}

/// List contexts
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Output format: table, json or a Go template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Print only names
    #[arg(short, long)]
    quiet: bool,
}

/// Select the context in which later commands run
#[derive(Debug, Args)]
pub(crate) struct Use {
    /// Name of the context, or `default` for this host
    name: String,
}

/// Print the name of the current context
#[derive(Debug, Args)]
pub(crate) struct Show {}

/// Show details of contexts, without their tokens
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Output format: json or a Go template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
    /// Names of the contexts [default: the current context]
    names: Vec<String>,
}

/// Remove contexts
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Remove a context even if it is in use, and ignore contexts that do not exist
    #[arg(short, long)]
    force: bool,
    /// Names of the contexts
    #[arg(required = true)]
    names: Vec<String>,
}

/// Log in to the mesh of a context with a password, or through its OIDC provider
#[derive(Debug, Args)]
pub(crate) struct Login {
    /// Name of the user
    #[arg(short, long, value_name = "NAME", required_unless_present = "oidc")]
    user: Option<String>,
    /// Read the password from stdin instead of prompting
    #[arg(long)]
    password_stdin: bool,
    /// Log in through the mesh's OIDC provider, with a browser
    #[arg(long, conflicts_with_all = ["user", "password_stdin"])]
    oidc: bool,
    /// Name of the context [default: the current context]
    name: Option<String>,
}

/// End the session of a context on all nodes
#[derive(Debug, Args)]
pub(crate) struct Logout {
    /// Name of the context [default: the current context]
    name: Option<String>,
}

/// Write a context to a file, including its token
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Name of the context
    name: String,
    /// File to write, or `-` for stdout [default: NAME.shoalcontext]
    file: Option<PathBuf>,
}

/// Create a context from a file that `shoal context export` wrote
#[derive(Debug, Args)]
pub(crate) struct Import {
    /// Name of the new context
    name: String,
    /// File to read, or `-` for stdin
    file: PathBuf,
}

pub(crate) fn create(_global: &Global, args: &Create) -> Result<(), Error> {
    let store = Store::of_user()?;
    let context = args.from.as_ref().map_or_else(|| Ok(Context::empty()), |name| store.load(name))?;
    add(&store, &args.name, &args.settings.apply(context)?, "created")
}

pub(crate) fn update(_global: &Global, args: &Update) -> Result<(), Error> {
    let store = Store::of_user()?;
    store.save(&args.name, &args.settings.apply(store.load(&args.name)?)?)?;
    println!("{}", args.name);
    eprintln!("Successfully updated context {:?}", args.name);
    Ok(())
}

pub(crate) fn ls(global: &Global, args: &Ls) -> Result<(), Error> {
    let store = Store::of_user()?;
    let current = current(global)?;
    let names: Vec<String> = [DEFAULT.to_owned()].into_iter().chain(store.names()).collect();
    if args.quiet {
        names.iter().for_each(|name| println!("{name}"));
        return Ok(());
    }
    let format = Format::parse(args.format.as_deref())?;
    let row = |name: &String| {
        let (context, error) = match load(&store, name) {
            Ok(context) => (context, String::new()),
            Err(error) => (Context::empty(), error.message().to_owned()),
        };
        let mark = if *name == current && matches!(format, Format::Table) { " *" } else { "" };
        json!({
            "Name": format!("{name}{mark}"),
            "Current": *name == current,
            "Description": context.description,
            "DockerEndpoint": context.host,
            "Error": error,
        })
    };
    print!("{}", format.render(&names.iter().map(row).collect::<Vec<_>>(), &COLUMNS, &[])?);
    Ok(())
}

pub(crate) fn select(_global: &Global, args: &Use) -> Result<(), Error> {
    let store = Store::of_user()?;
    load(&store, &args.name)?;
    store.set_current(&args.name)?;
    println!("{}", args.name);
    eprintln!("Current context is now {:?}", args.name);
    let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if let Some(variable) = ["SHOAL_HOST", "SHOAL_CONTEXT", "SHOAL_ROOT"].into_iter().find(is_set) {
        eprintln!("WARNING: the variable {variable} overrides the current context; run `unset {variable}`");
    }
    Ok(())
}

pub(crate) fn show(global: &Global, _args: &Show) -> Result<(), Error> {
    println!("{}", current(global)?);
    Ok(())
}

pub(crate) fn inspect(global: &Global, args: &Inspect) -> Result<(), Error> {
    let store = Store::of_user()?;
    let names = if args.names.is_empty() { vec![current(global)?] } else { args.names.clone() };
    let documents = names.iter().map(|name| document(&store, name)).collect::<Result<Vec<_>, _>>()?;
    match Format::parse(args.format.as_deref())? {
        Format::Table => println!("{}", serde_json::to_string_pretty(&documents)?),
        format => print!("{}", format.render(&documents, &[], &[])?),
    }
    Ok(())
}

pub(crate) fn rm(_global: &Global, args: &Rm) -> Result<(), Error> {
    let store = Store::of_user()?;
    each(&args.names, |name| remove(&store, name, args.force).map(|()| name.to_owned()).map_err(|error| error.code(1)))
}

pub(crate) fn login(global: &Global, args: &Login) -> Result<(), Error> {
    let store = Store::of_user()?;
    let name = args.name.clone().map_or_else(|| current(global), Ok)?;
    let url = store.reach(&name)?;
    let user = args.user.as_deref().filter(|_| !args.oidc);
    store.save(&name, &log_in(store.load(&name)?, &url, user, args.password_stdin)?)
}

pub(crate) fn logout(global: &Global, args: &Logout) -> Result<(), Error> {
    let name = args.name.clone().map_or_else(|| current(global), Ok)?;
    let store = Store::of_user()?;
    let url = store.reach(&name)?;
    let Endpoint::Https(target) = store.load(&name)?.endpoint_at(&url)? else { return Err(only_for_https()) };
    match Client::remote(target).call(&request::SignOut) {
        Err(error) if error.status() != Some(client::ProblemKind::Unauthenticated as u16) => return Err(error.into()),
        _ => eprintln!("The session of the context {name:?} has ended"),
    }
    Ok(())
}

/// Logs in at `url`, and returns `context` with a new session of `user`, or else of a user of the
/// OIDC provider. No password is stored.
fn log_in(mut context: Context, url: &str, user: Option<&str>, password_stdin: bool) -> Result<Context, Error> {
    let endpoint = Endpoint::new(url, Some(String::new()), context.keys())?;
    let Endpoint::Https(target) = endpoint else { return Err(only_for_https()) };
    let session = match user {
        Some(user) => {
            let prompt = format!("Password of {user} at {url}: ");
            let password = accounts::password(password_stdin, &prompt, false)?;
            Client::with_password(target, user.to_owned(), password).call(&request::SignIn)?
        }
        None => accounts::provider_login::log_in(target)?,
    };
    let user = user.unwrap_or("a user of the provider");
    eprintln!("Logged in as {user}; the session ends {}", accounts::expiry(session.expires_ms));
    context.token = Some(session.token);
    Ok(context)
}

fn only_for_https() -> Error {
    Error::new("only a context with an https:// host has a log-in").code(2)
}

pub(crate) fn export(_global: &Global, args: &Export) -> Result<(), Error> {
    let text = serde_json::to_string_pretty(&Store::of_user()?.load(&args.name)?)? + "\n";
    let path = args.file.clone().unwrap_or_else(|| format!("{}.shoalcontext", args.name).into());
    if path == Path::new("-") {
        print!("{text}");
    } else {
        write_file(&path, FOR_OWNER, |file| Ok(file.write_all(text.as_bytes())?))?;
        eprintln!("Written file {:?}", path.display().to_string());
    }
    Ok(())
}

pub(crate) fn import(_global: &Global, args: &Import) -> Result<(), Error> {
    let context = Context::read(open(&args.file)?)
        .map_err(|error| error.context(format!("{} is not an exported context", args.file.display())))?;
    add(&Store::of_user()?, &args.name, &context, "imported")
}

impl Settings {
    /// Returns `context` with the settings that the user gave.
    fn apply(&self, mut context: Context) -> Result<Context, Error> {
        let Self { description, host, docker, token_file, user, password_stdin, oidc, tls_pin, tls_ca } = self;
        let mut host = host.as_deref();
        let mut ca = tls_ca.as_deref();
        for setting in docker {
            match setting.split_once('=') {
                Some(("host", url)) => host = Some(url),
                Some(("ca", path)) => ca = Some(Path::new(path)),
                _ => return Err(Error::new(format!("--docker {setting}: only host= and ca= are supported")).code(2)),
            }
        }
        description.iter().for_each(|description| context.description.clone_from(description));
        if let Some(host) = host.filter(|host| *host != context.host) {
            host.clone_into(&mut context.host);
            // If that host is in another mesh, commands must fail, and not go to the former one.
            context.other_hosts.clear();
            context.members.iter_mut().for_each(|member| member.urls.clear());
        }
        if context.host.is_empty() {
            return Err(Error::new("a context needs a host").hint("add --host ssh://HOST").code(2));
        }
        let trust = endpoint::trust(tls_pin.clone(), ca)?;
        if context.host.starts_with("ssh://") {
            if trust.is_some() || token_file.is_some() {
                return Err(Error::new("a token, a pin and a CA file are only for https://").code(2));
            }
            (context.token, context.trust) = (None, None);
        }
        // A new key may be that of another mesh.
        if trust.is_some() || context.trust.is_none() {
            (context.other_hosts, context.members) = (Vec::new(), Vec::new());
        }
        context.trust = trust.or(context.trust);
        if let Some(path) = token_file {
            let token = io::read_to_string(open(path)?.take(TOKEN_BYTES_MAX))?;
            context.token = Some(token.trim().to_owned()).filter(|token| !token.is_empty());
        }
        let url = context.host.clone();
        if user.is_some() || *oidc { log_in(context, &url, user.as_deref(), *password_stdin) } else { Ok(context) }
    }
}

/// Stores a new context. `done` is the verb of the message.
fn add(store: &Store, name: &str, context: &Context, done: &str) -> Result<(), Error> {
    if store.path(name)?.exists() {
        return Err(Error::new(format!("context {name:?} already exists")).hint("use `shoal context update`"));
    }
    store.save(name, context)?;
    println!("{name}");
    eprintln!("Successfully {done} context {name:?}");
    Ok(())
}

fn remove(store: &Store, name: &str, force: bool) -> Result<(), Error> {
    let path = if force { store.path(name)? } else { store.existing(name)? };
    if store.current()? == name {
        if !force {
            return Err(Error::new(format!("context {name:?} is in use")).hint("use --force to remove it anyway"));
        }
        store.set_current(DEFAULT)?;
    }
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(Error::from(error).context(format!("failed to remove {}", path.display())))
        }
        _ => Ok(()),
    }
}

/// Returns the name of the context in which a command with the same flags would run.
fn current(global: &Global) -> Result<String, Error> {
    Ok(match global.selection.clone().map_or_else(Selection::implied, Ok)? {
        Selection::Context(name) | Selection::Member { context: name, .. } => name,
        Selection::Host(_) => DEFAULT.to_owned(),
    })
}

/// Loads a stored context, or describes the built-in one.
fn load(store: &Store, name: &str) -> Result<Context, Error> {
    if name != DEFAULT {
        return store.load(name);
    }
    let mut context = Context::empty();
    DEFAULT_DESCRIPTION.clone_into(&mut context.description);
    context.host = std::env::var("SHOAL_HOST").unwrap_or_default();
    Ok(context)
}

/// Returns the output of `inspect`, which has the shape of docker's.
fn document(store: &Store, name: &str) -> Result<Value, Error> {
    let context = load(store, name)?;
    let (pin, ca) = match context.trust {
        Some(Trust::Pin(pin)) => (Some(pin), None),
        Some(Trust::Ca(ca)) => (None, Some(ca)),
        Some(Trust::Members(_) | Trust::System) | None => (None, None),
    };
    Ok(json!({
        "Name": name,
        "Metadata": {"Description": context.description},
        "Endpoints": {"docker": {"Host": context.host, "SkipTLSVerify": false}},
        "TLSMaterial": {"Pin": pin, "CA": ca, "HasToken": context.token.is_some()},
        "Members": context.members,
        "Storage": {"MetadataPath": store.path(name).ok()},
    }))
}

/// Opens a file, or stdin for `-`.
fn open(path: &Path) -> Result<Box<dyn Read>, Error> {
    Ok(crate::remote::caller::open_or_stdin(path).map_err(Error::io("open", path))?)
}
