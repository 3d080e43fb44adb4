//! The logs of services and tasks.

use super::connection::{connect, find};
use super::tasks::Snapshot;
use crate::docker::context::Context;
use crate::docker::error::ApiError;
use crate::docker::request::Request;
use crate::docker::response::{Output, Response};
use crate::docker::version::Version;
use crate::mesh::client::{Client, ClientError, encode};
use crate::mesh::logs::{Batch, Line, POLL_INTERVAL, Reader, Selection, instance_id};
use node::api::view::{InstanceView, ServiceView};
use scheduler::model::ServiceRow;
use std::collections::BTreeMap;
use std::io::Write;

pub(super) fn of_service(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view: ServiceView = find(&client, "service", request.name())?;
    respond(client, request, &view.service, None)
}

pub(super) fn of_task(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let snapshot = Snapshot::fetch(&client, &[])?;
    let task = snapshot.find(request.name())?;
    let view = task.service().ok_or_else(|| ApiError::not_found(format!("task {} not found", request.name())))?;
    respond(client, request, &view.service, Some(task.id()))
}

fn respond(client: Client, request: &Request, row: &ServiceRow, task: Option<String>) -> Result<Response, ApiError> {
    let mut printer = Printer {
        service_id: row.id.clone(),
        task,
        stdout: request.flag("stdout"),
        stderr: request.flag("stderr"),
        timestamps: request.flag("timestamps"),
        details: request.flag("details"),
        is_framed: !row.spec.template.container.tty,
        nodes: BTreeMap::new(),
    };
    if !printer.stdout && !printer.stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    let selection = selection(request)?;
    let mut reader = Reader::new(vec![row.id.clone()], selection);
    let mut batch = reader.poll(&client)?;
    let is_multiplexed = printer.is_framed && request.version >= Version::v1(42);
    let media_type = format!("application/vnd.docker.{}-stream", if is_multiplexed { "multiplexed" } else { "raw" });
    let hangup = request.hangup();
    Ok(Response::stream(&media_type, move |output| {
        loop {
            printer.print(&client, &batch, output)?;
            if !selection.follow || hangup.wait(POLL_INTERVAL) {
                return Ok(());
            }
            batch = match reader.poll(&client) {
                // The service was removed.
                Err(ClientError::Refused { status: 404, .. }) => return printer.print(&client, &reader.rest(), output),
                other => other?,
            };
        }
    }))
}

fn selection(request: &Request) -> Result<Selection, ApiError> {
    let since = request.query("since").map(|text| {
        let time = engine::time::parse(text, engine::host::clock::now());
        time.ok_or_else(|| ApiError::bad_request(format!("invalid value for since: {text:?} is not a time")))
    });
    // Docker sends all lines if `tail` is `all` or negative.
    let tail = request.query("tail").and_then(|text| text.parse().ok());
    Ok(Selection { since: since.transpose()?, tail, follow: request.flag("follow") })
}

/// Writes log lines in docker's format.
struct Printer {
    service_id: String,
    /// The id of the only task whose lines are wanted.
    task: Option<String>,
    stdout: bool,
    stderr: bool,
    timestamps: bool,
    /// True if each line begins with the ids of its node, service and task.
    details: bool,
    /// True if each line has a header that names its stream. That is the case without a terminal.
    is_framed: bool,
    /// The node id of each of the service's instances, by instance id.
    nodes: BTreeMap<String, String>,
}

impl Printer {
    fn print(&mut self, client: &Client, batch: &Batch, output: &mut Output) -> Result<(), ApiError> {
        batch.notices.iter().for_each(|notice| tracing::warn!("incomplete service log: {notice}"));
        if self.details && batch.lines.iter().any(|line| !self.nodes.contains_key(instance_id(&line.task))) {
            let path = format!("/v1/instances?service={}", encode(&self.service_id));
            let views: Vec<InstanceView> = client.get(&path).unwrap_or_default();
            self.nodes = views.into_iter().map(|view| (view.instance.id, view.instance.node)).collect();
        }
        for line in batch.lines.iter().filter(|line| self.wants(line)) {
            let text = self.text(line);
            if self.is_framed {
                output.write_all(&[if line.is_stderr { 2 } else { 1 }, 0, 0, 0])?;
                output.write_all(&u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes())?;
            }
            output.write_all(text.as_bytes())?;
        }
        // Flushing fails only if the client has left, which the caller notices next.
        output.flush().ok();
        Ok(())
    }

    fn wants(&self, line: &Line) -> bool {
        let has_stream = if line.is_stderr { self.stderr } else { self.stdout };
        has_stream && self.task.as_ref().is_none_or(|id| id == instance_id(&line.task))
    }

    fn text(&self, line: &Line) -> String {
        let mut text = if self.timestamps { format!("{} ", line.time) } else { String::new() };
        if self.details {
            let task = instance_id(&line.task);
            // If the instance is no longer listed, use its node's name, which clients can look up
            // like an id.
            let (node, service) = (self.nodes.get(task).unwrap_or(&line.node), &self.service_id);
            text += &format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task} "
            );
        }
        text + &line.text + "\n"
    }
}
