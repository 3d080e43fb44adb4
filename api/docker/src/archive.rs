//! Endpoints that copy files into and out of containers.

use crate::connection::{get, head, put};
use crate::context::Context;
use crate::error::ApiError;
use crate::request::Request;
use crate::response::Response;
use crate::version::Version;
use axum::Router;
use base64::Engine as _;
use engine::{CopyOptions, EngineError, PathStat, UnpackOptions};
use hyper::StatusCode;
use nix::sys::stat::SFlag;
use serde_json::json;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use text::error::chain;

pub(crate) fn routes() -> Router {
    Router::new()
        .route("/containers/{name}/archive", head(inspect))
        .route("/containers/{name}/archive", get(download))
        .route("/containers/{name}/archive", put(upload))
        .route("/containers/{name}/export", get(export))
}

const TAR: &str = "application/x-tar";
/// The header that describes the requested file, as base64-encoded JSON.
const STAT_HEADER: &str = "X-Docker-Container-Path-Stat";

fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let path = path(request)?;
    let header = stat_header(path, &stat(context, request, path)?);
    Ok(Response::empty(StatusCode::OK).header(STAT_HEADER, header))
}

fn download(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let engine = context.engine.clone();
    let path = path(request)?;
    let header = stat_header(path, &stat(context, request, path)?);
    let container = engine.find(request.name())?;
    let path = PathBuf::from(path);
    let response = Response::stream(TAR, move |out| {
        engine.event(&container.record, "archive-path", &[]);
        let options = CopyOptions { archive: true, follow: false, absolute_root: true };
        Ok(engine.copy_out_tar(container.id(), &path, options, out)?)
    });
    Ok(response.header(STAT_HEADER, header))
}

fn upload(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let path = path(request)?.to_owned();
    let container = context.engine.find(request.name())?;
    // With a trailing slash, the path must be a directory or a symlink to one.
    stat(context, request, &format!("{path}/")).map_err(|error| match error.status {
        StatusCode::NOT_FOUND => missing(request, &path),
        StatusCode::BAD_REQUEST => ApiError::bad_request("extraction point is not a directory"),
        _ => error,
    })?;
    let options = UnpackOptions {
        replaces: !request.flag("noOverwriteDirNonDir"),
        keeps_links: false,
        as_user: request.flag("copyUIDGID"),
    };
    let (mut archive, _) = image::layer::compression::plain(request.body())?;
    context.engine.copy_in_tar(container.id(), &mut archive, Path::new(&path), options).map_err(
        |error| match error {
            EngineError::Io { source, .. } if source.kind() == ErrorKind::ReadOnlyFilesystem => {
                ApiError::bad_request("container rootfs or volume is marked read-only")
            }
            other => other.into(),
        },
    )?;
    // Read the padding behind the archive's end, so that the client can finish sending it.
    drop(archive);
    io::copy(request.body(), &mut io::sink()).ok();
    context.engine.event(&container.record, "extract-to-dir", &[]);
    Ok(Response::empty(StatusCode::OK))
}

fn export(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let engine = context.engine.clone();
    let id = context.engine.resolve(request.name())?;
    let media_type = if request.version >= Version::v1(42) { TAR } else { "application/octet-stream" };
    Ok(Response::stream(media_type, move |out| Ok(engine.export(&id, out)?)))
}

fn path(request: &Request) -> Result<&str, ApiError> {
    request.query("path").ok_or_else(|| ApiError::bad_request("bad parameter: path cannot be empty"))
}

fn stat(context: &Context, request: &Request, path: &str) -> Result<PathStat, ApiError> {
    context.engine.stat_path(request.name(), Path::new(path))?.map_err(|error| match error.kind() {
        ErrorKind::NotFound => missing(request, path),
        _ => ApiError::bad_request(format!("lstat {path}: {}", chain(&error))),
    })
}

fn missing(request: &Request, path: &str) -> ApiError {
    ApiError::not_found(format!("Could not find the file {path} in container {}", request.name()))
}

fn stat_header(path: &str, stat: &PathStat) -> String {
    let PathStat { size, mode, modified, link_target } = stat;
    let document = json!({
        "name": path.rsplit('/').find(|name| !name.is_empty()).unwrap_or("/"),
        "size": size,
        "mode": go_file_mode(*mode),
        // The engine formats the time 0 as year 1, but many images have files from exactly 1970.
        "mtime": if *modified == 0 { "1970-01-01T00:00:00Z".to_owned() } else { text::time::rfc3339(*modified) },
        "linkTarget": link_target.as_deref().map(Path::to_string_lossy).unwrap_or_default(),
    });
    base64::engine::general_purpose::STANDARD.encode(document.to_string())
}

/// Converts a `stat(2)` mode to the bits of Go's `fs.FileMode`, which docker sends.
fn go_file_mode(mode: u32) -> u32 {
    let kind = match SFlag::from_bits_truncate(mode) & SFlag::S_IFMT {
        SFlag::S_IFDIR => 1 << 31,
        SFlag::S_IFLNK => 1 << 27,
        SFlag::S_IFBLK => 1 << 26,
        SFlag::S_IFCHR => (1 << 26) | (1 << 21),
        SFlag::S_IFIFO => 1 << 25,
        SFlag::S_IFSOCK => 1 << 24,
        _ => 0,
    };
    let moved = |unix: u32, go: u32| u32::from(mode & unix != 0) << go;
    let setuid = moved(0o4000, 23);
    let setgid = moved(0o2000, 22);
    let sticky = moved(0o1000, 20);
    kind | setuid | setgid | sticky | (mode & 0o777)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_modes_have_the_values_that_dockerd_sends() {
        assert_eq!([0o040_755, 0o120_777, 0o100_644].map(go_file_mode), [2_147_484_141, 134_218_239, 0o644]);
        assert_eq!(go_file_mode(0o041_777), 2_148_532_735);
    }
}
