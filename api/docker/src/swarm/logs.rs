//! The logs of services and tasks.

use super::tasks::Snapshot;
use crate::context::Context;
use crate::error::ApiError;
use crate::events::timestamp;
use crate::mesh_node::{connect, find_service};
use crate::request::Request;
use crate::response::{Output, Response};
use crate::streams::frame::Framing;
use client::logs::{Batch, Line, POLL_INTERVAL, Reader, Selection, instance_id};
use client::request::Instances;
use client::{Client, ClientError};
use engine::log::Stream;
use service::ServiceRow;
use std::collections::BTreeMap;
use std::io::Write;

pub(super) fn of_service(context: &Context, request: &mut Request) -> Result<Response, ApiError> {
    let client = connect(context)?;
    let view = find_service(&client, request.name())?;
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
        framing: Framing::of(row.spec.template.container.tty),
        nodes: BTreeMap::new(),
    };
    if !printer.stdout && !printer.stderr {
        return Err(ApiError::bad_request("Bad parameters: you must choose at least one stream"));
    }
    // Like docker, read a negative or non-numeric value as "all".
    let tail = request.query("tail").and_then(|text| text.parse().ok());
    let selection = Selection { since: timestamp(request, "since")?, tail, follow: request.flag("follow") };
    let mut reader = Reader::new(vec![row.id.clone()], selection);
    let mut batch = reader.poll(&client)?;
    let hangup = request.hangup();
    Ok(Response::stream(printer.framing.media_type(request.version), move |output| {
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
    framing: Framing,
    /// The node id of each of the service's instances, by instance id.
    nodes: BTreeMap<String, String>,
}

impl Printer {
    fn print(&mut self, client: &Client, batch: &Batch, output: &mut Output) -> Result<(), ApiError> {
        batch.notices.iter().for_each(|notice| tracing::warn!("incomplete service log: {notice}"));
        if self.details && batch.lines.iter().any(|line| !self.nodes.contains_key(instance_id(&line.task))) {
            let instances = Instances { service: Some(self.service_id.clone()), node: None };
            let views = client.call(&instances).unwrap_or_default();
            self.nodes = views.into_iter().map(|view| (view.instance.id, view.instance.node.to_string())).collect();
        }
        for line in batch.lines.iter().filter(|line| self.wants(line)) {
            let stream = if line.is_stderr { Stream::Stderr } else { Stream::Stdout };
            self.framing.write(output, stream, &[self.text(line).as_bytes()])?;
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
            let node = self.nodes.get(task).unwrap_or(&line.node);
            let service = &self.service_id;
            text += &format!(
                "com.docker.swarm.node.id={node},com.docker.swarm.service.id={service},com.docker.swarm.task.id={task} "
            );
        }
        text + &line.text + "\n"
    }
}
