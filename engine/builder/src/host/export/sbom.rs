//! Finds the package databases in the result of a build and lists their packages.

use super::assemble;
use crate::document::attestation::Attestation;
use crate::document::packages::{self, Corrupt, Distribution, Package};
use crate::document::{spdx, timestamp};
use crate::error::BuildError;
use crate::host::files::View;
use crate::host::now;
use crate::host::session::Session;
use crate::host::solved::Solved;
use std::io;

/// Maximum size of a database, which is read into memory. That of a large rpm system has 150 MB.
const DATABASE_BYTES_MAX: u64 = 256 << 20;
/// Maximum size of `os-release`, and of a file in `status.d`, which describes one package.
const SMALL_FILE_BYTES_MAX: u64 = 64 << 10;

/// Reads one kind of database, and returns `None` if the path does not exist.
type Reader = fn(&View, &str) -> io::Result<Option<Vec<Package>>>;

/// The places of each package manager's database. The first one that exists counts.
const DATABASES: [&[(&str, Reader)]; 4] = [
    &[("/var/lib/dpkg/status", |view, path| text(view, path, packages::from_dpkg))],
    &[("/var/lib/dpkg/status.d", dpkg_parts)],
    &[
        ("/lib/apk/db/installed", |view, path| text(view, path, packages::from_apk)),
        ("/usr/lib/apk/db/installed", |view, path| text(view, path, packages::from_apk)),
    ],
    &[
        ("/usr/lib/sysimage/rpm/rpmdb.sqlite", sqlite),
        ("/var/lib/rpm/rpmdb.sqlite", sqlite),
        ("/usr/lib/sysimage/rpm/Packages.db", |view, path| binary(view, path, packages::from_ndb)),
        ("/var/lib/rpm/Packages.db", |view, path| binary(view, path, packages::from_ndb)),
        ("/usr/lib/sysimage/rpm/Packages", |view, path| binary(view, path, packages::from_berkeley)),
        ("/var/lib/rpm/Packages", |view, path| binary(view, path, packages::from_berkeley)),
    ],
];

/// Returns the SBOM of one platform. A database that cannot be read fails the build, because an
/// incomplete list would hide packages from a scanner.
pub(super) fn attestation(session: Session<'_>, solved: &Solved) -> Result<Attestation, BuildError> {
    session.task(&format!("listing the packages for {}", solved.platform), |task| {
        let view = View::new(&solved.directories);
        let packages = installed(&view)?;
        task.line(&format!("found {} packages", packages.len()));
        let name = session.request.tags.first().map_or_else(|| "image".to_owned(), ToString::to_string);
        let created = assemble::configuration(session, solved)?.created;
        let created = engine::host::images::parse_created(created.as_deref()) / 1_000_000_000;
        let created = session.request.epoch()?.or_else(|| (created > 0).then(|| created.cast_signed()));
        let predicate = spdx::document(&name, &timestamp(created.unwrap_or_else(now)), &distribution(&view), &packages);
        Ok(Attestation { predicate_type: spdx::PREDICATE_TYPE, predicate, file_name: "sbom.spdx.json" })
    })
}

fn installed(view: &View) -> Result<Vec<Package>, BuildError> {
    let mut all = Vec::new();
    for places in DATABASES {
        for (path, read) in places {
            let found = read(view, path).map_err(BuildError::failed(format!("read the package database {path}")))?;
            if let Some(packages) = found {
                all.extend(packages);
                break;
            }
        }
    }
    all.sort();
    all.dedup();
    Ok(all)
}

fn distribution(view: &View) -> Distribution {
    let read = |path| view.read(path, SMALL_FILE_BYTES_MAX).ok().flatten();
    let text = read("/etc/os-release").or_else(|| read("/usr/lib/os-release")).unwrap_or_default();
    Distribution::parse(&String::from_utf8_lossy(&text))
}

fn binary(
    view: &View,
    path: &str,
    parse: impl Fn(&[u8]) -> Result<Vec<Package>, Corrupt>,
) -> io::Result<Option<Vec<Package>>> {
    let data = view.read(path, DATABASE_BYTES_MAX)?.filter(|data| !data.is_empty());
    data.map(|data| parse(&data).map_err(io::Error::other)).transpose()
}

fn text(view: &View, path: &str, parse: fn(&str) -> Result<Vec<Package>, Corrupt>) -> io::Result<Option<Vec<Package>>> {
    binary(view, path, |data| parse(&String::from_utf8_lossy(data)))
}

fn sqlite(view: &View, path: &str) -> io::Result<Option<Vec<Package>>> {
    let log = view.read(&format!("{path}-wal"), DATABASE_BYTES_MAX)?.unwrap_or_default();
    binary(view, path, |data| packages::from_sqlite(data, &log))
}

/// Reads the directory in which distroless images have one file for each package.
fn dpkg_parts(view: &View, path: &str) -> io::Result<Option<Vec<Package>>> {
    let mut all = Vec::new();
    for (index, name) in view.names(path)?.iter().filter(|name| !name.ends_with(".md5sums")).enumerate() {
        let data = view.read(&format!("{path}/{name}"), SMALL_FILE_BYTES_MAX)?.unwrap_or_default();
        all.extend(packages::from_dpkg(&String::from_utf8_lossy(&data)).map_err(io::Error::other)?);
        if all.len().max(index) > packages::PACKAGES_MAX {
            return Err(io::Error::other(packages::TOO_MANY));
        }
    }
    Ok(Some(all))
}
