//! The `cp`, `diff`, `export` and `commit` commands.

use crate::error::Error;
use crate::output::file::{FOR_ALL, write_file};
use crate::remote::caller;
use engine::{CommitOptions, CopyOptions, Engine, StagedCopy, UnpackOptions};
use oci::Reference;
use std::io::{BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use text::quantity::show_size;

/// List changes to files in a container's file system
#[derive(Debug, clap::Args)]
pub(crate) struct DiffArgs {
    /// Container name or ID
    container: String,
}

pub(crate) fn diff(engine: &Engine, args: &DiffArgs) -> Result<(), Error> {
    for change in engine.diff(&args.container)? {
        println!("{} {}", change.kind, change.path);
    }
    Ok(())
}

/// Export a container's file system as a tar archive
#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    /// Write to a file instead of stdout
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Container name or ID
    container: String,
}

pub(crate) fn export(engine: &Engine, args: &ExportArgs) -> Result<(), Error> {
    let Some(path) = &args.output else {
        if std::io::stdout().is_terminal() {
            return Err(
                Error::new("refusing to write a tar archive to a terminal").hint("use -o FILE or redirect stdout")
            );
        }
        engine.export(&args.container, std::io::stdout().lock())?;
        return Ok(());
    };
    write_file(path, FOR_ALL, |file| {
        let mut out = BufWriter::new(file);
        engine.export(&args.container, &mut out)?;
        Ok(out.flush()?)
    })
}

/// Create an image from a container's changes
#[derive(Debug, clap::Args)]
pub(crate) struct CommitArgs {
    /// Author of the image
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    author: String,
    /// Apply a Dockerfile instruction to the image: CMD, ENTRYPOINT, ENV, EXPOSE, LABEL, ONBUILD,
    /// STOPSIGNAL, USER, VOLUME or WORKDIR
    #[arg(short, long, value_name = "INSTRUCTION")]
    change: Vec<String>,
    /// Commit message to record in the image history
    #[arg(short, long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    message: String,
    /// Pause the container during the commit
    #[arg(short, long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pause: bool,
    /// Container name or ID
    container: String,
    /// Name of the new image
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<Reference>,
}

pub(crate) fn commit(engine: &Engine, args: &CommitArgs) -> Result<(), Error> {
    let options = CommitOptions {
        name: args.name.clone(),
        author: args.author.clone(),
        message: args.message.clone(),
        config: oci::config::ExecutionConfig::default(),
        changes: Some(std::sync::Arc::new(builder::plan::Instructions(args.change.clone()))),
        no_pause: !args.pause,
    };
    println!("{}", engine.commit(&args.container, &options)?);
    Ok(())
}

/// Copy files between a container and this host
#[derive(Debug, clap::Args)]
pub(crate) struct CpArgs {
    /// Preserve file ownership and attributes
    #[arg(short, long)]
    archive: bool,
    /// Follow the source path if it is a symbolic link
    #[arg(short = 'L', long)]
    follow_link: bool,
    /// Do not print a summary after copying
    #[arg(short, long)]
    quiet: bool,
    /// Source: CONTAINER:PATH, a local path, or `-` to read a tar archive from stdin
    #[arg(value_name = "SOURCE")]
    source: String,
    /// Destination: CONTAINER:PATH, a local path, or `-` to write a tar archive to stdout
    #[arg(value_name = "DESTINATION")]
    destination: String,
}

/// The source or destination of `cp`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End<'a> {
    Container(&'a str, &'a Path),
    Host(&'a Path),
    Stream,
}

impl<'a> End<'a> {
    /// Parses an argument as docker does: `a:b` is a container path unless it starts with `/` or
    /// `.`.
    pub(crate) fn parse(text: &'a str) -> Self {
        match text.split_once(':') {
            _ if text == "-" => Self::Stream,
            Some((name, path)) if !name.is_empty() && !text.starts_with(['/', '.']) => {
                Self::Container(name, Path::new(if path.is_empty() { "/" } else { path }))
            }
            _ => Self::Host(Path::new(text)),
        }
    }

    /// Replaces the container of a container path. Other ends are returned unchanged.
    pub(crate) fn in_container(self, container: &'a str) -> Self {
        match self {
            Self::Container(_, path) => Self::Container(container, path),
            Self::Host(_) | Self::Stream => self,
        }
    }
}

/// Runs `cp` with `copy`, which works like [`transfer`].
pub(crate) fn cp(
    args: &CpArgs,
    copy: impl FnOnce(End<'_>, End<'_>, CopyOptions) -> Result<Option<u64>, Error>,
) -> Result<(), Error> {
    let options = CopyOptions { archive: args.archive, follow: args.follow_link, absolute_root: false };
    let bytes = copy(End::parse(&args.source), End::parse(&args.destination), options)?;
    // Like docker, print a summary for interactive users.
    if let Some(bytes) = bytes.filter(|_| !args.quiet && std::io::stderr().is_terminal()) {
        eprintln!("Successfully copied {} to {}", show_size(bytes), args.destination);
    }
    Ok(())
}

/// Copies files and returns their size in bytes, or `None` if they were written to stdout.
pub(crate) fn transfer(
    engine: &Engine,
    source: End<'_>,
    destination: End<'_>,
    options: CopyOptions,
) -> Result<Option<u64>, Error> {
    let staged;
    let (source, destination, options) = match (caller::session(), source, destination) {
        // A remote client's files travel as a tar archive on stdin or stdout.
        (Some(_), End::Container(..), End::Host(_)) => (source, End::Stream, options),
        (Some(session), End::Host(path), End::Container(..)) => {
            staged = receive(session, path, options)?;
            (End::Host(&staged), destination, CopyOptions { follow: false, ..options })
        }
        _ => (source, destination, options),
    };
    let bytes = match (source, destination) {
        (End::Container(name, path), End::Host(to)) => engine.copy_out(name, path, to, options),
        (End::Host(from), End::Container(name, path)) => engine.copy_in(name, from, path, options),
        (End::Container(name, path), End::Stream) => {
            if std::io::stdout().is_terminal() {
                return Err(Error::new("refusing to write a tar archive to a terminal").hint("redirect stdout"));
            }
            engine.copy_out_tar(name, path, options, BufWriter::new(std::io::stdout()))?;
            return Ok(None);
        }
        (End::Stream, End::Container(name, path)) => {
            let (archive, _) = image::layer::compression::plain(std::io::stdin())?;
            engine.copy_in_tar(name, archive, path, UnpackOptions::default())
        }
        (End::Container(..), End::Container(..)) => {
            return Err(
                Error::new("copying between containers is not supported").hint("copy the files to this host first")
            );
        }
        _ => return Err(Error::new("must specify at least one container source").hint("CONTAINER:PATH").code(1)),
    };
    bytes.map(Some).map_err(Error::from)
}

/// Unpacks the source that a remote client sends, and returns its path on this host. It is unpacked
/// only once, because `compose cp` copies it to several containers.
fn receive(session: &caller::Session, source: &Path, options: CopyOptions) -> Result<PathBuf, Error> {
    static STAGED: OnceLock<Result<PathBuf, Error>> = OnceLock::new();
    let unpack = || Ok(StagedCopy::unpack(std::io::stdin(), source, session.folder.join("copy"), options)?.path());
    STAGED.get_or_init(unpack).clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_colon_names_a_container_unless_the_text_is_a_path() {
        assert_eq!(End::parse("box:/tmp"), End::Container("box", Path::new("/tmp")));
        assert_eq!(End::parse("box:"), End::Container("box", Path::new("/")));
        assert_eq!(End::parse("./a:b"), End::Host(Path::new("./a:b")));
        assert_eq!(End::parse("/a:b"), End::Host(Path::new("/a:b")));
        assert_eq!(End::parse("file"), End::Host(Path::new("file")));
        assert_eq!(End::parse("-"), End::Stream);
    }
}
