//! The endpoints that create, start, resize and inspect exec instances.

use super::attach::{self, detach_keys, not_running, terminal_size};
use super::frame::Framing;
use super::relay::{Input, relay};
use crate::context::Context;
use crate::error::ApiError;
use crate::json;
use crate::request::Request;
use crate::response::Response;
use base64::Engine as _;
use engine::container::record::Status;
use engine::log::Stream;
use engine::{Container, Engine, EngineError, ExecInstance, ExecOptions, Streams};
use hyper::StatusCode;
use serde::Deserialize;
use serde_json::json;

/// The body of `POST /containers/{name}/exec`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Create {
    cmd: Vec<String>,
    env: Vec<String>,
    user: String,
    working_dir: String,
    privileged: bool,
    tty: bool,
    console_size: Vec<u64>,
    attach_stdin: bool,
    attach_stdout: bool,
    attach_stderr: bool,
    detach_keys: String,
}

/// The body of `POST /exec/{id}/start`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Start {
    detach: bool,
    /// Selects the encoding of the output. The request that created the instance decides whether
    /// the command has a terminal.
    tty: bool,
    console_size: Vec<u64>,
}

pub(super) fn create(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Create {
        cmd,
        env,
        user,
        working_dir,
        privileged,
        tty,
        console_size,
        attach_stdin,
        attach_stdout,
        attach_stderr,
        detach_keys: keys,
    } = request.json()?;
    if cmd.is_empty() {
        return Err(ApiError::bad_request("No exec command specified"));
    }
    let container = running(&context.engine, request.name())?;
    let invalid_keys = || ApiError::bad_request(format!("Invalid escape keys ({keys}) provided"));
    let options = ExecOptions {
        args: cmd,
        env,
        workdir: working_dir,
        user,
        tty,
        interactive: attach_stdin,
        detach: false,
        privileged,
        detach_keys: if keys.is_empty() { Vec::new() } else { detach_keys(&keys).ok_or_else(invalid_keys)? },
    };
    let streams = Streams {
        stdin: attach_stdin,
        stdout: attach_stdout,
        stderr: attach_stderr,
        size: attach::console_size(&console_size),
    };
    let instance = context.engine.exec_create(&container, options, streams)?;
    Ok(Response::json(&json!({"Id": instance.id})).status(StatusCode::CREATED))
}

pub(super) fn start(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let Start { detach, tty, console_size } = request.json_value()?.map(json::decode).transpose()?.unwrap_or_default();
    let engine = context.engine.clone();
    let mut instance = find(&engine, request.name())?;
    let container = running(&engine, &instance.container)?;
    instance.options.detach = detach;
    instance.size = attach::console_size(&console_size).or(instance.size);
    let framing = Framing::of(tty);
    let media_type = framing.media_type(request.version);
    let supervisor = match engine.exec_start(&instance) {
        Ok(Some(supervisor)) => supervisor,
        Ok(None) => {
            let state = if instance.exit_code.is_some() { "has already run" } else { "is already running" };
            return Err(ApiError::conflict(format!("Error: Exec command {} {state}", instance.id)));
        }
        Err(EngineError::Start { code: _, message }) => {
            let message = format!("OCI runtime exec failed: {message}");
            if detach {
                return Err(ApiError::bad_request(message));
            }
            // Like docker, report the failure as output. The client then asks for the exit code.
            return Ok(Response::hijack(media_type, move |mut connection| {
                framing.write(&mut connection.socket, Stream::Stdout, &[message.as_bytes(), b"\r\n"]).ok();
            }));
        }
        Err(error) => return Err(error.into()),
    };
    if detach {
        return Ok(Response::empty(StatusCode::OK));
    }
    let ExecInstance { id, options, .. } = instance;
    let keys = match (options.tty, options.detach_keys) {
        (false, _) => Vec::new(),
        (true, keys) if keys.is_empty() => detach_keys("").unwrap_or_default(),
        (true, keys) => keys,
    };
    let input = Input::of(options.interactive, true, options.tty);
    Ok(Response::hijack(media_type, move |connection| {
        if relay(connection, supervisor, framing, input, &keys) {
            engine.event(&container.record, "exec_detach", &[("execID", &id)]);
        }
    }))
}

pub(super) fn resize(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let size = terminal_size(request)?;
    let instance = find(&context.engine, request.name())?;
    context.engine.exec_resize(&instance, size).map_err(|_| match instance.process.pid {
        0 if instance.exit_code.is_none() => ApiError::conflict("exec process is not started"),
        _ => ApiError::not_found("no such exec"),
    })?;
    Ok(Response::empty(StatusCode::OK))
}

pub(super) fn inspect(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let instance = find(&context.engine, request.name())?;
    let options = &instance.options;
    let mut process = json!({
        "tty": options.tty,
        "entrypoint": options.args.first(),
        "arguments": options.args.get(1..),
        "privileged": options.privileged,
    });
    let container = context.engine.load(&instance.container)?;
    let user = if options.user.is_empty() { container.record.user() } else { &options.user };
    if !user.is_empty() {
        process["user"] = user.into();
    }
    Ok(Response::json(&json!({
        "ID": instance.id,
        "Running": instance.is_running(),
        "ExitCode": instance.exit_code,
        "ProcessConfig": process,
        "OpenStdin": options.interactive,
        "OpenStderr": instance.stderr,
        "OpenStdout": instance.stdout,
        "CanRemove": false,
        "ContainerID": instance.container,
        "DetachKeys": base64::engine::general_purpose::STANDARD.encode(&options.detach_keys),
        "Pid": instance.process.pid,
    })))
}

fn find(engine: &Engine, id: &str) -> Result<ExecInstance, ApiError> {
    engine.exec_instance(id)?.ok_or_else(|| ApiError::not_found(format!("No such exec instance: {id}")))
}

/// Finds a container in which a command can start now.
fn running(engine: &Engine, name: &str) -> Result<Container, ApiError> {
    let container = engine.find(name)?;
    let reason = match container.state.status {
        Status::Running => return Ok(container),
        Status::Paused => "is paused, unpause the container before exec",
        Status::Restarting => "is restarting, wait until the container is running",
        Status::Created | Status::Exited | Status::Removing | Status::Dead => return Err(not_running(&container)),
    };
    Err(ApiError::conflict(format!("Container {name} {reason}")))
}
