//! Creates and describes volumes, and confines a developer's exports and imports.

use super::homes;
use super::volume_users::{NAME_BYTES_MAX, check_users};
use crate::Context;
use crate::volumes::protocol::{self, Control, SILENCE_MAX, Transfer};
use crate::volumes::{VOLUMES_MAX, Volumes, with_thread};
use access::rights::owns;
use base::journal::{self, Subject};
use client::view::{Done, VolumeDetails};
use client::{Problem, request};
use operation::{Call, Connection, Operation, Principal};
use serve::limiter::Party;
use service::{NodeId, PROJECT_ID_LABEL};
use std::collections::BTreeMap;
use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, DuplexStream};

/// The total size of a member's labels. They travel with each copy of the volume.
const LABEL_BYTES_MAX: usize = 4096;
/// The size of a stream's first message, which holds little more than a name.
const REQUEST_BYTES_MAX: usize = 1024;
/// The time for that message. The stream already has its slot.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);

impl Operation<Context> for request::VolumeCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let Self { node, volume, body } = self;
        if !call.rights.is_operator() {
            check_labels(&body.labels)?;
        }
        let node = operation::nodes::find(context, &node).await?;
        let mut labels = body.labels;
        labels.extend(admit(context, call, (&node.id, node.name.as_str()), &volume).await?);
        context.audit(call, &format!("create volume {volume} on {}", node.name)).await?;
        context.volumes.create(&node.id, &volume, labels).await.map_err(|error| error.on(&node.name))?;
        Ok(Done { subject: format!("{}:{volume}", node.name), durability: None, count: None })
    }
}

impl Operation<Context> for request::VolumeGet {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<VolumeDetails, Problem> {
        let Self { node, volume } = self;
        check_name(&volume)?;
        let node = operation::nodes::find(context, &node).await?;
        if call.rights.mesh.is_none() {
            homes::check_mountable(context, call, (&node.id, node.name.as_str()), &volume).await?;
        }
        let details = context.volumes.details(&node.id, &volume).await.map_err(|error| error.on(&node.name))?;
        details.ok_or_else(|| {
            Problem::not_found(format!("no such volume: {}:{volume}; `shoal volume ls` lists them", node.name))
        })
    }
}

fn check_name(volume: &str) -> Result<(), Problem> {
    if volume.len() > NAME_BYTES_MAX {
        return Err(Problem::bad_request(format!("the name of a volume has at most {NAME_BYTES_MAX} bytes")));
    }
    engine::volume::check_name(volume).map_err(|error| Problem::bad_request(error.to_string()))
}

fn check_labels(labels: &BTreeMap<String, String>) -> Result<(), Problem> {
    if labels.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > LABEL_BYTES_MAX {
        return Err(Problem::refused(format!("the labels of a volume have at most {LABEL_BYTES_MAX} bytes in total")));
    }
    match labels.keys().find(|key| key.starts_with("shoal.") || key.starts_with("com.docker.")) {
        Some(key) => Err(Problem::forbidden(format!("the label {key:?} is reserved; leave it out"))),
        None => Ok(()),
    }
}

/// Fails unless the caller may read, change or create `volume` on the node with this id and name.
/// Returns the labels that store the owner of a new volume.
async fn admit(
    context: &Context,
    call: &Call,
    (id, name): (&NodeId, &str),
    volume: &str,
) -> Result<BTreeMap<String, String>, Problem> {
    check_name(volume)?;
    operation::confine::check_data(context, call, volume).await?;
    homes::check_mountable(context, call, (id, name), volume).await?;
    let Some(project) = call.rights.project_of(volume).filter(|_| !call.rights.is_operator()) else {
        return Ok(BTreeMap::new());
    };
    let project_id = context.project_id(project).ok_or_else(|| Problem::forbidden("your project was removed"))?;
    check_users(context, &project_id, volume).await?;
    check_count(context, project, (id, name), volume).await?;
    Ok(BTreeMap::from([(PROJECT_ID_LABEL.to_owned(), project_id)]))
}

/// Fails if `volume` is new on the node with this id and name, and `project` is at its limit there.
pub(super) async fn check_count(
    context: &Context,
    project: &str,
    (id, name): (&NodeId, &str),
    volume: &str,
) -> Result<(), Problem> {
    for listed in context.volumes.list(vec![id.clone()]).await.into_values() {
        let mut own = listed.map_err(|error| error.on(name))?;
        own.retain(|seen| owns(project, &seen.name));
        if own.len() >= VOLUMES_MAX && own.iter().all(|seen| seen.name != volume) {
            return Err(Problem::refused(format!(
                "project {project} has its {VOLUMES_MAX} volumes on {name}; remove one with `shoal volume rm`"
            )));
        }
    }
    Ok(())
}

/// Connects a member's stream to `node`, if it asks for an export or an import of `volume`. A node
/// serves only the first request of a stream. An import first creates the volume with `labels`.
async fn pass(
    volumes: &Volumes,
    mut stream: DuplexStream,
    node: &NodeId,
    party: &Party,
    volume: &str,
    labels: BTreeMap<String, String>,
) {
    let first = tokio::time::timeout(REQUEST_WITHIN, first_frame(&mut stream, volume)).await;
    let reason = if let Ok(Some((first, is_import))) = first {
        let mut head = Cursor::new(Vec::<u8>::new());
        let owner = Control::Owner(labels.get(PROJECT_ID_LABEL).cloned().unwrap_or_default());
        Transfer::new(&mut head).say(&owner).expect("a vector takes any frame");
        let first = [head.into_inner(), first].concat();
        let created = if is_import { volumes.create(node, volume, labels).await } else { Ok(()) };
        let Err(error) = created else {
            let (input, output) = tokio::io::split(stream);
            return volumes.pass(tokio::io::join(Cursor::new(first).chain(input), output), node, party).await;
        };
        error.with_hint()
    } else {
        format!("this stream can only export or import volume {volume}")
    };
    let refuse = move |socket: std::os::unix::net::UnixStream| {
        socket.set_read_timeout(Some(SILENCE_MAX)).map(|()| Transfer::new(socket).refuse(reason))
    };
    let _ = with_thread(stream, refuse).await;
}

/// Reads the first frame, which must be about `allowed`. Returns its bytes, and true for an import.
async fn first_frame(stream: &mut (impl AsyncRead + Unpin), allowed: &str) -> Option<(Vec<u8>, bool)> {
    let mut head = text::frame::Head::default();
    stream.read_exact(&mut head).await.ok()?;
    let (0, length) = text::frame::parse(head, REQUEST_BYTES_MAX).ok()? else { return None };
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;
    let (volume, is_import) = match serde_json::from_slice::<Control>(&body).ok()? {
        Control::Export { volume } => (volume, false),
        Control::Import { volume, force: _ } => (volume, true),
        _ => return None,
    };
    (volume == allowed).then(|| ([&head[..], &body].concat(), is_import))
}

impl Context {
    /// Connects to a node in order to export or import its volumes.
    pub async fn volume_content(
        self: &Arc<Self>,
        principal: &Principal,
        request: request::VolumeContent,
    ) -> Result<Connection, Problem> {
        let call = principal.authorize(&request)?;
        if !call.rights.is_operator() {
            let volume = request.volume.unwrap_or_default();
            let permit = self.state.transfers.enter(&call.rights)?;
            let node = operation::nodes::find(self, &request.node).await?;
            let labels = admit(self, &call, (&node.id, node.name.as_str()), &volume).await?;
            self.audit(&call, &format!("export or import volume {volume} on {}", node.name)).await?;
            let volumes = self.volumes.clone();
            let party = super::transfer_slots::party(&self.fleet, &call.rights, &volume);
            let connection = Connection::new(|far| async move {
                pass(&volumes, far, &node.id, &party, &volume, labels).await;
                drop(permit);
            });
            return Ok(connection.while_valid(self, call));
        }
        self.audit(&call, &format!("export or import volumes on {}", request.node)).await?;
        let node = operation::nodes::find(self, &request.node).await?;
        journal::note("volume", Subject::Node(&node.name), &format!("content asked for by {}", call.actor.who));
        let context = Arc::clone(self);
        let caller = call.clone();
        let serve = move |far: DuplexStream| async move {
            let (mut input, output) = tokio::io::split(far);
            // Only the first message names the volume.
            let Ok((first, control)) = protocol::first_control(&mut input).await else { return };
            let named = match control {
                Some(Control::Export { volume }) => Some(("export", volume)),
                Some(Control::Import { volume, .. }) => Some(("import", volume)),
                _ => None,
            };
            if let Some((verb, volume)) = named {
                let action = format!("{verb} volume {volume} on {}", node.name);
                if context.audit(&caller.about([volume]), &action).await.is_err() {
                    return;
                }
            }
            let stream = tokio::io::join(Cursor::new(first).chain(input), output);
            context.volumes.pass(stream, &node.id, &Party::Operators).await;
        };
        Ok(Connection::new(serve).while_valid(self, call))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stream_reaches_only_the_checked_volume() {
        for (word, is_allowed) in [
            (Control::Export { volume: "test_a".to_owned() }, true),
            (Control::Export { volume: "prod_a".to_owned() }, false),
            (Control::Import { volume: "prod_a".to_owned(), force: false }, false),
            (Control::Owner("1".to_owned()), false),
            (Control::Busy, false),
        ] {
            let mut sent = Cursor::new(Vec::<u8>::new());
            Transfer::new(&mut sent).say(&word).unwrap();
            let bytes = sent.into_inner();
            let passed = first_frame(&mut &bytes[..], "test_a").await;
            assert_eq!(passed, is_allowed.then_some((bytes, false)));
        }
    }
}
