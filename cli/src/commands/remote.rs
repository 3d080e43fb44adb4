//! Decides whether a command runs on another host, and runs it there. Also has the hidden commands
//! of the server side. `crate::remote` implements the connection.

mod inputs;
mod parsed;
mod project;

use super::{Global, Scope};
use crate::commands::container::copy::End;
use crate::error::Error;
use crate::output::file::{FOR_ALL, FOR_OWNER, write_file};
use crate::remote::caller::SESSION_VARIABLE;
use crate::remote::client::{Connection, Input, Outputs};
use crate::remote::endpoint::Endpoint;
use crate::remote::selection::Selection;
use crate::remote::{server, shell};
use client::remote::Target;
use client::remote::protocol::{Request, Terminal};
use engine::{CopyOptions, StagedCopy};
use parsed::Parsed;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::ExitCode;

/// Commands that always run on the client, because they work on its files.
const ON_CLIENT: [&str; 12] = [
    "oidc exchange",
    "template",
    "login",
    "logout",
    "compose config",
    "stack config",
    "migrate marathon",
    "migrate chronos",
    "builder install",
    "builder uninstall",
    "buildx install",
    "buildx uninstall",
];
/// Commands that run on the client if its token is that of a user or a robot. No node builds for a
/// client, so the image to push is on the client too.
const BUILD_AND_PUSH: [&str; 8] =
    ["build", "builder build", "builder bake", "buildx build", "buildx bake", "compose build", "push", "compose push"];
/// Commands that use the images of the node for an operator, and those of the client for other
/// accounts. Each is listed by its full or its short name.
const IMAGES_FOR_MEMBERS: [&str; 11] =
    ["images", "pull", "tag", "rmi", "history", "save", "load", "import", "image ls", "image rm", "image inspect"];
/// Commands that systemd units start. Only a flag sends them to another host.
const STARTED_BY_PROGRAMS: [&str; 4] = ["boot", "mesh up", "system service", "image serve"];
/// Commands outside of [`Scope::Mesh`], or below `mesh`, that need nothing but a node's API.
const API_ONLY: [&str; 14] = [
    "grep",
    "query",
    "search",
    "mesh status",
    "mesh members",
    "mesh sites",
    "mesh rtt",
    "mesh acknowledge",
    "mesh audit",
    "mesh events",
    "mesh token ls",
    "mesh conflicts ls",
    "volume failover",
    "volume move",
];
/// Commands of the mesh whose result depends on the node, so that no other member may serve them.
const ABOUT_ONE_NODE: [&str; 5] = ["mesh status", "mesh rtt", "lock", "volume create", "volume import"];
/// Commands that run on the client and call a node by themselves.
const WITH_OWN_CLIENT: [&str; 3] = ["deploy", "mesh add", "mesh upgrade"];
/// Commands that act on the node's host for an operator, and call the API for other accounts.
const API_FOR_MEMBERS: [&str; 17] = [
    "cp",
    "container cp",
    "volume ls",
    "volume rm",
    "volume create",
    "volume inspect",
    "volume export",
    "volume import",
    "volume copy",
    "backup create",
    "backup ls",
    "backup restore",
    "network ls",
    "network create",
    "network rm",
    "network inspect",
    "network check",
];
/// Commands that call the API with any token, so that the audit log names the caller.
const ABOUT_ACCOUNTS: [&str; 5] = ["oidc", "user", "project", "robot", "whoami"];
/// Commands that call the API with any token, because they can end the token that they use. A node
/// still answers a request then, but cuts off a command that it runs.
const ENDING_TOKENS: [&str; 3] = ["mesh evict", "mesh rotate-keys", "node rm"];

/// Serve one command of a remote client on stdin and stdout
#[derive(Debug, clap::Args)]
pub(crate) struct ServeArgs {
    /// Refuse every other command; a node passes the name that it wrote to the audit log
    command: Option<String>,
}

/// Run the command of a remote client in a new process session
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {}

/// Connect stdin and stdout to the socket of this host's node
#[derive(Debug, clap::Args)]
pub(crate) struct DialArgs {}

pub(crate) fn dial(global: &Global, _args: &DialArgs) -> Result<(), Error> {
    Ok(shell::join(io::stdin(), io::stdout(), super::connection::local_client(global)?.connect()?)?)
}

pub(crate) fn serve(global: &Global, args: &ServeArgs) -> Result<(), Error> {
    server::serve(global.root.as_deref(), |request| {
        let Some(announced) = &args.command else { return Ok(()) };
        match is_announced(&request.arguments, announced) {
            true => Ok(()),
            false => Err(Error::new(format!("the arguments are not those of `shoal {announced}`"))),
        }
    })
}

/// Returns true if `arguments` run the `announced` command. An older client uses its former name.
fn is_announced(arguments: &[String], announced: &str) -> bool {
    let words: Vec<OsString> = arguments.iter().map(OsString::from).collect();
    let definition = crate::definition();
    let commands = crate::argv::subcommands(&definition, &words);
    commands.len() == announced.split(' ').count()
        && commands.iter().zip(announced.split(' ')).all(|((command, _), word)| {
            command.get_name() == word || command.get_all_aliases().any(|alias| alias == word)
        })
}

pub(crate) fn start(_global: &Global, _args: &StartArgs) -> Result<(), Error> {
    match server::start()? {}
}

/// Returns the host that the command is meant for, or `None` for this host. `flag` is the `--host`
/// or `--context` before the command's name. Hidden commands, such as the monitor's cleanup, are
/// always meant for this host. For a command that calls a node by itself, `flag` becomes that node.
pub(crate) fn select(flag: &mut Option<Selection>, matches: &clap::ArgMatches) -> Result<Option<Selection>, Error> {
    let parsed = Parsed::new(matches);
    if matches.subcommand_name().and_then(super::scope) == Some(Scope::Tool)
        || super::is_hidden(parsed.name.split(' '))
        || ON_CLIENT.contains(&parsed.name.as_str())
        || std::env::var_os(SESSION_VARIABLE).is_some()
    {
        return Ok(None);
    }
    // The commands of the mesh also accept `--host` after their name.
    let own = parsed.typed("host").map(|url| Selection::Host(url.to_string_lossy().into_owned()));
    let is_for_programs = STARTED_BY_PROGRAMS.contains(&parsed.name.as_str()) && !parsed.flag("detach");
    let selection = match (flag.clone(), own) {
        (Some(_), Some(_)) => return Err(Error::new("give only one --host or --context").code(2)),
        (Some(Selection::Host(url)), None) if url.starts_with("unix://") => {
            return Err(Error::new("--host before the command takes ssh:// or https://")
                .hint("shoal needs no socket for containers on this machine: leave out --host")
                .hint("a mesh command takes a node's socket after its name: shoal node ls --host unix://PATH")
                .code(2));
        }
        (Some(selection), None) | (None, Some(selection)) => selection,
        (None, None) if is_for_programs || parsed.typed("root").is_some() => return Ok(None),
        (None, None) => Selection::implied()?,
    };
    if selection.is_local() {
        return Ok(None);
    }
    if WITH_OWN_CLIENT.contains(&parsed.name.as_str()) {
        *flag = Some(selection);
        return Ok(None);
    }
    if BUILD_AND_PUSH.contains(&parsed.short_name()) && account_target(&selection)?.is_some() {
        return Ok(None);
    }
    let names_self = parsed.own.ids().any(|id| parsed.texts(id.as_str()).any(|word| word == "self"));
    let may_move = !names_self && !ABOUT_ONE_NODE.contains(&parsed.name.as_str());
    let member = || if may_move { selection.any_member() } else { Ok(selection.clone()) };
    let uses_images = [parsed.name.as_str(), parsed.short_name()].iter().any(|name| IMAGES_FOR_MEMBERS.contains(name));
    if (uses_images || API_FOR_MEMBERS.contains(&parsed.name.as_str()))
        && account_target(&selection)?.is_some()
        && let answering = member()?
        && let Some(target) = account_target(&answering)?
        && !client::Client::remote(target.clone()).call(&client::request::Session)?.rights.is_operator()
    {
        if !uses_images {
            answering.report_failover()?;
            super::connection::call_directly(target);
        }
        return Ok(None);
    }
    // Only operators may run commands on a node, so the commands of users and robots run here.
    let group = matches.subcommand_name().unwrap_or_default();
    // Without `NODE:`, the volume may be that of a host without a mesh.
    let adopts_in_mesh = parsed.name == "volume adopt" && parsed.texts("volume").any(|place| place.contains(':'));
    let ends_tokens = ENDING_TOKENS.contains(&parsed.name.as_str());
    let is_api_only = API_ONLY.contains(&parsed.name.as_str()) || adopts_in_mesh || ends_tokens;
    let is_of_mesh = super::scope(group) == Some(Scope::Mesh) && group != "mesh" || is_api_only;
    let selection = if is_of_mesh || spans_the_mesh(&parsed) { member()? } else { selection };
    selection.report_failover()?;
    if is_of_mesh
        && let (_, Endpoint::Https(target)) = selection.endpoint()?
        && (ends_tokens || ABOUT_ACCOUNTS.contains(&group) || access::token::is_of_account(&target.token))
    {
        super::accounts::robot::warn_of_expiry(&target);
        super::connection::call_directly(target);
        return Ok(None);
    }
    Ok(Some(selection))
}

/// Returns true for a command that a node's host runs, but whose result is the same on each member.
fn spans_the_mesh(parsed: &Parsed<'_>) -> bool {
    let is_folder = |target: &str| target != "mesh" && !target.starts_with("s3:");
    let lacks_node = |id| parsed.texts(id).any(|volume| !volume.contains(':'));
    match parsed.name.as_str() {
        "mesh doctor" | "mesh rebalance" => true,
        "volume ls" => !parsed.flag("quiet") && ["format", "filter"].iter().all(|id| parsed.typed(id).is_none()),
        // Without `NODE:`, these may act on a volume of the host that runs them.
        "backup create" if lacks_node("volumes") => false,
        "backup restore" if lacks_node("volume") || (parsed.flag("replace") && lacks_node("into")) => false,
        name => {
            name.starts_with("backup ")
                && !parsed.flag("local")
                && !["to", "from", "file", "import"].into_iter().flat_map(|id| parsed.texts(id)).any(is_folder)
        }
    }
}

/// Returns the selected node if the token for it is that of a user or a robot.
fn account_target(selection: &Selection) -> Result<Option<Target>, Error> {
    Ok(match selection.endpoint()?.1 {
        Endpoint::Https(target) if access::token::is_of_account(&target.token) => Some(target),
        Endpoint::Https(_) | Endpoint::Ssh(_) => None,
    })
}

/// Runs a command on another host. `words` are its arguments as the user typed them.
pub(crate) fn run(selection: &Selection, words: &[OsString], matches: &clap::ArgMatches) -> Result<ExitCode, Error> {
    let (url, endpoint) = selection.endpoint()?;
    let parsed = Parsed::new(matches);
    let mut request = inputs::request(&parsed, words)?;
    let input = inputs::stream(&parsed, &mut request)?;
    let output = Output::of(&parsed)?;
    request.terminal = Terminal {
        stdin: input.is_some() && request.streamed.is_none() && io::stdin().is_terminal(),
        stdout: matches!(output, Output::Stdout) && io::stdout().is_terminal(),
        stderr: io::stderr().is_terminal(),
        size: engine::host::terminal::size().unwrap_or_default(),
    };
    let cidfile = parsed.path("cidfile");
    if let Some(path) = cidfile {
        let failed = |error| Error::from(error).context(format!("container ID file {}", path.display()));
        File::create_new(path).map_err(failed)?;
    }
    let id_file = cidfile.or_else(|| parsed.path("digestfile"));
    request.id_file = id_file.is_some();
    let advice = match (selection, &endpoint) {
        (Selection::Context(name), Endpoint::Https(_)) => {
            Some(format!("this command acts on one host; choose another: shoal context update {name} --host URL"))
        }
        _ => None,
    };
    let other_way = (advice.is_some() && ["backup create", "backup restore"].contains(&&*parsed.name))
        .then(|| "another member serves it if it names only NODE:VOLUME, and no folder".to_owned());
    let code = Connection::open(url, endpoint, &parsed.typed_name)
        .map_err(|error| match error.summary().contains("failed to connect") {
            true => error.maybe_hint(advice).maybe_hint(other_way),
            false => error,
        })
        .and_then(|connection| output.receive(Call { connection, request, input, id_file }));
    if let Some(path) = cidfile.filter(|path| fs::metadata(path).is_ok_and(|found| found.len() == 0)) {
        fs::remove_file(path).ok();
    }
    code.map(ExitCode::from)
}

/// A command that is ready to be sent.
struct Call<'a> {
    connection: Connection,
    request: Request,
    input: Option<Input>,
    /// The path of `--cidfile` or `--digestfile`.
    id_file: Option<&'a Path>,
}

impl Call<'_> {
    fn run(self, stdout: &mut dyn Write) -> Result<u8, Error> {
        let Self { connection, request, input, id_file } = self;
        let write_id = |id: &[u8]| {
            let Some(path) = id_file else { return Ok(()) };
            fs::write(path, id).map_err(Error::io("write", path))
        };
        connection.run(&request, input, Outputs { stdout, id_file: &write_id })
    }
}

/// The place on the client that receives the command's stdout.
enum Output<'a> {
    Stdout,
    /// A file with this mode. It is replaced only if the command succeeds.
    File(&'a Path, u32),
    /// The destination of `cp`. The output is a tar archive of `source`.
    Copy {
        source: &'a Path,
        destination: &'a Path,
        options: CopyOptions,
    },
}

impl<'a> Output<'a> {
    fn of(parsed: &Parsed<'a>) -> Result<Self, Error> {
        let file = |id, mode| parsed.path(id).filter(|path| *path != Path::new("-")).map(|path| Self::File(path, mode));
        let output = match (parsed.short_name(), parsed.copy()) {
            (_, Some((End::Container(_, source), End::Host(destination), options))) if !parsed.flag("dry_run") => {
                Some(Self::Copy { source, destination, options })
            }
            ("save", _) if parsed.texts("format").any(|format| format == "oci-dir") => {
                return Err(Error::new("a remote host cannot write a directory on this host")
                    .hint("use --format oci-archive, and unpack the archive with tar")
                    .code(2));
            }
            ("save" | "export", _) => file("output", FOR_ALL),
            ("volume export", _) => file("output", FOR_OWNER),
            ("backup mesh create", _) => file("file", FOR_OWNER),
            _ => None,
        };
        Ok(output.unwrap_or(Self::Stdout))
    }

    /// Runs the command and returns its exit code.
    fn receive(self, call: Call<'_>) -> Result<u8, Error> {
        match self {
            Self::Stdout => call.run(&mut io::stdout()),
            Self::File(path, mode) => {
                let mut code = 0;
                let written = write_file(path, mode, |file| {
                    code = call.run(file)?;
                    if code == 0 { Ok(()) } else { Err(Error::new("the command failed")) }
                });
                // After a failure, the command has already printed its own message.
                if code == 0 { written.map(|()| 0) } else { Ok(code) }
            }
            Self::Copy { source, destination, options } => {
                let private = fs::Permissions::from_mode(0o700);
                let folder = tempfile::Builder::new().prefix("shoal-cp-").permissions(private).tempdir()?;
                let copied = receive_copy(call, source, destination, options, folder.path());
                // The copy may contain read-only directories, which `tempfile` cannot empty.
                image::store::remove_tree(folder.path()).ok();
                copied
            }
        }
    }
}

/// Unpacks the command's output below `folder`, and copies `source` from there to `destination`.
fn receive_copy(
    call: Call<'_>,
    source: &Path,
    destination: &Path,
    options: CopyOptions,
    folder: &Path,
) -> Result<u8, Error> {
    let (archive, mut writer) = io::pipe()?;
    let source = source.to_owned();
    let folder = folder.join("copy");
    let unpacking = std::thread::spawn(move || {
        let staged = StagedCopy::unpack(&archive, &source, folder, options);
        // Read to the end, so that the command does not fail and hide an error of unpacking.
        io::copy(&mut &archive, &mut io::sink()).and(staged)
    });
    let code = call.run(&mut writer);
    drop(writer);
    let staged = unpacking.join().map_err(|_| Error::new("failed to unpack the copy"))?;
    if code == Ok(0) {
        let failed = |error| Error::from(error).context(format!("failed to copy to {}", destination.display()));
        staged.and_then(|staged| staged.copy_to(destination, options)).map_err(failed)?;
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_may_announce_the_former_name_of_its_command() {
        let arguments = ["route", "add", "a.test"].map(str::to_owned);
        let names = ["route add", "route create", "route ls", "route", "route add a.test"];
        assert_eq!(names.map(|name| is_announced(&arguments, name)), [true, true, false, false, false]);
    }
}
