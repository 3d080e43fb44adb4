//! `shoal create`, and the steps it shares with `run`: pulling the image, checking the name and
//! writing the ID file.

use super::flags::{CreateOptions, Flags};
use super::open;
use crate::commands::Global;
use crate::error::Error;
use crate::output::warn;
use crate::remote::caller;
use container::ContainerConfig;
use engine::{Created, Engine, EngineError};
use kernel::process::DeferredSignals;
use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

/// Create a container without starting it
#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Args {
    #[command(flatten)]
    flags: Flags,
}

pub(crate) fn run(global: &Global, args: Args) -> Result<(), Error> {
    let engine = open(global)?;
    let how = args.flags.creation.clone();
    let config = args.flags.config()?;
    let (made, _signals) = create(global, &engine, &config, &how, Engine::create)?;
    println!("{}", made.id);
    Ok(())
}

/// Creates a container with `operation`, pulling its image first if the pull policy requires it.
/// With `--rm`, signals are deferred from then on, because only a started container removes itself.
pub(crate) fn create(
    global: &Global,
    engine: &Engine,
    config: &ContainerConfig,
    how: &CreateOptions,
    operation: fn(&Engine, &ContainerConfig) -> Result<Created, EngineError>,
) -> Result<(Created, Option<DeferredSignals>), Error> {
    global.check_backup_policy.map_or(Ok(()), |check| check(config)).map_err(|error| error.code(125))?;
    let make = || {
        let signals = config.remove.then(DeferredSignals::begin);
        operation(engine, config).map(|made| (made, signals))
    };
    let fail = |error| Error::from(error).code(125);
    let pull = how.pull.as_str();
    let cidfile = match how.cidfile.as_deref().map(caller::id_file) {
        // Create the `--cidfile` exclusively before creating the container. If two commands race
        // with the same path, the loser fails here and creates no container.
        Some(path) => Some((
            fs::OpenOptions::new().write(true).create_new(true).open(&path).map_err(|error| {
                Error::from(error).context(format!("container ID file {}", path.display())).code(125)
            })?,
            path,
        )),
        None => None,
    };
    let made = (|| {
        if pull == "missing" && !how.replace {
            // The image is usually there, so look it up only once.
            match make() {
                Err(EngineError::Image { missing: true, .. }) => {}
                made => return made.map_err(fail),
            }
        }
        let here = !config.rootfs && pull != "always" && engine.has_image(config).map_err(fail)?;
        if !config.rootfs && !here && pull != "never" {
            engine.check_without_image(config).map_err(fail)?;
            if !how.replace
                && !config.name.is_empty()
                && let Ok(holder) = engine.find(&config.name)
                && holder.name() == config.name
            {
                return Err(fail(EngineError::NameTaken { name: config.name.clone(), holder: holder.record.id }));
            }
            if pull == "missing" && !how.quiet {
                eprintln!("Unable to find image '{}' locally", config.image);
            }
            fetch(global, config, how.quiet).map_err(|error| guess(engine, config, error))?;
        }
        if how.replace && !config.name.is_empty() {
            // With `--replace`, validate the new configuration before removing the old container.
            // An invalid configuration then leaves the old container in place. The old container's
            // volumes are never removed.
            engine.check(config).map_err(fail)?;
            match engine.remove(&config.name, true, false) {
                Ok(()) | Err(EngineError::NoSuchContainer { .. }) => {}
                Err(error) => return Err(fail(error)),
            }
        }
        make().map_err(|error| match error {
            EngineError::Image { missing: true, .. } => guess(engine, config, fail(error)),
            error => fail(error),
        })
    })();
    match (made, cidfile) {
        (Ok((made, signals)), cidfile) => {
            if let Some((mut file, _)) = cidfile {
                file.write_all(made.id.as_bytes())?;
            }
            warn(&made.warnings);
            Ok((made, signals))
        }
        (Err(error), Some((_, path))) => {
            fs::remove_file(path).ok();
            Err(error)
        }
        (Err(error), None) => Err(error),
    }
}

/// Adds a hint to `error` if a local image has a similar name.
fn guess(engine: &Engine, config: &ContainerConfig, error: Error) -> Error {
    match engine.similar_image(&config.image).filter(|name| *name != config.image) {
        Some(name) => error.hint(format!("did you mean {name:?}, which is available locally?")),
        None => error,
    }
}

/// Runs `shoal pull` with its output redirected to stderr, because stdout is reserved for the
/// container.
fn fetch(global: &Global, config: &ContainerConfig, quiet: bool) -> Result<(), Error> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(global.local_flags()).arg("pull");
    if !config.platform.is_empty() {
        command.args(["--platform", &config.platform]);
    }
    if quiet {
        command.arg("--quiet").stdout(Stdio::null());
    } else {
        command.stdout(Stdio::from(std::io::stderr()));
    }
    let status = command.arg(&config.image).stdin(Stdio::null()).status()?;
    if status.success() { Ok(()) } else { Err(Error::new(format!("cannot pull {}", config.image)).code(125)) }
}
