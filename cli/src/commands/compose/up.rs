//! `compose up`, `create` and `scale`.

use super::console;
use super::images::Pull;
use super::lifecycle::{Services, Timeout, exit_code};
use super::printer::{PrefixFlags, Printers};
use crate::commands::Global;
use crate::commands::connection::local_client;
use crate::error::Error;
use crate::output::warn;
use compose::graph::Graph;
use compose::plan::Recreate;
use project::converge::{self, Options};
use project::foreground::{self, Abort};
use project::images::Builds;
use project::watch::Watch;
use project::{Member, Session, logs, order};
use routes::declared::Declared;
use routes::traefik::{is_traefik, wants_routes};
use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};

/// Create the containers of services without starting them
#[derive(Debug, clap::Args)]
pub(crate) struct Create {
    /// Recreate containers even if their configuration and image have not changed
    #[arg(long)]
    force_recreate: bool,
    /// Keep existing containers even if their configuration or image has changed
    #[arg(long, conflicts_with = "force_recreate")]
    no_recreate: bool,
    /// Remove containers of services that are not in the compose file
    #[arg(long)]
    remove_orphans: bool,
    /// Override the number of replicas of a service (can be repeated)
    #[arg(long, value_name = "SERVICE=N", value_parser = replicas)]
    scale: Vec<(String, u32)>,
    /// Do not prompt before recreating a volume whose driver options have changed
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pull: Pull,
    #[command(flatten)]
    names: Services,
}

/// Create and start the containers of services
#[derive(Debug, clap::Args)]
pub(crate) struct Up {
    /// Run the containers in the background
    #[arg(short, long, conflicts_with = "Attached")]
    detach: bool,
    /// Run in the background, and wait until all services are running or healthy
    #[arg(long, conflicts_with = "Attached")]
    wait: bool,
    /// Fail if the services are not running or healthy after this many seconds
    #[arg(long, value_name = "SECONDS")]
    wait_timeout: Option<u32>,
    /// Do not start the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Create the containers but do not start them
    #[arg(long)]
    no_start: bool,
    /// Also recreate the containers of the services that the named ones depend on
    #[arg(long, conflicts_with = "no_recreate")]
    always_recreate_deps: bool,
    /// Recreate containers with new anonymous volumes
    #[arg(short = 'V', long, conflicts_with = "no_recreate")]
    renew_anon_volumes: bool,
    /// Do not print the output of this service (can be repeated)
    #[arg(long, value_name = "SERVICE")]
    no_attach: Vec<String>,
    /// Prefix each line of output with a timestamp
    #[arg(long)]
    timestamps: bool,
    /// Update the containers when their source files change, as `develop.watch` describes
    #[arg(short, long, conflicts_with_all = ["detach", "wait", "no_start", "no_build", "abort_on_container_exit", "abort_on_container_failure", "exit_code_from"])]
    watch: bool,
    /// Not supported: shoal has no interactive menu
    #[arg(long, hide = true)]
    menu: bool,
    #[command(flatten)]
    attached: Attached,
    #[command(flatten)]
    prefix: PrefixFlags,
    #[command(flatten)]
    timeout: Timeout,
    #[command(flatten)]
    create: Create,
}

/// Flags that need a foreground `up`.
#[derive(Debug, clap::Args)]
struct Attached {
    /// Stop all containers when any of them exits
    #[arg(long)]
    abort_on_container_exit: bool,
    /// Stop all containers when any of them exits with a code other than 0
    #[arg(long, conflicts_with = "abort_on_container_exit")]
    abort_on_container_failure: bool,
    /// Exit with the code of this service (implies --abort-on-container-exit)
    #[arg(long, value_name = "SERVICE")]
    exit_code_from: Option<String>,
    /// Print the output of only this service (can be repeated)
    #[arg(long, value_name = "SERVICE")]
    attach: Vec<String>,
    /// Also print the output of the services that the named ones depend on
    #[arg(long, conflicts_with = "attach")]
    attach_dependencies: bool,
}

/// Set the number of replicas of services
#[derive(Debug, clap::Args)]
pub(crate) struct Scale {
    /// Do not start the services that the named ones depend on
    #[arg(long)]
    no_deps: bool,
    /// Services and their numbers of replicas
    #[arg(required = true, value_name = "SERVICE=N", value_parser = replicas)]
    scale: Vec<(String, u32)>,
}

fn replicas(text: &str) -> Result<(String, u32), &'static str> {
    let parsed = text.split_once('=').and_then(|(service, count)| Some((service.to_owned(), count.parse().ok()?)));
    parsed.ok_or("expected a service and a number, such as web=3")
}

impl Create {
    fn options(&self) -> Options<'_> {
        let unforced = if self.no_recreate { Recreate::Never } else { Recreate::Changed };
        Options {
            named: &self.names.services,
            recreate: if self.force_recreate { Recreate::Always } else { unforced },
            recreate_dependencies: unforced,
            remove_orphans: self.remove_orphans,
            yes: self.yes,
            pull: self.pull.options(),
            ..Options::default()
        }
    }
}

pub(crate) fn create(global: &Global, args: &Create) -> Result<(), Error> {
    let session = console::load(global, &args.names.services)?.scaled(&args.scale)?;
    let graph = session.graph.with_dependencies(&args.names.services);
    converge::run(&session, &graph, &args.options())?;
    Ok(())
}

pub(crate) fn scale(global: &Global, args: &Scale) -> Result<(), Error> {
    let names: Vec<String> = args.scale.iter().map(|(service, _)| service.clone()).collect();
    let session = console::load(global, &names)?.scaled(&args.scale)?;
    let graph = session.selection(&names, args.no_deps);
    let mut options = Options::default();
    options.pull.builds = Builds::Never;
    let members = converge::run(&session, &graph, &options)?;
    order::start(&session, &graph, &members)?;
    Ok(())
}

pub(crate) fn up(global: &Global, args: &Up) -> Result<ExitCode, Error> {
    if args.menu {
        return Err(Error::new("--menu is not supported").hint("use Ctrl-C to stop the project, or -d to detach"));
    }
    let names = &args.create.names.services;
    let mut session = console::load(global, names)?.scaled(&args.create.scale)?;
    let graph = session.selection(names, args.no_deps);
    if graph.services().next().is_none() {
        return Err(Error::new("no service selected").hint("name a service, or enable its profile with --profile"));
    }
    let attached = foreground_options(&session, &graph, args)?;
    let mut options =
        Options { renew_volumes: args.renew_anon_volumes, timeout: args.timeout.timeout, ..args.create.options() };
    if args.renew_anon_volumes {
        options.recreate = Recreate::Always;
    }
    if args.always_recreate_deps {
        options.recreate_dependencies = Recreate::Always;
    }
    if args.watch {
        options.pull.builds = Builds::Always;
    }
    let watch = args.watch.then(|| Watch::new(&session, &graph, options.pull, true)).transpose()?;
    let members = converge::run(&session, &graph, &options)?;
    if args.no_start {
        return Ok(ExitCode::SUCCESS);
    }
    warn_of_unserved_routes(global, &session, &members);
    warn_of_backups(&session, &members);
    let timeout = args.wait_timeout.filter(|seconds| *seconds > 0);
    session.deadline = timeout.map(|seconds| Instant::now() + Duration::from_secs(seconds.into()));
    if !args.detach && !args.wait && !session.progress.dry_run {
        let shown: Vec<Member> =
            members.iter().filter(|member| attached.attached.contains(&member.service)).cloned().collect();
        println!("Attaching to {}", shown.iter().map(Member::short_name).collect::<Vec<_>>().join(", "));
        let (inbox, interrupt) = foreground::inbox();
        forward_signals(interrupt)?;
        let output =
            Output { global, members: &members, printers: Printers::new(global, args.prefix, args.timestamps, &shown) };
        return Ok(exit_code(foreground::run(&session, &graph, &members, &attached, watch, &output, inbox)?));
    }
    order::start(&session, &graph, &members)?;
    warn_of_faulty_routes(global, &members);
    if args.wait {
        order::await_project(&session, &graph, &members)?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Prints the output of a foreground `up`.
struct Output<'a> {
    global: &'a Global,
    members: &'a [Member],
    printers: Printers,
}

impl foreground::Observer for Output<'_> {
    fn sink(&self, member: &Member) -> logs::Sink {
        let printer = self.printers.printer(member);
        Box::new(move |time, text| {
            crate::output::write(|out| printer.write(out, time, text));
            Ok(())
        })
    }

    fn started(&self) {
        warn_of_faulty_routes(self.global, self.members);
    }
}

/// Warns if the project has HTTP routes and no node runs to serve them. Traefik's labels need no
/// node if a Traefik container serves them.
fn warn_of_unserved_routes(global: &Global, session: &Session, members: &[Member]) {
    let labels = || members.iter().map(|member| member.container.record.labels());
    let has_traefik = || {
        let (all, _damaged) = session.engine.all().unwrap_or_default();
        let running = all.iter().filter(|container| container.state.status.is_active());
        running.chain(members.iter().map(|member| &member.container)).any(|one| is_traefik(&one.record.image))
    };
    let mut declared = labels().filter_map(|labels| Declared::from_labels(&labels).ok().flatten());
    let needs_node = declared.any(|declared| !declared.routes.is_empty())
        || labels().any(|labels| wants_routes(&labels)) && !has_traefik();
    if needs_node && local_client(global).is_ok_and(|node| node.connect().is_err()) {
        let hint = "no node runs to serve the project's HTTP routes; start one with `shoal mesh up --detach`";
        warn(&[hint.to_owned()]);
    }
}

/// Warns of the problems with this host's backups, if one of `members` has a backup policy.
pub(super) fn warn_of_backups(session: &Session, members: &[Member]) {
    if members
        .iter()
        .any(|member| member.container.record.config.annotations.contains_key(::container::BACKUP_ANNOTATION))
    {
        crate::commands::volume::backup::host::warn_of_problems(&session.engine);
    }
}

/// Warns of Traefik's labels that the node cannot honour. It reads only started containers.
fn warn_of_faulty_routes(global: &Global, members: &[Member]) {
    let owner = |member: &Member| {
        ["com.docker.compose.project", "com.docker.compose.service"].map(|key| member.label(key)).join("_")
    };
    let owners: Vec<String> =
        members.iter().filter(|member| wants_routes(&member.container.record.labels())).map(owner).collect();
    if !owners.is_empty()
        && let Ok(node) = local_client(global)
    {
        crate::commands::route::list::warn_of_faults(&node, &owners);
    }
}

fn foreground_options(session: &Session, graph: &Graph, args: &Up) -> Result<foreground::Options, Error> {
    let Attached { abort_on_container_exit, abort_on_container_failure, exit_code_from, attach, attach_dependencies } =
        &args.attached;
    if let Some(service) = attach.iter().chain(exit_code_from).find(|service| !graph.contains(service)) {
        let disabled = session.files()?.project.disabled.get(service);
        let hint = disabled.map(|found| format!("enable its profile {} with --profile", found.profiles.join(" or ")));
        let message = format!("service {service:?} is not among the services that this command starts");
        return Err(Error::new(message).maybe_hint(hint));
    }
    let by_default = if *attach_dependencies { graph.clone() } else { graph.only(&args.create.names.services) };
    let mut attached: BTreeSet<String> = attach.iter().cloned().collect();
    if attach.is_empty() {
        let services = &session.files()?.project.services;
        attached.extend(by_default.services().filter(|name| services[*name].attach != Some(false)).map(str::to_owned));
    }
    attached.retain(|service| !args.no_attach.contains(service));
    let abort = match (*abort_on_container_failure, *abort_on_container_exit || exit_code_from.is_some()) {
        (true, _) => Abort::OnFailure,
        (false, true) => Abort::OnExit,
        (false, false) => Abort::Never,
    };
    let exit_code_from = exit_code_from.clone();

    let named = args.create.names.services.clone();
    Ok(foreground::Options { named, attached, abort, exit_code_from, timeout: args.timeout.timeout })
}

/// Calls `on_signal` for each SIGINT and SIGTERM. This uses handlers and not a blocked
/// signal mask, because the monitors of the containers would inherit the mask.
pub(crate) fn forward_signals(on_signal: impl Fn() -> bool + Send + 'static) -> Result<(), Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
    let (mut interrupt, mut terminate) = {
        let _context = runtime.enter();
        (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?)
    };
    std::thread::spawn(move || {
        loop {
            runtime.block_on(async {
                tokio::select! {
                    _ = interrupt.recv() => {}
                    _ = terminate.recv() => {}
                }
            });
            if !on_signal() {
                return;
            }
        }
    });
    Ok(())
}
