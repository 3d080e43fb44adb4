//! `shoal backup mesh create` and `shoal backup mesh restore`.

use super::repository::{self, Sources};
use crate::commands::image::login::ask_hidden;
use crate::commands::volume::backup::args::target;
use crate::error::Error;
use crate::output::file::{FOR_OWNER, write_file};
use crate::remote::caller;
use clap::Args;
use client::view::{BACKUP_KEYS, BACKUP_LEFT_OUT, BackupAsk, FileView, Restored};
use client::{Binary, Client, ProblemKind, request};
use p2p::table::Table;
use serde_json::{Map, Value};
use service::{BackupTarget, FileKind};
use std::io::{IsTerminal, Read, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// Maximum size of a passphrase file.
const PASSPHRASE_BYTES_MAX: u64 = 64 << 10;
const NOT_IN_A_FILE: &str =
    "all volumes and images, also those of the registry; `shoal backup mesh create --to` stores them";

/// Back up the whole mesh to a repository, or only its definitions to a file
///
/// A repository gets the definitions, secrets, certificates, the mesh's registry, the images that
/// are in no registry, and the volumes of all services. A file gets no images and no volumes. A
/// bucket needs AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    /// Path of the backup file (`-` for stdout)
    #[arg(required_unless_present = "to")]
    file: Option<PathBuf>,
    /// Repository to write: a folder of this host, s3:URL/BUCKET[/PREFIX] or mesh
    #[arg(long, value_name = "TARGET", value_parser = target, conflicts_with_all = ["file", "passphrase_file", "without_keys"])]
    to: Option<BackupTarget>,
    /// Write the file although this node's table is damaged and lacks rows
    #[arg(long, conflicts_with = "to")]
    force: bool,
    #[command(flatten)]
    keys: FileKeys,
}

/// Restore the whole mesh from repositories, or only its definitions from a file
///
/// With --from, services start after their volumes are back, and a repeated command continues an
/// interrupted one. The entries of a file replace those of the mesh, except for newer secrets and
/// the history of stacks.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    /// Path of the backup file (`-` for stdin)
    #[arg(required_unless_present = "from")]
    file: Option<PathBuf>,
    #[command(flatten)]
    sources: Sources,
    /// Also replace the secrets that have changed since the backup and, with --from, the
    /// definitions, labels and volumes that the mesh already has
    #[arg(long)]
    replace: bool,
    /// Also restore the registry's tags in a file whose images no live member has, because hosts
    /// that join later will bring them
    #[arg(long, conflicts_with = "from")]
    all_tags: bool,
    /// Print the steps of the restore, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    keys: FileKeys,
}

/// The flags for the keys in a backup file.
#[derive(Debug, Args)]
struct FileKeys {
    /// Read the passphrase that protects secrets and configs from this file (`-` for stdin)
    /// [default: prompt if one is needed]
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
    /// Do not back up or restore the keys for secrets, configs, certificates and the recovery key;
    /// only a mesh that already has the keys can then decrypt their values
    #[arg(long, conflicts_with = "passphrase_file")]
    without_keys: bool,
}

pub(crate) fn backup(client: &Client, args: &Backup) -> Result<ExitCode, Error> {
    match &args.file {
        Some(file) => backup_to_file(client, file, &args.keys, args.force).map(|()| ExitCode::SUCCESS),
        None => repository::backup(client, args.to.as_ref().expect("clap requires a file or a target")),
    }
}

pub(crate) fn restore(client: &Client, args: &Restore) -> Result<ExitCode, Error> {
    match &args.file {
        Some(file) => restore_from_file(client, file, args),
        None => repository::restore(client, &args.sources, args.replace, args.dry_run),
    }
}

fn backup_to_file(client: &Client, file: &Path, args: &FileKeys, force: bool) -> Result<(), Error> {
    let passphrase = match &args.passphrase_file {
        Some(file) => Some(read_passphrase(file)?),
        None if args.without_keys || !has_encrypted_values(client)? => None,
        None => Some(prompt_twice()?),
    };
    let Binary(bytes) = match passphrase {
        Some(passphrase) => client.call(&request::BackupWithKeys { body: BackupAsk { passphrase } })?,
        None => client.call(&request::Backup)?,
    };
    let document: Map<String, Value> = serde_json::from_slice(&bytes).unwrap_or_default();
    if document.contains_key(client::view::BACKUP_IS_INCOMPLETE) && !force {
        return Err(Error::new("this node's table is damaged, so the backup would lack rows; nothing was written")
            .hint("back up on another member; to save the rows that are left, pass --force and a new file"));
    }
    if let Some(reason) = document.get(client::view::BACKUP_LACKS_CONSISTENT_KEYS).and_then(Value::as_str) {
        eprintln!("WARNING: the backup lacks the consistent keys: {}", text::words::printable(reason));
    }
    if document.contains_key(client::view::BACKUP_KEYS_MAY_EXPIRE) {
        eprintln!(
            "WARNING: the node failed to record that this backup needs the keys of its secrets and configs, so the \
             mesh may delete them; back up again with a passphrase, or on another member"
        );
    }
    let left_out = document.get(BACKUP_LEFT_OUT).and_then(Value::as_array).into_iter().flatten();
    for text in left_out.filter_map(Value::as_str).chain([NOT_IN_A_FILE]) {
        eprintln!("left out: {}", text::words::printable(text));
    }
    if is_stdio(file) {
        std::io::stdout().write_all(&bytes)?;
    } else {
        write_file(file, FOR_OWNER, |out| Ok(Write::write_all(out, &bytes)?))?;
        println!("saved the definitions of the mesh in {}", file.display());
    }
    Ok(())
}

fn restore_from_file(client: &Client, file: &Path, flags: &Restore) -> Result<ExitCode, Error> {
    let Restore { keys: ref args, replace, all_tags, dry_run, file: _, sources: _ } = *flags;
    if is_stdio(file) && args.passphrase_file.as_deref().is_some_and(is_stdio) {
        return Err(Error::new("the backup and the passphrase cannot both come from stdin").code(2));
    }
    if file.is_dir() {
        let folder = Path::new(".").join(file.strip_prefix(".").unwrap_or(file));
        let error = Error::new(format!("{} is a folder, not a backup file", file.display()));
        return Err(
            error.hint(format!("for a repository, run `shoal backup mesh restore --from {}`", folder.display()))
        );
    }
    let mut document: Map<String, Value> = serde_json::from_slice(&read(file, u64::MAX)?)
        .map_err(|error| Error::new(format!("{} is not a backup: {error}", file.display())))?;
    if args.without_keys {
        document.remove(BACKUP_KEYS);
    }
    let mut send = |passphrase: Option<String>| {
        document.extend(passphrase.map(|passphrase| ("passphrase".to_owned(), passphrase.into())));
        let body = Binary(serde_json::to_vec(&document).expect("the value serializes to JSON"));
        client.call(&request::Restore { dry_run, replace, all_tags, body })
    };
    let mut answer = send(args.passphrase_file.as_deref().map(read_passphrase).transpose()?);
    if answer.as_ref().is_err_and(|error| error.status() == Some(ProblemKind::NeedsPassphrase as u16)) {
        answer = send(Some(prompt("Passphrase of the backup: ")?));
    }
    let Restored { done, planned, waiting, warnings, failures } = answer?;
    planned.iter().for_each(|entry| println!("{}: would be restored", text::words::printable(entry)));
    println!("{} rows {}", done.count.unwrap_or(0), if dry_run { "would be written" } else { "written" });
    warnings.iter().chain(&waiting).for_each(|line| eprintln!("WARNING: {line}"));
    failures.iter().for_each(|line| eprintln!("shoal: {line}"));
    let files = if dry_run { Vec::new() } else { stored(client)? };
    for (kind, FileView { name, .. }) in files.into_iter().filter(|(_, view)| !view.has_key) {
        eprintln!("WARNING: this node has no key for {kind} {name}; set it again: shoal {kind} update {name} FILE");
    }
    Ok(if failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns true if the mesh has secrets or configs. Its own secrets count too, such as the recovery
/// key and the keys of certificates, although `secret ls` does not list them.
fn has_encrypted_values(client: &Client) -> Result<bool, Error> {
    for table in [Table::SECRET, Table::CONFIG] {
        if !client
            .call(&request::Rows { table: table.to_string(), prefix: Some("data/".to_owned()), watch: false })?
            .is_empty()
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the mesh's secrets and configs.
fn stored(client: &Client) -> Result<Vec<(FileKind, FileView)>, Error> {
    let mut all = Vec::new();
    for kind in FileKind::ALL {
        all.extend(client.list_files(kind)?.into_iter().map(|view| (kind, view)));
    }
    Ok(all)
}

fn is_stdio(file: &Path) -> bool {
    file.as_os_str() == "-"
}

/// Reads at most `limit` bytes from a file or stdin.
fn read(file: &Path, limit: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let read = caller::open_or_stdin(file).and_then(|opened| opened.take(limit).read_to_end(&mut bytes));
    read.map_err(|error| Error::new(format!("failed to read {}: {error}", file.display())))?;
    Ok(bytes)
}

/// Reads a passphrase. Surrounding white space is dropped, as it is at the prompt.
fn read_passphrase(file: &Path) -> Result<String, Error> {
    let text = String::from_utf8(read(file, PASSPHRASE_BYTES_MAX)?);
    Ok(text.map_err(|_| Error::new(format!("the passphrase in {} is not UTF-8", file.display())))?.trim().to_owned())
}

fn prompt(question: &str) -> Result<String, Error> {
    if !std::io::stdin().is_terminal() {
        let error = Error::new(
            "the keys for secrets, configs, certificates and backups need a passphrase, and stdin is not a terminal",
        );
        return Err(error.hint("use --passphrase-file FILE, or omit the keys with --without-keys").code(2));
    }
    ask_hidden(question)
}

fn prompt_twice() -> Result<String, Error> {
    let passphrase = prompt("Passphrase to protect the secrets in the backup: ")?;
    if passphrase != prompt("Repeat the passphrase: ")? {
        return Err(Error::new("the passphrases differ"));
    }
    Ok(passphrase)
}
