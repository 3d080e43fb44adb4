//! The table of all commands.
//!
//! The parser, the dispatch, the top-level help and the manual are generated from this table. To
//! add a command, add a row here and a file under `commands/`. The rows of `containers!` are also
//! linked into the small `shoal`; see [`IN_LAUNCHER`].

pub(crate) mod about;
mod accounts;
mod address;
mod alert;
pub(crate) mod build;
pub(crate) mod compose;
pub(crate) mod compose_files;
pub(crate) mod connection;
pub(crate) mod container;
pub(crate) mod context;
mod deploy;
mod forward;
pub(crate) mod grep;
pub(crate) mod image;
mod job;
mod kv;
mod lock;
mod log_query;
pub(crate) mod mesh;
pub(crate) mod migrate;
pub(crate) mod network;
mod node;
pub(crate) mod query;
mod registry;
pub(crate) mod remote;
pub(crate) mod route;
mod secret;
mod selected_node;
pub(crate) mod service;
pub(crate) mod stack;
mod stats_history;
mod status;
mod system;
mod table;
mod target;
mod template;
mod ui;
pub(crate) mod volume;

pub(crate) use table::{Command, Group, Names, Scope, with_commands};

use crate::error::Error;
use crate::log::Log;
use crate::output::listing::Output;
use crate::remote::selection::Selection;
use clap::{ArgMatches, Args, FromArgMatches};
use std::path::PathBuf;
use std::process::{ExitCode, Termination};
use table::no_command;

/// Options accepted by every command.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Global {
    /// Store all state and configuration in this directory (data/, run/, config.toml)
    #[arg(long, global = true, env = "SHOAL_ROOT", hide_env_values = true, value_name = "DIR", display_order = 990)]
    pub(crate) root: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) log: Log,
    /// The flags between `compose` and its subcommand. They are unset for all other commands.
    #[arg(skip)]
    pub(crate) compose: compose::Flags,
    /// The `--host` or `--context` before the command's name.
    #[arg(skip)]
    pub(crate) selection: Option<Selection>,
    /// Only `shoal-full` has this check, because it links the table of time zones.
    #[arg(skip)]
    pub(crate) check_backup_policy: Option<ConfigCheck>,
}

/// Fails if a container must not be created.
type ConfigCheck = fn(&::container::ContainerConfig) -> Result<(), Error>;

impl Global {
    /// Returns the flags that make another `shoal` process act on this host and on the same state
    /// directory, whatever the current context is.
    pub(crate) fn local_flags(&self) -> [&std::ffi::OsStr; 2] {
        match &self.root {
            Some(root) => ["--root".as_ref(), root.as_os_str()],
            None => ["--context".as_ref(), crate::remote::context::DEFAULT.as_ref()],
        }
    }
}

/// Exit code that `run`, `create` and `exec` return when shoal itself fails. As in Docker, 125 lets
/// callers distinguish this from a failure of the program in the container.
pub(crate) const NOT_OF_THE_CONTAINER: u8 = 125;

/// Builds a [`Command`] from a name, `|`-separated aliases, and a handler with its argument type.
/// The handler takes a [`target::Target`] first, and returns `()` or an exit code.
macro_rules! command {
    ($name:literal $(| $alias:literal)*, $($function:ident)::+ (& $args:ty)) => {
        command!($name $(| $alias)*, $($function)::+ ($args) &)
    };
    ($name:literal $(| $alias:literal)*, $($function:ident)::+ ($args:ty) $($borrow:tt)?) => {
        Command::new(
            $name,
            &[$($alias),*],
            |command| target::add_flags($($function)::+, <$args as Args>::augment_args(command)),
            |global, mut matches| {
                let args = <$args as FromArgMatches>::from_arg_matches_mut(&mut matches)?;
                $($function)::+(&target::Target::open(global, &matches)?, $($borrow)? args).map(Termination::report)
            },
        )
    };
}

/// Builds a command table that starts with the commands shared by `shoal` and `shoal container`.
macro_rules! containers {
    ($($row:expr),* $(,)?) => {
        &[
            command!("run", container::run::run(container::run::Args)).with_codes_of_the_container(),
            command!("create", container::create::run(container::create::Args)).with_codes_of_the_container(),
            command!("start", container::attach::start(&container::attach::StartArgs)),
            command!("stop", container::lifecycle::stop(&container::lifecycle::StopArgs)),
            command!("restart", container::lifecycle::restart(&container::lifecycle::StopArgs))
                .about("Restart containers"),
            command!("kill", container::lifecycle::kill(&container::lifecycle::KillArgs)),
            command!("pause", container::lifecycle::pause(&container::lifecycle::Names))
                .about("Pause all processes in containers"),
            command!("unpause", container::lifecycle::unpause(&container::lifecycle::Names))
                .about("Resume paused containers"),
            command!("rm", container::lifecycle::rm(&container::lifecycle::RmArgs)),
            command!("wait", container::lifecycle::wait(&container::lifecycle::Names))
                .about("Wait for containers to exit and print their exit codes"),
            command!("rename", container::update::rename(&container::update::RenameArgs)),
            command!("update", container::update::run(&container::update::Args)),
            $($row),*
        ]
    };
}

/// All top-level commands, in the order in which `shoal help` lists them.
pub(crate) const GROUPS: &[Group] = &[
    Group {
        title: "Containers",
        scope: Scope::Host,
        commands: containers![
            EXEC,
            command!("attach", container::attach::run(&container::attach::Args)),
            command!("logs", container::logs::run(&container::logs::Args)),
            PS,
            command!("inspect", container::inspect::run(&container::inspect::Args))
                .about("Show details of containers, images, networks and volumes"),
            command!("top", container::top::run(&container::top::Args)),
            command!("stats", container::stats::run(&container::stats::Args)),
            command!("port", container::top::port(&container::top::PortArgs)),
            command!("diff", container::copy::diff(&container::copy::DiffArgs)),
            command!("cp", service::copy::run(&container::copy::CpArgs)),
            command!("export", container::copy::export(&container::copy::ExportArgs)),
            command!("commit", container::copy::commit(&container::copy::CommitArgs)),
            command!("events", system::events::run(&system::events::Args)),
            Command::group("compose", "Run the services of a compose file on this host", COMPOSE).with_compose_flags(),
            Command::group("container", "Manage containers", CONTAINER),
            Command::group("healthcheck", "Run container health checks", HEALTHCHECK),
            Command::group("generate", "Generate systemd units and AppArmor profiles", GENERATE),
            command!("boot", system::boot(&system::BootArgs)),
        ],
    },
    Group {
        title: "Images",
        scope: Scope::Host,
        commands: &[
            command!("build", build::run(&build::Args)),
            command!("pull", image::pull::run(&image::pull::Args)),
            command!("push", image::push::run(&image::push::Args)),
            command!("search", image::search::run(&image::search::Args)),
            command!("images", image::list::run(&image::list::Args)),
            command!("rmi", image::rmi::run(&image::rmi::Args)),
            command!("tag", image::tag::run(&image::tag::Args)),
            command!("history", image::show::history(&image::show::HistoryArgs)),
            command!("save", image::save::run(&image::save::Args)),
            command!("load", image::load::run(&image::load::Args)),
            command!("import", image::import::run(&image::import::Args)),
            command!("login", image::login::run(&image::login::Args)),
            command!("logout", image::logout::run(&image::logout::Args)),
            Command::group("image", "Manage images", IMAGE),
            Command::group("builder", "Build images and manage the build cache", BUILDER),
            Command::group("buildx", "Build images with the commands of docker's buildx", BUILDER),
        ],
    },
    Group {
        title: "This host and the mesh",
        scope: Scope::Host,
        commands: &[
            Command::group("network", "Manage the networks of this host and the overlay networks of the mesh", NETWORK),
            Command::group("volume", "Manage volumes and their standby copies", VOLUME),
            Command::group(
                "backup",
                "Make, list and restore backups of volumes and of the mesh; `service update --backup` schedules them",
                BACKUP,
            ),
            command!("grep", grep::run(&grep::Args)),
            command!("query", query::run(&query::Args)),
            command!("ui", ui::run(&ui::Args)).with_log_of_its_own(),
        ],
    },
    Group {
        title: "This host",
        scope: Scope::Host,
        commands: &[
            Command::group("system", "Show system information and disk usage, or remove unused data", SYSTEM),
            Command::group("migrate", "Take over workloads from Docker, Marathon or Chronos", MIGRATE),
            command!("info", system::info::info(&system::info::Args)),
            command!("version", system::info::version(&system::info::Args)).about("Show version information"),
        ],
    },
    Group {
        title: "Many hosts",
        scope: Scope::Mesh,
        commands: &[
            command!("deploy", deploy::run(&deploy::Args)),
            command!("status", status::run(&status::Status)).with_commands(STATUS),
            Command::group("mesh", "Manage the mesh, a peer-to-peer cluster of hosts", MESH),
            Command::group("node", "Manage the nodes of the mesh", NODE),
            Command::group("service", "Manage services that run on the mesh", SERVICE),
            Command::group("job", "Manage jobs that run on a schedule or after other jobs", JOB),
            Command::group("stack", "Manage stacks of services defined in compose files", STACK),
            Command::group(
                "route",
                "Manage the routes that lead HTTP requests to services, and their certificates",
                ROUTE,
            ),
            Command::group("registry", "Serve a registry on the mesh, and manage its repositories", REGISTRY),
            Command::group("address", "Manage floating IP addresses, which move to a healthy node", ADDRESS),
            Command::group("alert", "Manage alerts, the rules that make them and the receivers that get them", ALERT),
            Command::group("forward", "Manage the systems to which all nodes send their metrics or logs", FORWARD),
            Command::group("secret", "Manage secrets, such as passwords, that services get as files", SECRET),
            Command::group("config", "Manage configuration files that services get from the mesh", CONFIG),
            Command::group("kv", "Manage the keys that are replicated to every node, or the consistent keys", KV)
                .with_group_flags(kv::add_flags),
            command!("template", template::run(&template::Args)),
            command!("lock", lock::run::run(lock::run::Run)).with_codes_of_the_container().with_commands(LOCK),
        ],
    },
    Group {
        title: "Teams",
        scope: Scope::Mesh,
        commands: &[
            Command::group("user", "Manage users, their passwords and their personal tokens", USER),
            Command::group("project", "Manage projects, which own stacks, secrets and repositories", PROJECT),
            Command::group("robot", "Manage robot accounts, with which programs use a project", ROBOT),
            Command::group("oidc", "Manage log-in at an OpenID provider, and the CI jobs that projects trust", OIDC),
            command!("whoami", accounts::whoami(&accounts::Whoami)),
        ],
    },
    Group {
        title: "This tool",
        scope: Scope::Tool,
        commands: &[
            Command::group("context", "Manage contexts, which name remote hosts to run commands on", CONTEXT),
            command!("help", about::help(&about::HelpArgs)),
            command!("completion", about::completion(&about::CompletionArgs)),
            command!("__complete", about::complete(&about::CompleteArgs)).hidden(),
            command!("man", about::man(&about::ManArgs)),
            command!("__serve-remote", remote::serve(&remote::ServeArgs)).hidden(),
            command!("__dial-node", remote::dial(&remote::DialArgs)).hidden(),
            command!("__check-host", mesh::add::check::run(&mesh::add::check::Args)).hidden(),
            command!("__start-remote", remote::start(&remote::StartArgs)).hidden(),
        ],
    },
];

/// The part of [`GROUPS`] that [`crate::launcher`] runs without `shoal-full`.
pub(crate) const IN_LAUNCHER: Group = Group {
    title: "Containers",
    scope: Scope::Host,
    commands: containers![EXEC, PS, Command::group("container", "Manage containers", containers![EXEC, CLEANUP])],
};

/// Returns true if the command at `path` has a subcommand `name` in `shoal-full`. Knows only the
/// levels of [`IN_LAUNCHER`]. The names are copied at compile time, so that no handler is linked.
pub(crate) fn exists(path: &[String], name: &str) -> bool {
    const TOP: [Option<&str>; NAMES_MAX] = names(GROUPS);
    const OF_CONTAINER: [Option<&str>; NAMES_MAX] = names(&[Group { commands: CONTAINER, ..IN_LAUNCHER }]);
    (path.is_empty() && TOP.contains(&Some(name))) || (path == ["container"] && OF_CONTAINER.contains(&Some(name)))
}

/// Maximum number of commands on one level. More fail to compile.
const NAMES_MAX: usize = 96;

const fn names(mut groups: &[Group]) -> [Option<&'static str>; NAMES_MAX] {
    let mut names = [None; NAMES_MAX];
    let mut count = 0;
    while let [group, rest @ ..] = groups {
        groups = rest;
        let mut commands = group.commands;
        while let [command, rest @ ..] = commands {
            commands = rest;
            names[count] = Some(command.name);
            count += 1;
        }
    }
    names
}

const EXEC: Command = command!("exec", container::exec::run(container::exec::Args)).with_codes_of_the_container();
const PS: Command = command!("ps", container::ps::run(&container::ps::Args));
const CLEANUP: Command = command!("cleanup", container::prune::cleanup(&container::prune::CleanupArgs)).hidden();

const CONTAINER: &[Command] = containers![
    command!("logs", container::logs::run(&container::logs::Args)),
    EXEC,
    command!("attach", container::attach::run(&container::attach::Args)),
    command!("stats", container::stats::run(&container::stats::Args)),
    command!("top", container::top::run(&container::top::Args)),
    command!("port", container::top::port(&container::top::PortArgs)),
    command!("cp", service::copy::run(&container::copy::CpArgs)),
    command!("diff", container::copy::diff(&container::copy::DiffArgs)),
    command!("export", container::copy::export(&container::copy::ExportArgs)),
    command!("commit", container::copy::commit(&container::copy::CommitArgs)),
    command!("ls" | "list" | "ps", container::ps::run(&container::ps::Args)),
    command!("inspect", container::inspect::containers(&container::inspect::ContainerArgs)),
    command!("prune", container::prune::run(&container::prune::PruneArgs)),
    CLEANUP,
    command!("exec-request", container::exec::run_request(&container::exec::RequestArgs))
        .with_codes_of_the_container()
        .hidden(),
    command!("terminal", container::terminal::run(container::terminal::Args)).hidden(),
    command!("backup", volume::backup::host::run_due(&volume::backup::host::Due)).hidden(),
    command!("scrape", container::prune::scrape(&container::prune::ScrapeArgs)).hidden(),
    command!("supervise-exec", container::exec::supervise(&container::exec::SuperviseArgs)).hidden(),
];

const COMPOSE: &[Command] = &[
    command!("up", compose::up::up(&compose::up::Up)),
    command!("down", compose::down::run(&compose::down::Args)),
    command!("ps", compose::ps::ps(&compose::ps::Ps)),
    command!("logs", compose::logs::run(&compose::logs::Args)),
    command!("exec", compose::exec::exec(compose::exec::Exec)),
    command!("run", compose::run::run(&compose::run::Args)),
    command!("config" | "convert", compose::config::run(&compose::config::Args)),
    command!("create", compose::up::create(&compose::up::Create)),
    command!("start", compose::lifecycle::start(&compose::lifecycle::Services))
        .about("Start the existing containers of services"),
    command!("stop", compose::lifecycle::stop(&compose::lifecycle::Stop)),
    command!("restart", compose::lifecycle::restart(&compose::lifecycle::Restart)),
    command!("kill", compose::lifecycle::kill(&compose::lifecycle::Kill)),
    command!("pause", compose::lifecycle::pause(&compose::lifecycle::Services))
        .about("Pause the containers of services"),
    command!("unpause", compose::lifecycle::unpause(&compose::lifecycle::Services))
        .about("Resume the paused containers of services"),
    command!("rm", compose::lifecycle::rm(&compose::lifecycle::Rm)),
    command!("wait", compose::lifecycle::wait(&compose::lifecycle::Wait)),
    command!("scale", compose::up::scale(&compose::up::Scale)),
    command!("pull", compose::images::pull(&compose::images::PullArgs)),
    command!("push", compose::images::push(&compose::images::PushArgs)),
    command!("images", compose::ps::images(&compose::ps::Images)),
    command!("ls", compose::ps::ls(&compose::ps::Ls)),
    command!("top", compose::observe::top(&compose::lifecycle::Services)).about("Show the processes of services"),
    command!("stats", compose::observe::stats(&compose::observe::Stats)),
    command!("port", compose::observe::port(&compose::observe::Port)),
    command!("events", compose::observe::events(&compose::observe::Events)),
    command!("cp", compose::exec::cp(&compose::exec::Cp)),
    command!("version", compose::observe::version(&compose::observe::Version)),
    command!("build", compose::build::run(&compose::build::Args)),
    command!("watch", compose::watch::run(&compose::watch::Args)),
];

const HEALTHCHECK: &[Command] = &[command!("run", container::healthcheck::run(&container::healthcheck::Args))];

const GENERATE: &[Command] = &[
    command!("apparmor", system::apparmor(&system::ApparmorArgs)),
    command!("systemd", system::systemd(&system::SystemdArgs)),
];

const BUILDER: &[Command] = &[
    command!("build" | "b", build::run(&build::Args)),
    command!("bake" | "f", build::bake::run(&build::bake::Args)),
    command!("du", build::cache::du(&build::cache::DuArgs)),
    command!("prune", build::cache::prune(&build::cache::PruneArgs)),
    command!("ls", build::about::ls(&build::about::LsArgs)),
    command!("inspect", build::about::inspect(&build::about::InspectArgs)),
    command!("version", build::about::version(&build::about::VersionArgs)),
    command!("install", build::plugin::install::install(&build::plugin::install::Args))
        .about("Install shoal as docker's buildx plugin, for `docker build` and `docker compose build`"),
    command!("uninstall", build::plugin::install::uninstall(&build::plugin::install::Args))
        .about("Remove shoal from docker's plugins"),
    command!(
        "create" | "use" | "stop" | "rm" | "imagetools" | "history" | "debug",
        build::about::unsupported(&build::about::UnsupportedArgs)
    )
    .hidden(),
];

const IMAGE: &[Command] = &[
    command!("build", build::run(&build::Args)),
    command!("ls" | "list", image::list::run(&image::list::Args)),
    command!("rm" | "remove", image::rmi::run(&image::rmi::Args)),
    command!("tag", image::tag::run(&image::tag::Args)),
    command!("inspect", image::show::inspect(&image::show::InspectArgs)),
    command!("history", image::show::history(&image::show::HistoryArgs)),
    command!("save", image::save::run(&image::save::Args)),
    command!("load", image::load::run(&image::load::Args)),
    command!("import", image::import::run(&image::import::Args)),
    command!("unpack", image::unpack::run(&image::unpack::Args)),
    command!("mount", image::mount::mount(&image::mount::MountArgs)),
    command!("unmount" | "umount", image::mount::unmount(&image::mount::UnmountArgs)),
    command!("prune", image::maintain::prune(&image::maintain::PruneArgs)),
    command!("gc", image::maintain::gc(&image::maintain::GcArgs)),
    command!("verify", image::maintain::verify(&image::maintain::VerifyArgs)),
    command!("write-blobs", image::maintain::write_blobs(&image::maintain::WriteBlobsArgs)),
    command!("pull", image::pull::run(&image::pull::Args)),
    command!("push", image::push::run(&image::push::Args)),
    command!("serve", image::serve::run(&image::serve::Args)).with_log_of_its_own(),
    command!("copy", image::copy::run(&image::copy::Args)),
    command!("mirror", image::mirror::run(&image::mirror::Args)).with_commands(MIRROR),
];

const MIRROR: &[Command] = &[
    command!("create", image::mirror::continuous::add(image::mirror::continuous::Add)).formerly(&["add"]),
    command!("ls" | "list", image::mirror::continuous::ls(&Output)).about("List continuous mirrors"),
    command!("status", image::mirror::continuous::status(&image::mirror::continuous::Status)),
    command!("rm" | "remove", image::mirror::continuous::rm(&Names))
        .about("Remove mirrors, keeping the images they have copied")
        .names("NAMES", "Names of the mirrors to remove"),
];

const NETWORK: &[Command] = &[
    command!("create", network::create::run(&network::create::Create)),
    command!("ls" | "list", network::ls::run(&network::ls::Ls)),
    command!("inspect", network::inspect::run(&network::inspect::Inspect)),
    command!("rm" | "remove", network::rm(&network::Rm)),
    command!("prune", network::prune::run(&network::prune::Prune)),
    command!("connect", network::connect::connect(&network::connect::Connect)),
    command!("disconnect", network::connect::disconnect(&network::connect::Disconnect)),
    command!("check", network::check::run(&network::check::Check)),
    command!("reload", network::reload(&network::Reload)),
];

const VOLUME: &[Command] = &[
    command!("create", volume::create(volume::Create)),
    command!("ls" | "list", volume::ls(&volume::Ls)),
    command!("inspect", volume::inspect(&volume::Inspect)),
    command!("rm" | "remove", volume::rm(&volume::Rm)),
    command!("prune", volume::prune(&volume::Prune)),
    command!("backup", volume::backup::backup(&volume::backup::args::Backup)).superseded(),
    command!("snapshots", volume::backup::snapshots(&volume::backup::args::Snapshots)).superseded(),
    command!("forget", volume::backup::forget(&volume::backup::args::Forget)).superseded(),
    command!("restore", volume::backup::restore(&volume::backup::args::Restore)).superseded(),
    command!("verify", volume::backup::verify(&volume::backup::args::Verify)).superseded(),
    command!("recovery-key", volume::backup::recovery_key(&volume::backup::args::RecoveryKey)).superseded(),
    command!("export", volume::mesh::export(&volume::Export)),
    command!("import", volume::mesh::import(&volume::Import)),
    command!("copy", volume::mesh::copy(&volume::Copy)),
    command!("move", volume::handover::run(&volume::handover::Args)),
    command!("failover", volume::promote::run(&volume::promote::Promote)).formerly(&["promote"]),
    command!("adopt", volume::mesh::adopt(&volume::Adopt)),
];

const BACKUP: &[Command] = &[
    command!("create", volume::backup::backup(&volume::backup::args::Backup)),
    command!("ls" | "list", volume::backup::snapshots(&volume::backup::args::Snapshots)),
    command!("rm" | "remove", volume::backup::forget(&volume::backup::args::Forget)),
    command!("restore", volume::backup::restore(&volume::backup::args::Restore)),
    command!("verify", volume::backup::verify(&volume::backup::args::Verify)),
    command!("key", volume::backup::recovery_key(&volume::backup::args::RecoveryKey)),
    Command::group("mesh", "Back up or restore the whole mesh", BACKUP_MESH),
];

const BACKUP_MESH: &[Command] = &[
    command!("create", mesh::backup::backup(&mesh::backup::Backup)),
    command!("restore", mesh::backup::restore(&mesh::backup::Restore)),
];

const SYSTEM: &[Command] = &[
    command!("df", system::df::run(&system::df::Args)),
    command!("doctor", system::doctor::run(&system::doctor::Args)),
    command!("events", system::events::run(&system::events::Args)),
    command!("prune", system::prune(&system::PruneArgs)),
    command!("info", system::info::info(&system::info::Args)),
    command!("service", system::service::run(&system::service::Args)).with_log_of_its_own(),
    command!("compact", system::compact::compact(&system::compact::CompactArgs)).hidden(),
    command!("import-metrics", system::compact::import(&system::compact::ImportArgs)).hidden(),
];

const MIGRATE: &[Command] = &[
    command!("docker", migrate::docker(&migrate::Args)),
    command!("marathon", migrate::marathon(&migrate::Definitions))
        .about("Print a compose file for Marathon's apps, and list the fields that it cannot express"),
    command!("chronos", migrate::chronos(&migrate::Definitions))
        .about("Print a compose file for Chronos's jobs, and list the fields that it cannot express"),
];

const STATUS: &[Command] = &[
    command!("accept", status::accept(&status::Accept)),
    command!("reopen", status::reopen(&Names))
        .about("Withdraw the acceptance of risks")
        .names("KIND/NAME", "Risks as `shoal status --all` names them"),
];

const MESH: &[Command] = &[
    command!("add", mesh::add::run(&mesh::add::Add)),
    command!("up", mesh::up::run(mesh::up::Up)).with_log_of_its_own(),
    command!("join", mesh::up::join(mesh::up::Join)).with_log_of_its_own().superseded(),
    command!("upgrade", mesh::upgrade::run(&mesh::upgrade::Upgrade)),
    command!("leave", mesh::leave(&mesh::Leave)),
    command!("down", mesh::down(&mesh::Down)),
    command!("status", mesh::status::status(&mesh::status::Status)),
    command!("members", mesh::status::members(&Output)).about("List mesh members and their status").superseded(),
    command!("rtt", mesh::status::rtt(&Output))
        .about("Show round-trip times to mesh members, nearest first")
        .superseded(),
    command!("sites", mesh::status::sites(&Output))
        .about("List sites with their latency and reserved/total resources, and the measured usage of this site (*)"),
    Command::group("token", "Manage tokens for joining the mesh", TOKEN),
    command!("rebalance", mesh::rebalance::run(&mesh::rebalance::Rebalance)),
    command!("evict", mesh::evict(&mesh::Evict)).superseded(),
    command!("rotate-keys", mesh::recovery::rotate_keys(&mesh::Confirm)).about(
        "Replace tunnel keys, the internal authority, ACME accounts and certificates; list the secrets to change",
    ),
    Command::group("conflicts", "Inspect and resolve conflicts between concurrent writes", CONFLICTS),
    command!("acknowledge", mesh::acknowledge(&mesh::Acknowledge)),
    command!("audit", mesh::audit::run(&mesh::audit::Audit)),
    command!("backup", mesh::backup::backup(&mesh::backup::Backup)).superseded(),
    command!("restore", mesh::backup::restore(&mesh::backup::Restore)).superseded(),
    command!("doctor", mesh::doctor::run(&mesh::doctor::Doctor)),
    command!("events", mesh::events::run(&mesh::events::Events)),
];

const TOKEN: &[Command] = &[
    command!("create", mesh::token::create(&mesh::token::Create)),
    command!("ls" | "list", mesh::token::ls(&mesh::token::Ls)),
    command!("rm" | "remove", mesh::token::revoke(&mesh::token::Revoke)).formerly(&["revoke"]),
];

const CONFLICTS: &[Command] = &[
    command!("ls" | "list", mesh::conflicts::ls(&Output)).about("List conflicts between concurrent writes"),
    command!("inspect", mesh::conflicts::inspect(&mesh::conflicts::Inspect)).formerly(&["show"]),
    command!("resolve", mesh::conflicts::resolve(&mesh::conflicts::Resolve)),
];

const USER: &[Command] = &[
    command!("create", accounts::user::create(accounts::user::Create)),
    command!("ls" | "list", accounts::user::ls(&Output)).about("List users"),
    command!("update", accounts::user::update(accounts::user::Update)),
    command!("password", accounts::user::set_password(accounts::user::Password)),
    command!("import", accounts::user::import(&accounts::user::Import)),
    command!("rm" | "remove", accounts::user::rm(&Names))
        .about("Remove users with their memberships and tokens")
        .names("NAMES", "Names of the users"),
    Command::group("token", "Manage personal tokens, which stand in for a password", PERSONAL_TOKEN),
];

const PERSONAL_TOKEN: &[Command] = &[
    command!("create", accounts::user::create_token(accounts::user::CreateToken)),
    command!("ls" | "list", accounts::user::ls_tokens(&Output)).about("List personal tokens"),
    command!("rm" | "remove", accounts::user::rm_tokens(&accounts::user::RmToken)),
];

const PROJECT: &[Command] = &[
    command!("create", accounts::project::create(accounts::project::Create)),
    command!("ls" | "list", accounts::project::ls(&Output)).about("List projects"),
    command!("inspect", accounts::project::inspect(accounts::project::Inspect)),
    command!("update", accounts::project::update(accounts::project::Update)),
    command!("adopt", accounts::project::adopt(&accounts::project::Adopt)),
    command!("rm" | "remove", accounts::project::rm(&Names))
        .about("Remove projects that own no objects, with their members and robot accounts")
        .names("NAMES", "Names of the projects"),
    command!("audit", accounts::project::audit(accounts::project::Listing))
        .about("Show who changed what in a project, oldest first"),
    Command::group("member", "Manage the members of a project", MEMBER),
    command!("leave", accounts::project::leave(&accounts::project::Leave)),
    command!("immutable", accounts::repositories::immutable(accounts::repositories::Immutable)),
    command!("retention", accounts::repositories::retention(accounts::repositories::RetentionRules)),
    Command::group("webhook", "Manage the receivers of the events in a project's repositories", WEBHOOK),
];

const WEBHOOK: &[Command] = &[
    command!("create", accounts::repositories::add_webhook(accounts::repositories::AddWebhook)).formerly(&["add"]),
    command!("ls" | "list", accounts::repositories::ls_webhooks(&accounts::repositories::LsWebhooks)),
    command!("rm" | "remove", accounts::repositories::rm_webhook(accounts::repositories::RmWebhook)),
];

const MEMBER: &[Command] = &[
    command!("add", accounts::project::add_members(&accounts::project::AddMember)),
    command!("ls" | "list", accounts::project::ls_members(accounts::project::Listing))
        .about("List the members of a project"),
    command!("rm" | "remove", accounts::project::rm_members(&accounts::project::RmMember)),
];

const OIDC: &[Command] = &[
    command!("set", accounts::oidc::set(accounts::oidc::Set)),
    command!("unset", accounts::oidc::unset(&accounts::oidc::Unset)),
    command!("ls" | "list", accounts::oidc::ls(&accounts::oidc::Ls)),
    Command::group("issuer", "Manage the issuers of the ID tokens of CI jobs", ISSUER),
    Command::group("trust", "Manage the rules by which projects trust CI jobs", TRUST),
    command!("exchange", accounts::oidc::exchange(&accounts::oidc::Exchange)),
];

const ISSUER: &[Command] = &[
    command!("create", accounts::oidc::add_issuer(&accounts::oidc::AddIssuer)).formerly(&["add"]),
    command!("rm" | "remove", accounts::oidc::rm_issuers(&Names))
        .about("Remove issuers, and the trust rules that name them")
        .names("ISSUER", "URLs of the issuers"),
];

const TRUST: &[Command] = &[
    command!("create", accounts::oidc::add_rule(accounts::oidc::AddRule)).formerly(&["add"]),
    command!("ls" | "list", accounts::oidc::ls_rules(&Output)).about("List trust rules"),
    command!("rm" | "remove", accounts::oidc::rm_rules(&Names))
        .about("Remove trust rules, and end the sessions of their jobs")
        .names("PROJECT/NAME", "Projects and names of the rules"),
];

const ROBOT: &[Command] = &[
    command!("create", accounts::robot::create(&accounts::robot::Create)),
    command!("ls" | "list", accounts::robot::ls(&Output)).about("List robot accounts"),
    command!("rm" | "remove", accounts::robot::rm(&Names))
        .about("Remove robot accounts")
        .names("PROJECT/NAME", "Projects and names of the robot accounts"),
];

const NODE: &[Command] = &[
    command!("ls" | "list", node::ls(&node::Ls)),
    command!("inspect", node::inspect(&node::Inspect)),
    command!("ps", node::ps(&node::Ps)),
    command!("stats", service::stats::nodes(&service::stats::Nodes)),
    command!("update", node::update(node::Update)),
    command!("drain", node::drain::run(&node::drain::Drain)),
    command!("activate", node::activate(&node::Names)).about("Resume scheduling on paused or drained nodes"),
    command!("pause", node::pause(&node::Names))
        .about("Stop scheduling new replicas on nodes, but keep existing ones running"),
    command!("rm" | "remove", node::rm(&node::Rm)),
];

const SERVICE: &[Command] = &[
    command!("create", service::create::run(service::create::Create)),
    command!("ls" | "list", service::list::ls(&service::list::Ls)),
    command!("ps", service::list::ps(&service::list::Ps)),
    command!("inspect", service::list::inspect(&service::list::Inspect)),
    command!("update", service::change::update(service::change::Update)),
    command!("scale", service::change::scale(&service::change::Scale)),
    command!("restart", service::change::restart(&service::change::Restart)),
    command!("history", service::history::history(&service::history::History)),
    command!("promote", service::promote::run(&service::promote::Promote)),
    command!("rollback", service::history::rollback(&service::history::Rollback)),
    command!("rm" | "remove", service::change::rm(&service::change::Rm)),
    command!("logs", service::logs::run(&service::logs::Logs)),
    command!("stats", service::stats::services(&service::stats::Services)),
    command!("run", service::run::run(service::run::Run)).with_codes_of_the_container(),
    command!("exec", service::exec::run(service::exec::Exec)),
    command!("explain", service::explain::run(&service::explain::Explain)),
    command!("wait", service::wait::run(&service::wait::WaitFor)),
];

const JOB: &[Command] = &[
    command!("create", job::change::create(job::change::Create)),
    command!("ls" | "list", job::list::ls(&Output)).about("List scheduled jobs"),
    command!("history", job::list::history(&job::list::History)),
    command!("explain", job::list::explain(&job::list::Explain)),
    command!("inspect", job::list::inspect(&job::list::Inspect)),
    command!("logs", job::list::logs(&job::list::Logs)),
    command!("run", job::change::run(&job::change::Run)),
    command!("update", job::change::update(job::change::Update)),
    command!("pause", job::change::pause(&job::change::Names)).about("Stop planning runs; active runs go on"),
    command!("resume", job::change::resume(&job::change::Names)).about("Plan the runs of paused jobs again"),
    command!("rm" | "remove", job::change::rm(&job::change::Rm)),
];

const STACK: &[Command] = &[
    command!("deploy" | "up", stack::deploy(&stack::Deploy)),
    command!("plan", stack::plan(&stack::Plan)),
    command!("history", stack::release::history(&stack::release::History)),
    command!("rollback", stack::release::rollback(&stack::release::Rollback)),
    command!("config", stack::config(&stack::Config)),
    command!("ls" | "list", stack::ls(&Output)).about("List stacks"),
    command!("ps", stack::ps(&stack::Ps)),
    command!("services", stack::services(&stack::One)).about("List the services of a stack"),
    command!("logs", stack::logs(&stack::Logs)),
    command!("rm" | "remove" | "down", stack::rm(&stack::Rm)),
    Command::group("quota", "Manage the limits for the CPUs, memory and replicas of stacks", QUOTA),
];

const QUOTA: &[Command] = &[
    command!("set", stack::quota::set(stack::quota::Set)),
    command!("ls" | "list", stack::quota::show(&stack::quota::Show)).formerly(&["show"]),
    command!("rm" | "remove", stack::quota::rm(&Names))
        .about("Remove the quotas of stacks")
        .names("STACKS", "Names of the stacks"),
];

const ROUTE: &[Command] = &[
    command!("create", route::change::add(route::change::Add))
        .formerly(&["add"])
        .about("Create a route that leads requests to a service, or replace one"),
    command!("ls" | "list", route::list::ls(&Output))
        .about("List routes, including those from compose files and Traefik's labels"),
    command!("inspect", route::list::inspect(&route::list::Inspect))
        .about("Show the settings, backends and problems of routes"),
    command!("test", route::test::run(&route::test::Test))
        .about("Show which route and backend a request would get, and why"),
    command!("rm" | "remove", route::change::rm(&route::change::Rm)),
    command!("stats", route::stats::show(&route::stats::Show))
        .about("Show requests, errors and latency for each route and backend"),
    command!("logs", route::logs::run(&route::logs::Logs)),
    command!("metrics", route::stats::metrics(&route::stats::Metrics)),
    command!("settings", route::settings::run(&route::settings::Settings)),
    Command::group("cert", "Manage the TLS certificates of routes", CERTIFICATE),
];

const ADDRESS: &[Command] = &[
    command!("create", address::add(address::Add)).formerly(&["add"]),
    command!("ls" | "list", address::ls(&Output)).about("List floating addresses and the nodes that hold them"),
    command!("rm" | "remove", address::rm(&Names))
        .about("Remove floating addresses")
        .names("IP", "Addresses to remove"),
];

const ALERT: &[Command] = &[
    command!("ls" | "list", alert::list::run(&alert::list::Ls)),
    Command::group("rules", "Manage the rules that make alerts and record metrics", ALERT_RULES),
    Command::group("receiver", "Manage the mail addresses, webhooks and chats that get alerts", ALERT_RECEIVER),
    command!("test", alert::receiver::test(alert::receiver::Test)),
    command!("history", alert::receiver::history(&alert::receiver::History)),
    command!("silence", alert::silence::add(alert::silence::Add)).with_commands(ALERT_SILENCE),
    Command::group("inhibit", "Manage the rules by which one alert holds back others", ALERT_INHIBIT),
];

const ALERT_RULES: &[Command] = &[
    command!("load", alert::rules::load(&alert::rules::Load)),
    command!("create", alert::rules::add(alert::rules::Add)).formerly(&["add"]),
    command!("ls" | "list", alert::rules::ls(&Output)).about("List the rules with their evaluators and states"),
    command!("inspect", alert::rules::show(&alert::rules::Show)).formerly(&["show"]),
    command!("rm" | "remove", alert::rules::rm(&Names))
        .about("Remove rule files and resolve their alerts; removing `builtin` restores the built-in rules")
        .names("NAME", "Names of the rule files"),
    command!("check", alert::rules::check(&alert::rules::Check)),
];

const ALERT_RECEIVER: &[Command] = &[
    command!("create", alert::receiver::add(alert::receiver::Add)).formerly(&["add"]),
    command!("ls" | "list", alert::receiver::ls(&Output))
        .about("List the receivers of alerts, with their latest answers"),
    command!("rm" | "remove", alert::receiver::rm(&Names))
        .about("Remove receivers, with their credentials and unsent messages")
        .names("NAMES", "Names of the receivers"),
];

const ALERT_SILENCE: &[Command] = &[
    command!("create", alert::silence::add(alert::silence::Add)).formerly(&["add"]),
    command!("ls" | "list", alert::silence::ls(&alert::silence::Ls)),
    command!("rm" | "remove", alert::silence::rm(&Names))
        .about("End silences now")
        .names("IDS", "Ids of the silences, or unique prefixes")
        .formerly(&["expire"]),
];

const ALERT_INHIBIT: &[Command] = &[
    command!("create", alert::silence::inhibit(alert::silence::Inhibit)).formerly(&["add"]),
    command!("ls" | "list", alert::silence::inhibit_ls(&Output)).about("List inhibition rules"),
    command!("rm" | "remove", alert::silence::inhibit_rm(&Names))
        .about("Remove inhibition rules")
        .names("NAMES", "Names of the rules"),
];

const SECRET: &[Command] = &[
    command!("create", secret::secret::create(&secret::Create)).about("Create a secret from a file or stdin"),
    command!("ls" | "list", secret::secret::ls(&secret::Ls)).about("List secrets"),
    command!("inspect", secret::secret::inspect(&secret::Inspect))
        .about("Show details of secrets, without their values"),
    command!("update", secret::secret::update(&secret::Update))
        .about("Change a secret and update the services that use it"),
    command!("rm" | "remove", secret::secret::rm(&secret::Rm)).about("Remove secrets that no service uses"),
];

const CERTIFICATE: &[Command] = &[
    command!("create", route::cert::add(&route::cert::Add)).formerly(&["add"]),
    command!("ls" | "list", route::cert::ls(&Output)).about("List certificates, and the names that still lack one"),
    command!("rm" | "remove", route::cert::rm(&route::cert::Rm)),
    command!("retry", route::cert::retry(&route::cert::Retry)),
    command!("ca", route::cert::ca(&route::cert::Ca)),
];

const CONFIG: &[Command] = &[
    command!("create", secret::config::create(&secret::Create)).about("Create a config from a file or stdin"),
    command!("ls" | "list", secret::config::ls(&secret::Ls)).about("List configs"),
    command!("inspect", secret::config::inspect(&secret::Inspect))
        .about("Show details of configs, including their values"),
    command!("update", secret::config::update(&secret::Update))
        .about("Change a config and update the services that use it"),
    command!("rm" | "remove", secret::config::rm(&secret::Rm)).about("Remove configs that no service uses"),
];

const REGISTRY: &[Command] = &[
    command!("enable", registry::enable(registry::Enable)),
    command!("disable", registry::disable(&registry::Disable)),
    command!("status", registry::status(&registry::Status)),
    command!("ls" | "list", registry::ls(&registry::Ls)),
    command!("tags", registry::tags(&registry::Tags)),
    command!("rm" | "remove", registry::rm(&registry::Rm)),
    command!("retention", registry::retention(&registry::Retention)),
    command!("gc", registry::gc(&registry::Gc)),
];

const FORWARD: &[Command] = &[
    command!("create", forward::add(forward::Add)).formerly(&["add"]),
    command!("ls" | "list", forward::ls(&Output)).about("List the targets, with the lag of the slowest node"),
    command!("rm" | "remove", forward::rm(&Names))
        .about("Stop sending to targets, and delete their credentials")
        .names("NAMES", "Names of the targets"),
];

const KV: &[Command] = &[
    command!("get", kv::get(&kv::Get)),
    command!("put", kv::put(kv::Put)),
    command!("ls" | "list", kv::ls(&kv::Ls)),
    command!("rm", kv::rm(&kv::Rm)),
    command!("watch", kv::watch(&kv::Watch)),
];

const LOCK: &[Command] = &[
    command!("ls" | "list", lock::ls(&lock::Ls)),
    command!("break", lock::take_away(lock::Break)),
    command!("status", lock::group::status(&lock::group::Status)),
    command!("recover", lock::group::recover(&lock::group::Recover)),
];

const CONTEXT: &[Command] = &[
    command!("create", context::create(&context::Create)),
    command!("ls" | "list", context::ls(&context::Ls)),
    command!("use", context::select(&context::Use)),
    command!("show", context::show(&context::Show)),
    command!("inspect", context::inspect(&context::Inspect)),
    command!("update", context::update(&context::Update)),
    command!("rm" | "remove", context::rm(&context::Rm)),
    command!("login", context::login(&context::Login)),
    command!("logout", context::logout(&context::Logout)),
    command!("export", context::export(&context::Export)),
    command!("import", context::import(&context::Import)),
];

/// Returns all top-level commands.
pub(crate) fn all() -> impl Iterator<Item = &'static Command> {
    GROUPS.iter().flat_map(|group| group.commands)
}

/// Looks up the command named by `words`, such as `container run`, and returns the special exit
/// code that it uses when shoal itself fails. Returns `None` if the command has no special code.
pub(crate) fn exit_code<'a>(words: impl Iterator<Item = &'a str>) -> Option<u8> {
    find(words)?.exit_code
}

/// Returns true if `words` name a command that is not meant for users.
fn is_hidden<'a>(words: impl Iterator<Item = &'a str>) -> bool {
    find(words).is_some_and(|command| command.hidden)
}

/// Returns true if another command has taken over from `line`, whose first word is the program.
#[cfg(test)]
pub(crate) fn is_superseded(line: &str) -> bool {
    find(line.split(' ').skip(1)).is_some_and(|command| command.superseded)
}

/// Returns the command that the first of `words` name.
fn find<'a>(mut words: impl Iterator<Item = &'a str>) -> Option<&'static Command> {
    let first = words.next()?;
    let mut command = all().find(|command| command.name == first)?;
    for next in words {
        let Some(below) = command.commands.iter().find(|command| command.name == next) else { break };
        command = below;
    }
    Some(command)
}

/// Returns the [`Scope`] (host, mesh or tool) of the top-level command `name`, or `None` if there
/// is no such command.
pub(crate) fn scope(name: &str) -> Option<Scope> {
    GROUPS.iter().find(|group| group.find(name).is_some()).map(|group| group.scope)
}

/// Runs the parsed command, which one of `groups` must have, and returns its exit code.
pub(crate) fn run(
    groups: &[Group],
    mut matches: ArgMatches,
    selection: Option<Selection>,
    check_backup_policy: Option<ConfigCheck>,
) -> Result<ExitCode, Error> {
    let global = Global { selection, check_backup_policy, ..Global::from_arg_matches(&matches)? };
    let (name, matches) = matches.remove_subcommand().ok_or_else(no_command)?;
    let found = groups.iter().find_map(|group| Some((group.scope, group.find(&name)?)));
    let (scope, command) = found.ok_or_else(no_command)?;
    let is_of_mesh = name == "backup" && matches.subcommand_name() == Some("mesh");
    if scope == Scope::Host && !is_of_mesh && connection::direct_target().is_none() {
        container::enter_rootless(&global)?;
    }
    command.run(&global, matches)
}

#[cfg(test)]
mod tests {
    #[test]
    fn former_spellings_work_but_appear_in_no_help() {
        let definition = crate::definition();
        for (group, former, current) in [
            ("route", "add", "create"),
            ("volume", "promote", "failover"),
            ("mesh", "evict", "evict"),
            ("mesh", "members", "members"),
            ("mesh", "backup", "backup"),
            ("volume", "restore", "restore"),
        ] {
            let mut parent = definition.find_subcommand(group).expect(group).clone();
            assert_eq!(parent.find_subcommand(former).map(clap::Command::get_name), Some(current));
            assert!(!parent.render_help().to_string().contains(&format!("\n  {former} ")), "{group} {former}");
            assert!(!super::is_hidden([group, current].into_iter()), "{group} {former} must obey contexts");
        }
    }

    #[test]
    fn each_action_has_one_verb() {
        fn paths(command: &super::Command) -> Vec<String> {
            let below = command.commands.iter().flat_map(paths).map(|path| format!("{} {path}", command.name));
            below.chain([command.name.to_owned()]).collect()
        }
        let mut rare: Vec<String> = super::all().flat_map(paths).collect();
        rare.retain(|path| [" add", " show", " revoke", " promote"].iter().any(|verb| path.ends_with(verb)));
        assert_eq!(rare, ["mesh add", "service promote", "project member add", "context show"]);
    }
}
