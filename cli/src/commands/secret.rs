//! `shoal secret` and `shoal config`. Both have the same subcommands, so each function takes the
//! [`FileKind`].

mod show;

use crate::commands::container::flags::pair;
use crate::commands::service::wait::{Wait, wait_for_updates};
use crate::commands::stack::file::check_size;
use crate::commands::stack::release::follow;
use crate::error::Error;
use crate::output::each;
use crate::output::listing::{Inspection, Output};
use crate::remote::caller;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::Args;
use client::view::{FileChange, FileCreate, FileUpdate, FileView};
use client::{Client, request};
use service::FileKind;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Defines a module of command handlers for either secrets or configs. Each handler calls the
/// function of the same name in this file with that [`FileKind`].
macro_rules! handlers {
    ($module:ident, $kind:ident: $($function:ident($args:ident)),*) => {
        pub(crate) mod $module {
            use super::{Client, Error, FileKind};
            $(pub(crate) fn $function(client: &Client, args: &super::$args) -> Result<(), Error> {
                super::$function(FileKind::$kind, client, args)
            })*
        }
    };
}

handlers!(secret, Secret: create(Create), ls(Ls), inspect(Inspect), update(Update), rm(Rm));
handlers!(config, Config: create(Create), ls(Ls), inspect(Inspect), update(Update), rm(Rm));

/// Arguments of `secret create` and `config create`.
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Name by which services refer to the value
    name: String,
    /// File that contains the value, or `-` for stdin
    file: PathBuf,
    /// Set a label
    #[arg(short, long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Docker's flag for external secret stores; always refused
    #[arg(short, long, hide = true)]
    driver: Option<String>,
    /// Render the value as a Go template for each instance
    #[arg(long, value_name = "DRIVER", value_parser = ["golang"])]
    template_driver: Option<String>,
    /// Validate the name and the value without storing them
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `secret ls` and `config ls`.
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// Filter the list (keys: id, name, label)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<String>,
    #[command(flatten)]
    output: Output,
}

/// Arguments of `secret inspect` and `config inspect`.
#[derive(Debug, Args)]
pub(crate) struct Inspect {
    /// Names or IDs
    #[arg(required = true)]
    names: Vec<String>,
    /// Print a human-readable summary instead of JSON
    #[arg(long, conflicts_with_all = ["format", "output"])]
    pretty: bool,
    #[command(flatten)]
    how: Inspection,
}

/// Arguments of `secret update` and `config update`.
#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name or ID
    name: String,
    /// File that contains the new value, or `-` for stdin
    #[arg(required_unless_present_any = ["label_add", "label_rm"])]
    file: Option<PathBuf>,
    /// Add or update a label
    #[arg(long, value_name = "KEY=VALUE")]
    label_add: Vec<String>,
    /// Remove a label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
    #[command(flatten)]
    wait: Wait,
    /// Show the services that would be updated without changing anything
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `secret rm` and `config rm`.
#[derive(Debug, Args)]
pub(crate) struct Rm {
    /// Names or IDs
    #[arg(required = true)]
    names: Vec<String>,
    /// Show what would be removed without removing it
    #[arg(long)]
    dry_run: bool,
}

fn create(kind: FileKind, client: &Client, create: &Create) -> Result<(), Error> {
    let Create { name, file, label, driver, template_driver, dry_run } = create;
    if driver.is_some() {
        return Err(Error::new("--driver is not supported: the mesh stores the value itself").code(2));
    }
    let templated = template_driver.is_some();
    let labels = label.iter().map(|label| pair(label)).collect();
    let request = FileCreate { name: name.clone(), labels, data: BASE64.encode(read_value(kind, file)?), templated };
    let FileChange { file, .. } = client.create_file(kind, request, *dry_run)?;
    if *dry_run {
        println!("would create {kind} {name}");
    } else {
        println!("{}", file.id);
    }
    Ok(())
}

fn ls(kind: FileKind, client: &Client, ls: &Ls) -> Result<(), Error> {
    let views = show::filtered(client.list_files(kind)?, &ls.filter)?;
    print!("{}", show::table(kind, &ls.output, &views)?);
    Ok(())
}

fn inspect(kind: FileKind, client: &Client, inspect: &Inspect) -> Result<(), Error> {
    let mut all = Vec::new();
    for name in &inspect.names {
        let view = client.get_file(kind, name)?;
        let data = match kind {
            FileKind::Secret => None,
            FileKind::Config => Some(client.call(&request::ConfigData { name: view.name.clone() })?.0),
        };
        all.push(show::Details { view, data });
    }
    if inspect.pretty {
        all.iter().for_each(|details| print!("{}", details.pretty()));
    } else {
        inspect.how.print(&all, show::Details::docker)?;
    }
    Ok(())
}

fn update(kind: FileKind, client: &Client, update: &Update) -> Result<(), Error> {
    let Update { name, file, label_add, label_rm, wait, dry_run } = update;
    let data = file.as_deref().map(|file| read_value(kind, file)).transpose()?.map(|value| BASE64.encode(value));
    let FileView { name, mut labels, generation, .. } = client.get_file(kind, name)?;
    labels.retain(|key, _| !label_rm.contains(key));
    labels.extend(label_add.iter().map(|label| pair(label)));
    let body = FileUpdate { labels: Some(labels), data };
    let request = request::SecretUpdate { name: name.clone(), generation: Some(generation), dry_run: *dry_run, body };
    let mut baseline = wait.baseline(client)?;
    let change = client.update_file(kind, request)?;
    change.warnings.iter().for_each(|warning| eprintln!("WARNING: {warning}"));
    if !change.failures.is_empty() {
        let hint = format!("repeat the command, so that all users of {kind} {name} get the new value");
        return Err(Error::new(change.failures.join("; ")).hint(hint));
    }
    if *dry_run {
        println!("{} {kind} {name}", if change.changed { "would update" } else { "would not change" });
        change.updated_services.iter().for_each(|service| println!("would update service {service}"));
        return Ok(());
    }
    println!("{name}");
    change.releases.iter().try_for_each(|(stack, release)| follow(client, stack, release, wait))?;
    baseline.written_ms = change.written_ms;
    wait_for_updates(client, &change.updated_services, &baseline, wait)
}

fn rm(kind: FileKind, client: &Client, rm: &Rm) -> Result<(), Error> {
    each(&rm.names, |name| {
        let name = client.remove_file(kind, name, rm.dry_run)?.subject;
        Ok(if rm.dry_run { format!("would remove {kind} {name}") } else { name })
    })
}

/// Reads a value from a file or stdin. An empty value is refused, as in docker, because it usually
/// means that an earlier command in a pipeline has failed.
fn read_value(kind: FileKind, file: &Path) -> Result<Vec<u8>, Error> {
    let limit = kind.bytes_max() as u64 + 1;
    let mut value = Vec::new();
    let source = if file.as_os_str() == "-" { "stdin".to_owned() } else { file.display().to_string() };
    let read = caller::open_or_stdin(file).and_then(|opened| opened.take(limit).read_to_end(&mut value));
    read.map_err(|error| Error::new(format!("failed to read the {kind} from {source}: {error}")))?;
    if value.is_empty() {
        return Err(Error::new(format!("the {kind} from {source} is empty")));
    }
    check_size(kind, &format!("from {source}"), &value)?;
    Ok(value)
}
