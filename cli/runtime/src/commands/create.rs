//! The `create` and `start` commands.

use super::{Context, Failure, need_id, only_id};
use lexopt::{Arg, Parser, ValueExt};
use runtime::error::words;
use runtime::host::launch::{self, Prepared, Request};
use runtime::host::procfs::real_path;
use runtime::host::{delete, notify, start as release};
use runtime::plan::Options;
use std::path::PathBuf;

/// Flags of `create` and `run`.
#[derive(Debug, Default)]
pub(crate) struct Flags {
    pub id: Option<String>,
    pub bundle: Option<PathBuf>,
    pub console_socket: Option<PathBuf>,
    pub pidfd_socket: Option<PathBuf>,
    pub pid_file: Option<PathBuf>,
    /// Set by `--no-pivot` and `--no-new-keyring`.
    pub options: Options,
    pub preserve_fds: u32,
    /// Set by `--plan`, which prints the setup steps instead of creating the container.
    pub plan: bool,
    pub detach: bool,
    pub keep: bool,
    pub no_subreaper: bool,
    /// The `ID=BUNDLE` arguments of `--batch`, or a single `-` to read them from stdin.
    pub batch: Option<Vec<String>>,
}

impl Flags {
    /// Parses the flags. Flags specific to the `run` command are accepted only if `run` is true.
    pub(crate) fn read(mut parser: Parser, run: bool) -> Result<Self, Failure> {
        let mut flags = Self::default();
        while let Some(arg) = parser.next()? {
            match arg {
                Arg::Short('b') | Arg::Long("bundle") => flags.bundle = Some(parser.value()?.into()),
                Arg::Long("console-socket") => flags.console_socket = Some(parser.value()?.into()),
                Arg::Long("pidfd-socket") => flags.pidfd_socket = Some(parser.value()?.into()),
                Arg::Long("pid-file") => flags.pid_file = Some(parser.value()?.into()),
                Arg::Long("no-pivot") => flags.options.no_pivot = true,
                Arg::Long("no-new-keyring") => flags.options.no_new_keyring = true,
                Arg::Long("preserve-fds") => flags.preserve_fds = parser.value()?.parse()?,
                Arg::Long("plan") => flags.plan = true,
                Arg::Short('d') | Arg::Long("detach") if run => flags.detach = true,
                Arg::Long("keep") if run => flags.keep = true,
                Arg::Long("no-subreaper") if run => flags.no_subreaper = true,
                Arg::Long("batch") if run => flags.batch = Some(Vec::new()),
                Arg::Value(value) if flags.batch.is_some() => {
                    flags.batch.get_or_insert_default().push(value.string()?);
                }
                Arg::Value(value) if flags.id.is_none() => flags.id = Some(value.string()?),
                other => return Err(other.unexpected().into()),
            }
        }
        Ok(flags)
    }

    /// Builds the launch request for one `ID=BUNDLE` entry of a batch.
    pub(crate) fn batch_request(&self, context: &Context<'_>, word: &str) -> Result<Request, Failure> {
        let (id, bundle) = word
            .split_once('=')
            .ok_or_else(|| Failure::usage(format!("{word:?}: invalid batch entry, expected ID=BUNDLE")))?;
        let one = Self {
            id: Some(id.to_owned()),
            bundle: Some(bundle.into()),
            options: self.options,
            preserve_fds: self.preserve_fds,
            ..Self::default()
        };
        // Do not forward sd_notify messages in a batch. Otherwise the first container to become
        // ready would tell systemd that the whole batch is ready.
        one.request(context).map(|request| Request { notify: None, ..request })
    }

    /// Builds the launch request from the flags.
    pub(crate) fn request(&self, context: &Context<'_>) -> Result<Request, Failure> {
        let bundle = self.bundle.clone().unwrap_or_else(|| ".".into());
        let bundle = real_path(&bundle)
            .map_err(std::io::Error::from)
            .map_err(|cause| Failure::usage(format!("open the bundle {}: {}", bundle.display(), words(&cause))))?;
        Ok(Request {
            root: context.root(),
            id: need_id(self.id.clone())?,
            bundle,
            console_socket: self.console_socket.clone(),
            pidfd_socket: self.pidfd_socket.clone(),
            pid_file: self.pid_file.clone(),
            options: self.options,
            preserve_fds: self.preserve_fds,
            notify: runtime::host::notify::address(),
            rootless: context.global.rootless,
            cgroup_manager: context.global.cgroup_manager,
            trace: context.log.trace(),
        })
    }
}

/// Loads the bundle, computes the container's setup steps (the plan) and logs any warnings about
/// the configuration.
pub(crate) fn prepare(context: &Context<'_>, request: &Request) -> Result<Prepared, Failure> {
    let prepared = launch::prepare(request)?;
    context.warn_all(&prepared.plan.warnings);
    for name in prepared.plan.process.unknown_calls() {
        context.log.debug(&format!("seccomp: skipping unknown system call {name}"));
    }
    Ok(prepared)
}

/// Prints the container's planned setup steps as JSON, for `--plan`.
pub(crate) fn print_plan(prepared: &Prepared) -> Result<u8, Failure> {
    println!("{}", serde_json::to_string_pretty(&prepared.plan)?);
    Ok(0)
}

/// Runs `create`, which sets up the container and leaves its init process waiting for `start`.
pub(crate) fn create(context: &Context<'_>, parser: Parser) -> Result<u8, Failure> {
    let flags = Flags::read(parser, false)?;
    let request = flags.request(context)?;
    let prepared = prepare(context, &request)?;
    if flags.plan {
        return print_plan(&prepared);
    }
    let launched = launch::launch(&request, &prepared, None, true)?;
    context.warn_all(&launched.warnings);
    Ok(0)
}

/// Runs `start`, which lets the waiting init process execute the container's program.
pub(crate) fn start(context: &Context<'_>, parser: Parser) -> Result<u8, Failure> {
    let id = only_id(parser)?;
    context.log.debug(&format!("starting the init process of {id}"));
    context.warn_all(release::start(&context.root(), &id)?);
    Ok(0)
}

/// Creates and starts a detached container. Returns the pid of its init process.
pub(crate) fn detached(context: &Context<'_>, request: &Request, prepared: &Prepared) -> Result<i32, Failure> {
    let launched = launch::launch(request, prepared, None, false)?;
    context.warn_all(&launched.warnings);
    let started = notify::Relay::listen(&launched.directory, &launched.record, launched.spawned.pid.unsigned_abs())
        .and_then(|relay| Ok((relay, launched.start()?)));
    let relay = match started {
        Ok((relay, odd)) => {
            context.warn_all(&odd);
            relay
        }
        Err(error) => {
            // Starting failed, so destroy the container, unless it is already gone. Its state
            // directory was unlocked while the OCI hooks ran, so another command may have deleted
            // it in the meantime.
            if launched.directory.lock_again().unwrap_or(false) {
                let _ = delete::destroy(launched.directory, &launched.record);
            }
            return Err(error.into());
        }
    };
    if let Err(error) = release::until_ready(relay.as_ref(), &launched.directory, &launched.record) {
        context.log.warn(&error.to_string());
    }
    Ok(launched.record.pid)
}
