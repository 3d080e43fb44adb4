//! `shoal mesh up`: runs this host's node in the foreground or background.

use super::acme_flags::CLEAR_SETTING;
use super::saved_settings::{Encryption, SavedSettings, is_member};
use super::{READY_WITHIN, health, try_health};
use crate::commands::Global;
use crate::commands::connection::{local_client, roots};
use crate::commands::image::serve::stop_signal;
use crate::commands::system::service;
use crate::error::Error;
use base::Clock;
use base::journal::Journal;
use base::journal::spool::BoundedFile;
use clap::Args;
use client::request;
use container::Amount;
use container::overlay::{NETWORK, overlap, range_of};
use engine::host::process::{NODE_OOM_SCORE, NODE_OPEN_FILES, protect_from_oom};
use ipnet::{IpNet, Ipv4Net};
use native::ApiListen;
use network::host::{Networks, foreign_routes, host_addresses, lack_of_ipv4};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::Signal;
use p2p::admission::Token;
use p2p::mesh::Intent;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::future::poll_fn;
use std::io::{Read, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use text::quantity::{QuantityError, parse_bytes, parse_cpus};

/// Time allowed for a node that no longer answers to exit and release its table.
const EXIT_WITHIN: Duration = Duration::from_secs(5);
/// Pause between two looks at a node that starts or exits.
const POLL_EVERY: Duration = Duration::from_millis(20);
/// Interval of the messages about a join that takes long.
const PROGRESS_EVERY: Duration = Duration::from_secs(10);
/// Grace period for pending engine operations when the node shuts down.
const LAST_WORK: Duration = Duration::from_secs(2);
/// Name of a detached node's log file in the mesh directory.
const LOG: &str = "node.log";
/// Token argument that means "read the token from stdin".
const FROM_STDIN: &str = "-";
/// Notice printed when an existing member is started with a join token.
const ALREADY_MEMBER: &str = "this host is a member already; it also looks for the others at the token's addresses";
/// Notice printed when the host was in no mesh and was given no join token.
const CREATED: &str = "created a new mesh; to add a host to it, run: shoal mesh token create";
/// Maximum number of bytes read for a token. Real tokens are a few hundred bytes long.
const TOKEN_BYTES_MAX: u64 = 64 << 10;

/// Start this host's node, creating a new mesh unless it is already a member or --join is given
#[derive(Debug, Args)]
pub(crate) struct Up {
    #[command(flatten)]
    settings: SavedSettings,
    /// Join a mesh with this token; `-` reads it from stdin, which hides it from process listings.
    /// A member can also pass --join to reconnect if all other nodes have new addresses
    #[arg(long, value_name = "TOKEN[@HOST:PORT]")]
    join: Option<String>,
    /// Private /12 for the containers and services of a new mesh, such as 10.64.0.0/12; it cannot
    /// change later [default: 10.208.0.0/12]
    #[arg(long, value_name = "CIDR", value_parser = parse_range)]
    range: Option<Ipv4Net>,
    /// Run the node in the background and return once it is ready; a node that runs with other
    /// settings is restarted, while its containers keep running
    #[arg(short, long)]
    detach: bool,
    /// Do not prompt if the restart of a running node causes an outage
    #[arg(short, long)]
    yes: bool,
    /// Internal flag that marks the background process started by --detach
    #[arg(long, hide = true)]
    detached: bool,
}

/// Start this host's node and join a mesh (equivalent to `mesh up --join`)
#[derive(Debug, Args)]
pub(crate) struct Join {
    /// Join token, optionally followed by the address of a member; `-` reads it from stdin
    #[arg(value_name = "TOKEN[@HOST:PORT]")]
    token: String,
    #[command(flatten)]
    up: Up,
}

/// Runs `mesh up` with the given join token.
pub(crate) fn join(global: &Global, join: Join) -> Result<(), Error> {
    run(global, Up { join: Some(join.token), ..join.up })
}

/// Runs the node, or starts it in the background.
pub(crate) fn run(global: &Global, up: Up) -> Result<(), Error> {
    // Without its data, the host would found a new mesh below the mount point.
    roots(global)?.check_data_disk().map_err(|error| Error::new(format!("failed to start the node: {error}")))?;
    super::check_state(global)?;
    let is_docker_api_new = up.settings.docker_api.is_some();
    let is_consul_new = up.settings.consul.is_on();
    let up = Up { settings: resumed(global, up.settings)?, ..up };
    up.range.map(|range| check_range(global, range, up.join.is_some())).transpose()?;
    let options = options(global, &up)?;
    if !up.detached {
        crate::output::warn(&Vec::from_iter(up.settings.closed_ports().iter().map(ToString::to_string)));
        let addresses = host_addresses().unwrap_or_default();
        if let Some(warning) = lack_of_ipv4(addresses.iter().map(IpNet::addr)) {
            eprintln!("shoal: warning: {warning}");
        }
    }
    if up.detach && !up.detached {
        global.log.begin()?;
        let health = try_health(&local_client(global)?)?;
        match (&options.mesh.intent, health) {
            (_, None) => {}
            (Intent::Join(token), _) => check_joined(global, &up.settings, &parse_token(token)?)?,
            _ if changes_running_node(global, &up.settings)? => {
                return super::restart::with_settings(global, up.settings, up.yes);
            }
            _ => {}
        }
        if health == Some(true) {
            eprintln!("the node already runs with these settings");
            println!("{}", local_client(global)?.call(&request::Status)?.status.id);
            return Ok(());
        }
        return detach(global, &options);
    }
    if !up.detached && up.join.is_none() && changes_running_node(global, &up.settings)? {
        return Err(Error::new("a node already runs here, with other settings")
            .hint("to restart it with these, add --detach; its containers keep running"));
    }
    let joins = up.join.is_some() && !is_member(&options.mesh.dir);
    let is_detached = up.detached;
    if is_detached && joins {
        // The join ends with the command that waits for it.
        set_pdeathsig(Signal::SIGTERM)?;
    } else if is_detached {
        leave_terminal()?;
    }
    let roots = roots(global)?;
    let listen = tls_listener(&up.settings, &roots);
    let stays = up.join.is_some() && !up.detached && is_member(&options.mesh.dir);
    let creates = up.join.is_none() && !up.detached && !is_member(&options.mesh.dir);
    kernel::descriptor::raise_limit(NODE_OPEN_FILES);
    let engine = replicas::adapter::Host::open(&roots)
        .map_err(|error| Error::new(format!("failed to open the engine of this host: {error}")))?;
    let docker_api =
        match up.settings.docker_api.as_ref().map(|address| service::node_task(global, address)).transpose() {
            // Another program took the saved socket since the last start. Services matter more.
            Err(error) if !is_docker_api_new => {
                error.context("the node starts without the Docker API").report();
                None
            }
            task => task?,
        };
    let consul = up.settings.consul.listen(&roots.data, &options.mesh.name, &up.settings.api_name, is_consul_new)?;
    // An invalid size would otherwise show only when a project starts its first replica.
    engine::host::process::memory_share(&roots.run, "")?;
    protect_from_oom(NODE_OOM_SCORE);
    kernel::heap::use_one_arena();
    let journal = Arc::new(Journal::open(Clock::start(), &options.mesh.dir));
    let file = up.detached.then(|| options.mesh.dir.join(LOG));
    // Declare the log guard before the tokio runtime, so that it is dropped after the runtime.
    // Dropping the guard flushes the log, so the node's last log lines appear before any error that
    // the caller prints.
    let _log = global.log.begin_node(&journal, file.as_deref())?;
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_stack_size(engine::WALK_STACK_BYTES)
        .enable_all()
        .build()?;
    // This records the disk of the volumes. The node also starts if that disk is absent or hangs.
    let volumes = engine::host::volume::Volumes::new(&roots);
    runtime.spawn_blocking(move || volumes.check_disk().ok());
    let done = runtime.block_on(async {
        let mut stop = std::pin::pin!(stop_signal()?);
        let socket = options.socket.clone();
        let folder = options.mesh.dir.clone();
        let name = options.mesh.name.clone();
        let ready = move |mesh: &p2p::Mesh, tasks: &p2p::supervisor::Spawner| {
            keep(&folder, up.settings.clone());
            let save = move |name| keep(&folder, SavedSettings { name: Some(name), ..up.settings.clone() });
            tasks.spawn("name keeper", cluster::naming::follow_renames(mesh.clone(), name, save));
            if let Some(task) = docker_api {
                tasks.spawn("Docker API", task);
            }
            eprintln!("node {} of mesh {} serves on {}", mesh.id(), mesh.cluster(), socket.display());
            if stays {
                eprintln!("{ALREADY_MEMBER}");
            } else if creates {
                eprintln!("{CREATED}");
            }
        };
        let listeners = native::Listeners::bind(&options.socket, &options.mesh.name, listen)?;
        let state = options.mesh.dir.clone();
        // A member finishes its start first, and then stops in order.
        let cancelled =
            poll_fn(|task| if joins && !is_member(&state) { stop.as_mut().poll(task) } else { Poll::Pending });
        let mut process = tokio::select! {
            process = node::Process::start(options, listeners.tls_endpoint(), Arc::new(engine), journal) => process?,
            never = refuse_while_joining(&listeners), if joins => match never {},
            () = cancelled => return Err(Error::new("the join was interrupted").hint("run the same command again")),
        };
        if is_detached && joins {
            leave_terminal()?;
        }
        let node::Features { shared, operations, storage, replicas, monitoring, discovery, teams, .. } =
            process.features().clone();
        let node = native::Node { shared, operations, storage, replicas, monitoring, teams };
        let root = roots.root().into_iter().flat_map(|root| ["--root".into(), root.into()]);
        let arguments = root.chain([client::remote::protocol::SERVE_COMMAND.into()]).collect();
        listeners.serve(node, arguments, process.tasks_mut()).await.map_err(node::NodeError::from)?;
        consul::start(discovery, process.tasks_mut(), &roots, consul)
            .map_err(|error| Error::from(error).context("failed to listen for granted containers"))?;
        process.run(stop, ready).await.map_err(Error::from)
    });
    // Limit the wait for background tasks, because stopping a container or copying an image can
    // take minutes. The node cleans up interrupted work the next time it starts.
    runtime.shutdown_timeout(LAST_WORK);
    done
}

/// Lets this process outlive the command that has started it, and its terminal.
fn leave_terminal() -> nix::Result<()> {
    set_pdeathsig(None)?;
    nix::unistd::setsid().map(drop)
}

/// Tells other commands about a join that takes long. They would wait for its end otherwise.
async fn refuse_while_joining(listeners: &native::Listeners) -> std::convert::Infallible {
    tokio::time::sleep(PROGRESS_EVERY).await;
    let text = "this host still waits for a member to admit it; to give up, end the command `shoal mesh up --join`";
    listeners.refuse(client::Problem::new(client::ProblemKind::Unavailable, "joining", text)).await;
    std::future::pending().await
}

/// Returns true if this host's node runs, and was started with other settings.
fn changes_running_node(global: &Global, settings: &SavedSettings) -> Result<bool, Error> {
    Ok(health(&local_client(global)?).is_some() && !settings.are_saved(&roots(global)?.data.join("mesh"))?)
}

/// Fails unless the running node is all that a join with `token` would make it.
fn check_joined(global: &Global, settings: &SavedSettings, token: &Token) -> Result<(), Error> {
    let client = local_client(global)?;
    let status = client.call(&request::Status)?.status;
    let members = client.call(&request::Members)?;
    let rejoin = "to join with this token, first run `shoal mesh leave`; a second node needs its own SHOAL_ROOT";
    let (difference, hint) = if token.cluster() != status.cluster {
        ("in another mesh".to_owned(), rejoin)
    } else if let Some(why) = status.expelled {
        (format!("and the mesh rejects it: {why}"), rejoin)
    } else if !members.iter().any(|view| view.member.is_self && view.member.role == token.role) {
        (format!("but without the token's role {}", token.role), rejoin)
    } else if changes_running_node(global, settings)? {
        ("with other settings".to_owned(), "to restart it with these, give them to `shoal mesh up --detach`")
    } else if status.connections == 0 {
        let hint = "to try the token's addresses, run `shoal mesh down`, and repeat the command";
        ("but it reaches no other member".to_owned(), hint)
    } else {
        return Ok(());
    };
    Err(Error::new(format!("a node already runs here, {difference}")).hint(hint))
}

fn tls_listener(settings: &SavedSettings, roots: &engine::Roots) -> Option<ApiListen> {
    settings.api.clone().map(|address| ApiListen {
        address,
        folder: roots.data.join("api"),
        names: settings.api_name.clone(),
    })
}

/// Fills in unset flags from the settings saved by the previous start.
fn resumed(global: &Global, mut settings: SavedSettings) -> Result<SavedSettings, Error> {
    // Load the saved settings even if --join is given. A host that is already a member does not
    // join again, but restarts with its previous settings.
    let kept = SavedSettings::load(&roots(global)?.data.join("mesh"))?;
    let list = |given: &mut Vec<String>, kept: Vec<String>| {
        if given.is_empty() {
            *given = kept;
        }
    };
    list(&mut settings.listen, kept.listen);
    list(&mut settings.advertise, kept.advertise);
    let has_new_api_names = settings.api_name.iter().any(|name| name != CLEAR_SETTING);
    list(&mut settings.api_name, kept.api_name);
    list(&mut settings.label, kept.label);
    list(&mut settings.generic_resource, kept.generic_resource);
    settings.generic_resource.retain(|text| text != CLEAR_SETTING);
    settings.name = settings.name.or(kept.name);
    settings.site = settings.site.or(kept.site);
    settings.encryption = settings.encryption.or(kept.encryption);
    settings.cpus = settings.cpus.or(kept.cpus);
    settings.memory = settings.memory.or(kept.memory);
    settings.api = settings.api.or(kept.api);
    settings.forget_after_ms = settings.forget_after_ms.or(kept.forget_after_ms);
    settings.api = settings.api.filter(|address| address != CLEAR_SETTING);
    settings.consul = settings.consul.or(kept.consul)?;
    if has_new_api_names && settings.api.is_none() && !settings.consul.is_on() {
        return Err(Error::new("--api-name needs a TLS listener").hint("add --api IP:PORT").code(2));
    }
    settings.docker_api = settings.docker_api.or(kept.docker_api).filter(|address| address != CLEAR_SETTING);
    settings.gelf = settings.gelf.or(kept.gelf).filter(|address| address != CLEAR_SETTING);
    settings.acme.check_against(&kept.acme)?;
    settings.acme = settings.acme.or(kept.acme);
    settings.api_name.retain(|name| name != CLEAR_SETTING);
    settings.advertise.retain(|address| address != CLEAR_SETTING);
    Ok(settings)
}

fn keep(folder: &Path, kept: SavedSettings) {
    if let Err(error) = kept.save(folder) {
        error.report();
    }
}

/// Parses the value of `--cpus` or `--memory`. These are not parsed by clap, because the value may
/// come from the saved settings instead of the command line.
fn quantity(
    flag: &str,
    text: Option<&str>,
    parse: fn(&str) -> Result<u64, QuantityError>,
) -> Result<Option<u64>, Error> {
    let refused = |text, error| Error::new(format!("{flag} {text:?}: {error}")).code(2);
    text.map(|text| parse(text).map_err(|error| refused(text, error))).transpose()
}

fn parse_range(text: &str) -> Result<Ipv4Net, String> {
    let range = text.parse().map_err(|_| "expected an IPv4 range such as 10.64.0.0/12")?;
    ::service::subnets::check_range(range).map(|()| range).map_err(|error| error.to_string())
}

/// Fails unless this host can create a mesh with `range`, or is in a mesh that has it.
fn check_range(global: &Global, range: Ipv4Net, joins: bool) -> Result<(), Error> {
    let failed = |reason: String| Error::new(format!("failed to use the range {range}: {reason}")).code(2);
    if joins {
        return Err(failed("a node that joins takes the range of its mesh".to_owned()).hint("leave out --range"));
    }
    let roots = roots(global)?;
    let range = IpNet::from(range);
    let bridge = Networks::new(&roots.data, &roots.run, |_| true).find(NETWORK).ok();
    let subnets = bridge.iter().filter(|bridge| bridge.is_of_mesh()).flat_map(|bridge| &bridge.subnets);
    match subnets.map(|own| range_of(own.gateway)).find(|own| own.addr().is_ipv4()) {
        Some(own) if own == range => Ok(()),
        Some(own) => Err(failed(format!("this host's mesh has the range {own}, which cannot change"))
            .hint("leave out --range, or run `shoal mesh leave` and create a new mesh")),
        None => {
            let routes = foreign_routes("").map_err(|error| Error::from(error).context("failed to list routes"))?;
            routes.iter().find(|(route, _)| overlap(route, &range)).map_or(Ok(()), |(route, interface)| {
                Err(failed(format!("it overlaps this host's route to {route} on {interface}"))
                    .hint("choose another /12 in 10.0.0.0/8, 100.64.0.0/10 or 172.16.0.0/12"))
            })
        }
    }
}

fn options(global: &Global, Up { settings, join, range, .. }: &Up) -> Result<cluster::Options, Error> {
    let roots = roots(global)?;
    let mut labels = BTreeMap::new();
    for label in &settings.label {
        let (key, value) =
            label.split_once('=').ok_or_else(|| Error::new(format!("--label {label:?} is not KEY=VALUE")).code(2))?;
        ::service::check_name(key).map_err(|reason| Error::new(format!("--label: {reason}")).code(2))?;
        labels.insert(key.to_owned(), value.to_owned());
    }
    if let Some(site) = &settings.site {
        ::service::check_name(site).map_err(|reason| Error::new(format!("--site: {reason}")).code(2))?;
    }
    let name = settings.name.clone().unwrap_or_else(kernel::machine::hostname);
    ::service::check_name(&name).map_err(|reason| Error::new(format!("--name: {reason}")).code(2))?;
    let intent = match join.as_deref() {
        Some(FROM_STDIN) => Intent::Join(token_from(std::io::stdin().lock())?),
        Some(text) => Intent::Join(token_in(text).to_owned()),
        None => Intent::ResumeOrCreate,
    };
    if let Intent::Join(token) = &intent {
        parse_token(token)?;
    }
    let mut capacity = None;
    if settings.cpus.is_some() || settings.memory.is_some() {
        let cpu = quantity("--cpus", settings.cpus.as_deref(), parse_cpus)?;
        let memory = quantity("--memory", settings.memory.as_deref(), parse_bytes)?;
        let host = host::capacity();
        capacity = Some(Amount {
            cpu_nanos: cpu.unwrap_or(host.cpu_nanos),
            memory_bytes: memory.unwrap_or(host.memory_bytes),
            pids: 0,
        });
    }
    let gelf = |text: &str| {
        text.parse()
            .map_err(|_| Error::new(format!("--gelf {text:?}: expected IP:PORT, such as 10.0.0.1:12201")).code(2))
    };
    Ok(cluster::Options {
        mesh: p2p::mesh::Config {
            dir: roots.data.join("mesh"),
            name,
            site: settings.site.clone().unwrap_or_else(|| "default".to_owned()),
            labels,
            listen: settings.listen.clone(),
            advertise: settings.advertise.clone(),
            forget_after: settings.forget_after_ms.filter(|ms| *ms > 0).map(Duration::from_millis),
            intent,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            level: ::service::Level::OWN.0,
        },
        socket: roots.run.join("node.sock"),
        capacity,
        generic_resources: scheduler::generic_resource::declare(&settings.generic_resource)
            .map_err(|error| Error::from(error).code(2))?,
        range: *range,
        is_lan_trusted: settings.encryption == Some(Encryption::CrossSite),
        acme: settings.acme.settings()?,
        gelf: settings.gelf.as_deref().map(gelf).transpose()?,
        consul_url: settings.consul.url()?,
        consul_dns: settings.consul.dns_address()?,
    })
}

/// Runs the current command again as a background process and waits until the node is ready.
fn detach(global: &Global, options: &cluster::Options) -> Result<(), Error> {
    let client = local_client(global)?;
    if health(&client).is_some() {
        let text = format!("a node already runs here: {} answers", options.socket.display());
        return Err(Error::new(text)
            .hint("inspect it: shoal mesh status; stop it: shoal mesh down; a second node needs its own SHOAL_ROOT"));
    }
    let folder = &options.mesh.dir;
    let state = p2p::disk::Folder::open(folder).map_err(|error| Error::new(error.to_string()))?;
    // If the table stays locked, the new process fails and gives the reason.
    let deadline = Instant::now() + EXIT_WITHIN;
    while state.is_in_use() && Instant::now() < deadline {
        std::thread::sleep(POLL_EVERY);
    }
    let log_path = folder.join(LOG);
    // Keep the previous log, which may explain why the previous process exited.
    let _ = std::fs::rename(&log_path, BoundedFile::former(&log_path));
    let log = std::fs::OpenOptions::new().create(true).append(true).mode(0o600).open(&log_path)?;
    let token = match &options.mesh.intent {
        Intent::Join(token) => Some(token.as_str()),
        _ => None,
    };
    let stays = token.is_some() && is_member(folder);
    let creates = token.is_none() && !is_member(folder);
    let mut command = std::process::Command::new("/proc/self/exe");
    kernel::child::inherit_only_streams(&mut command);
    let mut child = command
        .args(detached(std::env::args_os().skip(1), token))
        .stdin(if token.is_some() { Stdio::piped() } else { Stdio::null() })
        .stdout(Stdio::null())
        .stderr(log)
        .spawn()?;
    if let (Some(token), Some(mut stdin)) = (token, child.stdin.take()) {
        // Ignore write errors. They mean that the child has already exited, and the loop below
        // reports the reason from the child's log.
        let _ = stdin.write_all(token.as_bytes());
    }
    let began = Instant::now();
    let mut deadline = began + READY_WITHIN;
    let mut report_at = began + PROGRESS_EVERY;
    loop {
        // The node process decides how long a join may take. Its socket answers only afterwards.
        let is_joining = token.is_some() && !is_member(folder);
        if is_joining && Instant::now() >= report_at {
            let seconds = began.elapsed().as_secs();
            eprintln!(
                "waiting for a member to admit this host ({seconds} s, Ctrl-C gives up); see {}",
                log_path.display()
            );
            report_at = Instant::now() + PROGRESS_EVERY;
            deadline = report_at + READY_WITHIN;
        }
        if !is_joining && let Some(is_healthy) = health(&client) {
            let status = client.call(&request::Status).map(|view| view.status);
            if let Some(why) = status.as_ref().ok().and_then(|status| status.expelled.clone()) {
                return Err(Error::new(format!("the node is running, but the mesh rejects it: {why}"))
                    .hint("rejoin as a new member: shoal mesh leave, then shoal mesh up --join TOKEN"));
            }
            if is_healthy {
                println!("{}", status?.id);
                if stays {
                    eprintln!("{ALREADY_MEMBER}");
                } else if creates {
                    eprintln!("{CREATED}");
                }
                return Ok(());
            }
        }
        if let Some(status) = child.try_wait()? {
            return Err(ended(&log_path, &status.to_string()));
        }
        if Instant::now() > deadline {
            let text = format!("the node is not ready after {} s", READY_WITHIN.as_secs());
            return Err(Error::new(text).hint(format!("its log: {}", log_path.display())));
        }
        std::thread::sleep(POLL_EVERY);
    }
}

/// Returns the arguments for the background process. The join token is replaced with `-` (read from
/// stdin), because any user can see a process's arguments.
fn detached(arguments: impl Iterator<Item = OsString>, token: Option<&str>) -> Vec<OsString> {
    let is_token = |text: &str| token.is_some_and(|token| token_in(text) == token);
    let mut arguments: Vec<OsString> = arguments
        .map(|argument| match argument.to_str() {
            Some("--detach" | "-d") => "--detached".into(),
            Some(text) if text.strip_prefix("--join=").is_some_and(is_token) => format!("--join={FROM_STDIN}").into(),
            Some(text) if is_token(text) => FROM_STDIN.into(),
            _ => argument,
        })
        .collect();
    // Always pass `--detached` to the child process. If `detach` was set in config.toml instead of
    // on the command line, the child would otherwise read that setting and detach again.
    if !arguments.iter().any(|argument| argument == "--detached") {
        arguments.push("--detached".into());
    }
    arguments
}

/// Extracts the token from `text`, so that the full output of `mesh token create` is accepted too.
fn token_in(text: &str) -> &str {
    text.split_whitespace().find(|word| word.starts_with("shoal1")).unwrap_or_else(|| text.trim())
}

/// Reads a token from `input`, normally stdin.
fn token_from(input: impl Read) -> Result<String, Error> {
    let mut text = String::new();
    let _ = input.take(TOKEN_BYTES_MAX).read_to_string(&mut text)?;
    match token_in(&text) {
        "" => Err(Error::new("--join -: standard input holds no token")
            .hint("create one: shoal mesh token create")
            .code(2)),
        token => Ok(token.to_owned()),
    }
}

/// Parses a join token, and explains what is wrong with a malformed or truncated one.
fn parse_token(token: &str) -> Result<Token, Error> {
    if let Ok(token) = Token::from_text(token) {
        return Ok(token);
    }
    let text = token.trim().split('@').next().unwrap_or_default();
    let what = match text.strip_prefix("shoal1") {
        Some(rest) if rest.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
            format!("the token has {} characters: its end is missing, or one of them is wrong", text.len())
        }
        Some(_) => "the token contains invalid characters".to_owned(),
        None => "invalid token: a token begins with shoal1".to_owned(),
    };
    Err(Error::new(what).hint("create a token and copy all of it: shoal mesh token create --quiet").code(2))
}

/// Builds an error from the log of a node that exited during startup.
fn ended(log: &Path, status: &str) -> Error {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    // The fatal error starts at the last line with the prefix `shoal: `.
    let error = text.match_indices("shoal: ").filter(|(at, _)| *at == 0 || text[..*at].ends_with('\n')).last();
    let message = error.map_or(text.as_str(), |(at, start)| &text[at + start.len()..]).trim();
    if message.is_empty() {
        return Error::new(format!("the node exited: {status}"));
    }
    Error::new(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn background_process_arguments_omit_the_token() {
        let given = |words: &[&str]| detached(words.iter().map(OsString::from), Some("shoal1secret@10.0.0.1:4700"));
        let token = "shoal1secret@10.0.0.1:4700";
        for (words, expected) in [
            (&["mesh", "up", "-d", "--join", token][..], &["mesh", "up", "--detached", "--join", "-"][..]),
            (&["mesh", "up", "--name", "n1"], &["mesh", "up", "--name", "n1", "--detached"]),
            (&["mesh", "up", &format!("--join={token}"), "--detach"], &["mesh", "up", "--join=-", "--detached"]),
            (
                &["mesh", "up", "-d", "--join", &format!("Run this: up --join {token}\n")],
                &["mesh", "up", "--detached", "--join", "-"],
            ),
            (&["mesh", "join", token, "-d", "--name", "n2"], &["mesh", "join", "-", "--detached", "--name", "n2"]),
        ] {
            assert_eq!(given(words), expected);
        }
    }

    #[test]
    fn malformed_tokens_are_rejected_with_a_reason() {
        let message = |token: &str| format!("{:?}", parse_token(token).expect_err("refused"));
        assert!(message("abc").contains("begins with shoal1"));
        assert!(message("nosuchhost:4700").contains("begins with shoal1"));
        assert!(message("shoal10123456789abcdef@10.0.0.1:4700").contains("22 characters: its end is missing"));
        assert!(message("shoal1…").contains("contains invalid characters"));
    }

    #[test]
    fn a_token_is_read_from_standard_input() {
        for text in ["shoal1abc\n", "Run this:\n\n    shoal mesh up --detach --join shoal1abc\n"] {
            assert_eq!(token_from(text.as_bytes()).expect("a token"), "shoal1abc");
        }
        assert!(token_from(&b" \n"[..]).is_err(), "nothing there");
    }
}
