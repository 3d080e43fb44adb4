//! `shoal cp` for the member of a project.
//!
//! The replica's own `tar` reads and writes the files, so the copy has the container's rights,
//! owners and limits. The engine's `cp` would read the container's `/proc` as the host's root.

use super::exec;
use crate::commands::connection::direct_client;
use crate::commands::container::copy::{CpArgs, End};
use crate::commands::{Global, container};
use crate::error::Error;
use crate::output::document::warn;
use client::exec::{ExecRequest, Frame};
use client::{Client, request};
use engine::{CopyOptions, StagedCopy, TargetKind};
use image::layer::tar;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Read, Seek, Write};
use std::net::Shutdown;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

/// The size of one frame of an archive.
const BLOCK_BYTES: usize = 64 * 1024;
/// The longest path that the kernel accepts.
const PATH_BYTES_MAX: usize = 4096;
/// The writable files that are mounted into every container. `tar` cannot replace them.
const MOUNTED_FILES: [&str; 3] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// Runs `cp` on a replica for a member, and on a container of this host for all others.
pub(crate) fn run(global: &Global, args: &CpArgs) -> Result<(), Error> {
    container::copy::cp(args, |from, to, options| match direct_client() {
        Some(client) => transfer(&client, from, to, options),
        None => container::copy::transfer(&container::open(global)?, from, to, options),
    })
}

/// Copies files between this machine and a running replica. Returns the bytes that were copied, or
/// `None` if they were written to stdout.
fn transfer(client: &Client, from: End<'_>, to: End<'_>, options: CopyOptions) -> Result<Option<u64>, Error> {
    match (from, to) {
        (End::Container(name, path), End::Host(to)) => {
            Replica::find(client, name, path)?.download(to, options).map(Some)
        }
        (End::Container(..), End::Stream) if io::stdout().is_terminal() => {
            Err(Error::new("refusing to write a tar archive to a terminal").hint("redirect stdout"))
        }
        (End::Container(name, path), End::Stream) => {
            Replica::find(client, name, path)?.pack(options.follow, &mut io::stdout()).map(|_| None)
        }
        (End::Host(from), End::Container(name, path)) => {
            Replica::find(client, name, path)?.upload(from, options).map(Some)
        }
        (End::Stream, End::Container(name, path)) => {
            let replica = Replica::find(client, name, path)?;
            let (mut plain, _) = image::layer::compression::plain(io::stdin())?;
            let mut archive = tempfile::tempfile()?;
            io::copy(&mut plain, &mut archive)?;
            replica.unpack(archive, &replica.path, true).map(Some)
        }
        _ => Err(Error::new("exactly one side of the copy must be a replica").hint("SERVICE:PATH or SERVICE.N:PATH")),
    }
}

/// An absolute path in a running replica.
struct Replica<'a> {
    client: &'a Client,
    id: String,
    name: String,
    service: String,
    path: PathBuf,
}

impl<'a> Replica<'a> {
    fn find(client: &'a Client, name: &str, path: &Path) -> Result<Self, Error> {
        let view = exec::find(client, name)?;
        if name == view.instance.service {
            let all = client.call(&request::Instances::default())?;
            if all.iter().any(|other| other.desired && other.instance.service == name && other.name != view.name) {
                warn(format!("{name} has several replicas, and this copy uses only {}", view.name));
            }
        }
        Ok(Self {
            client,
            id: view.instance.id,
            name: view.name,
            service: view.instance.service,
            path: Path::new("/").join(path),
        })
    }

    fn download(&self, to: &Path, options: CopyOptions) -> Result<u64, Error> {
        let mut archive = tempfile::tempfile()?;
        let name = self.pack(options.follow, &mut archive)?;
        archive.rewind()?;
        let private = fs::Permissions::from_mode(0o700);
        let folder = tempfile::Builder::new().prefix("shoal-cp-").permissions(private).tempdir()?;
        let staging = folder.path().join("copy");
        let unpacked = staging.join(name);
        let staged = StagedCopy::unpack_confined(io::BufReader::new(archive), &self.path, staging, options);
        let copied = staged.and_then(|staged| {
            // The target of a link takes the link's name.
            if unpacked != staged.path() {
                fs::rename(&unpacked, staged.path())?;
            }
            staged.copy_to(to, options)
        });
        // The copy may contain read-only directories, which `tempfile` cannot empty.
        image::store::remove_tree(folder.path()).ok();
        copied.map_err(Error::io("copy to", to))
    }

    /// Writes an archive of the path to `out`, and returns the name of its top entry.
    fn pack(&self, follow: bool, out: &mut impl Write) -> Result<String, Error> {
        let mut path = self.path.display().to_string();
        if split(&path).1 != "." && (follow || path.ends_with('/')) {
            let mut target = io::Cursor::new([0_u8; PATH_BYTES_MAX]);
            self.check(self.run(&["readlink", "-f", &path], None, &mut target)?)?;
            String::from_utf8_lossy(target.get_ref()).trim_end_matches(['\0', '\n']).clone_into(&mut path);
        }
        let (folder, name) = split(&path);
        self.check(self.run(&["tar", "-c", "-f", "-", "-C", folder, "--", name], None, out)?)?;
        Ok(name.to_owned())
    }

    fn upload(&self, from: &Path, options: CopyOptions) -> Result<u64, Error> {
        let parent = self.path.parent().unwrap_or(&self.path);
        let (existing, folder) = if self.test("-d")? {
            (TargetKind::Directory, self.path.as_path())
        } else if self.test("-e")? {
            (TargetKind::File, parent)
        } else {
            (TargetKind::Nothing, parent)
        };
        // An unreadable file thus fails the copy before the replica changes.
        let archive = tempfile::tempfile()?;
        StagedCopy::pack_for(from, options.follow, &self.path, existing, io::BufWriter::new(&archive))
            .map_err(Error::io("copy", from))?;
        self.unpack(archive, folder, options.archive)
    }

    /// Unpacks `archive` in a directory of the replica, and returns the archive's size.
    fn unpack(&self, mut archive: File, folder: &Path, keeps_owners: bool) -> Result<u64, Error> {
        let bytes = archive.stream_position()?;
        archive.rewind()?;
        let view = self.client.call(&request::ServiceGet { name: self.service.clone() })?;
        let mut mounted: Vec<&str> = MOUNTED_FILES.to_vec();
        mounted.extend(view.service.spec.template.container.mounts.iter().map(|mount| mount.target.as_str()));
        let in_place = has_mounted_file(io::BufReader::new(&archive), folder, &mounted);
        archive.rewind()?;
        let files: Vec<String> = view.service.spec.template.files.iter().map(|file| file.path()).collect();
        let read_only: Vec<&str> = files.iter().map(String::as_str).collect();
        let hint = has_mounted_file(io::BufReader::new(&archive), folder, &read_only).then(|| {
            "the copy would replace a config or a secret, which is read-only; deploy a new value instead".to_owned()
        });
        archive.rewind()?;
        let owners = if keeps_owners { "--numeric-owner" } else { "-o" };
        let folder = folder.display().to_string();
        let mut args = vec!["tar", "-x", "-p", owners, "-f", "-", "-C", folder.as_str()];
        // Other copies avoid this option, which writes through links and fails on running programs.
        args.extend(in_place.then_some("--overwrite"));
        self.check(self.run(&args, Some(archive), &mut io::sink())?)
            .map(|()| bytes)
            .map_err(|error| error.maybe_hint(hint))
    }

    fn test(&self, flag: &str) -> Result<bool, Error> {
        // A final slash would hide a file of that name.
        let path = self.path.components().as_path().display().to_string();
        match self.run(&["test", flag, &path], None, &mut io::sink())? {
            1 => Ok(false),
            code => self.check(code).map(|()| true),
        }
    }

    fn check(&self, code: i32) -> Result<(), Error> {
        if code == 0 {
            return Ok(());
        }
        let place = format!("{}:{}", self.name, self.path.display());
        let hint = "the image needs `tar`, `test` and `readlink`; without them, use `shoal volume export` or `import`";
        Err(Error::new(format!("failed to copy {place}: a program in the replica ended with code {code}"))
            .maybe_hint(matches!(code, 126 | 127).then(|| hint.to_owned())))
    }

    /// Runs a program as the container's root, and returns its exit code.
    fn run(&self, args: &[&str], input: Option<File>, out: &mut impl Write) -> Result<i32, Error> {
        let ask = ExecRequest {
            instance: self.id.clone(),
            args: args.iter().copied().map(str::to_owned).collect(),
            workdir: "/".to_owned(),
            user: "0:0".to_owned(),
            interactive: input.is_some(),
            ..ExecRequest::default()
        };
        let (mut from, mut to) = self.client.upgrade(&request::Exec { id: self.id.clone() })?;
        to.write_all(&Frame::Request(ask).encode())?;
        if let Some(input) = input {
            std::thread::spawn(move || feed(input, to));
        }
        exec::receive(&mut from, out)
    }
}

/// Returns true if unpacking `archive` in `folder` writes a file at one of the `mounted` paths.
fn has_mounted_file(archive: impl Read, folder: &Path, mounted: &[&str]) -> bool {
    let names: Vec<&Path> =
        mounted.iter().copied().filter_map(|file| Path::new(file).strip_prefix(folder).ok()).collect();
    let mut reader = tar::Reader::new(archive);
    // The replica's `tar` reports a damaged archive.
    let mut entries =
        std::iter::from_fn(|| reader.next_entry().ok().flatten()).filter(|entry| entry.kind == tar::Kind::File);
    !names.is_empty()
        && entries.any(|entry| names.iter().any(|name| name.as_os_str().as_encoded_bytes() == entry.path.as_slice()))
}

/// Sends a file as a program's input. A read error closes the connection, which fails the copy.
fn feed(mut input: File, mut to: UnixStream) -> io::Result<()> {
    let mut block = vec![0; BLOCK_BYTES];
    while let Ok(count) = input.read(&mut block) {
        to.write_all(&Frame::Input(block[..count].to_vec()).encode())?;
        if count == 0 {
            return Ok(());
        }
    }
    to.shutdown(Shutdown::Both)
}

/// Splits an absolute path into a directory and one name in it, which is `.` for its contents.
fn split(text: &str) -> (&str, &str) {
    let path = Path::new(text);
    let name = path.file_name().and_then(std::ffi::OsStr::to_str).filter(|_| !text.ends_with("/."));
    path.parent().and_then(Path::to_str).zip(name).unwrap_or((text, "."))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_in_an_archive_never_leaves_its_directory() {
        let paths = ["/a/b", "/a/", "/a/.", "/a/..", "/"];
        assert_eq!(paths.map(split), [("/a", "b"), ("/", "a"), ("/a/.", "."), ("/a/..", "."), ("/", ".")]);
    }
}
