//! Finds the project of an object that a request does not call by its name: an id or a container.

use super::context::{Call, Context, Principal};
use access::ProjectRole;
use client::Problem;
use client::endpoint::Endpoint;
use client::exec::{FRAME_BYTES_MAX, Frame, Frames};
use client::view::ContainerView;
use fleet::Fleet;
use fleet::containers::{self, Located};
use scheduler::core::{Cluster, Core};
use service::random::is_id;
use service::{FileKind, Service, ServiceRow};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// Maximum time that a project member may take to send the first frame of an exec stream.
const FIRST_FRAME_WITHIN: Duration = Duration::from_secs(10);

impl Context {
    /// Checks a request as [`Principal::authorize`] does. Services, secrets, configs and networks
    /// can also be selected by a prefix of their id, so the check uses the name that it selects.
    pub async fn authorize(
        &self,
        principal: &Principal,
        endpoint: &Endpoint,
        names: Vec<Option<&str>>,
    ) -> Result<Call, Problem> {
        let permission = endpoint.permission;
        let kind = endpoint.path.split_once("/{name}").map(|(kind, _)| kind);
        let given = names.first().copied().flatten().filter(|_| principal.rights.mesh < permission.mesh_role());
        let (Some(kind), Some(given)) = (kind, given) else { return principal.authorize_names(endpoint, &names) };
        let call = principal.admit(endpoint)?;
        match self.name_of(kind, given).await? {
            Some(name) if call.rights.sees(&name) => {
                permission.check_names(&call.rights, &[&[Some(name.as_str())], &names[1..]].concat())?;
            }
            Some(_) => {
                permission.check_names(&call.rights, &names)?;
                return Err(Problem::not_found(format!("there is no {given} in your projects")));
            }
            None => permission.check_names(&call.rights, &names)?,
        }
        Ok(call.about(names.into_iter().flatten()))
    }

    /// Returns the name of the object below the path `kind` that `given` selects.
    async fn name_of(&self, kind: &str, given: &str) -> Result<Option<String>, Problem> {
        let file = async |kind| self.secrets().find(kind, given).await.ok().map(|record| record.name);
        Ok(match kind {
            "/v1/services" | "/v1/jobs" => self.service_name(given).await?,
            "/v1/secrets" => file(FileKind::Secret).await,
            "/v1/configs" => file(FileKind::Config).await,
            "/v1/networks" => {
                crate::networks::find(&crate::networks::overlays(self).await?, given).map(|found| found.name.clone())
            }
            _ => None,
        })
    }

    async fn service_name(&self, given: &str) -> Result<Option<String>, Problem> {
        let given = given.to_owned();
        self.query(move |core, _| lookup(core, &given).ok().map(|(row, _)| row.spec.name.clone())).await
    }

    /// Fails unless the caller sees the service that `given` selects.
    pub async fn check_sees_service(&self, call: &Call, given: &str) -> Result<(), Problem> {
        if call.rights.mesh.is_some() {
            return Ok(());
        }
        match self.service_name(given).await? {
            Some(name) if call.rights.sees(&name) => Ok(()),
            _ => Err(Problem::not_found(format!("no service {given}; `shoal service ls` lists them"))),
        }
    }
}

/// The containers that the scheduler knows as replicas. The labels of a container prove nothing.
#[derive(Debug, Default)]
pub struct Replicas(BTreeMap<(String, String), String>);

impl Replicas {
    /// Reads the replicas, unless the caller is in no project and so has no use for them.
    pub async fn read(fleet: &Fleet, call: &Call) -> Result<Self, Problem> {
        let needs_them = !call.rights.projects.is_empty() && !call.rights.is_operator();
        let Some(process) = fleet.process().filter(|_| needs_them) else { return Ok(Self::default()) };
        let query = |core: &Core, _| {
            let entry = |row: &service::InstanceRow| {
                Some(((row.node.to_string(), row.container.clone()?), row.service.clone()))
            };
            Self(core.instances().filter_map(entry).collect())
        };
        process.handle.query(query).await.ok_or_else(Problem::ending)
    }

    /// Returns the service whose replica `container` is.
    pub fn service(&self, container: &ContainerView) -> Option<&str> {
        self.0.get(&(container.node_id.clone(), container.id.clone())).map(String::as_str)
    }

    /// Returns true if the caller may learn of `container`.
    pub fn shows(&self, call: &Call, container: &ContainerView) -> bool {
        call.rights.mesh.is_some() || self.service(container).is_some_and(|service| call.rights.sees(service))
    }

    /// Finds a container among those that the caller sees, and checks that it has `role` for it.
    pub async fn locate(
        &self,
        fleet: &Fleet,
        call: &Call,
        role: ProjectRole,
        (wanted, node): (&str, Option<&str>),
    ) -> Result<Located, Problem> {
        let found = containers::locate(fleet, wanted, node, &|view| self.shows(call, view)).await?;
        // No project owns the empty name.
        if !call.rights.allows(role, self.service(&found.container).unwrap_or_default()) {
            let name = found.container.name;
            return Err(Problem::forbidden(format!("{name} is not a replica in a project in which you are developer")));
        }
        Ok(found)
    }
}

/// Returns the name of the service, if `container` is the id or the name of a replica.
pub async fn service_of(fleet: &Fleet, container: &str) -> Option<String> {
    let process = fleet.process()?;
    let wanted = container.to_owned();
    let query = move |core: &Core, _| {
        let row =
            core.instances().find(|row| row.container.as_ref() == Some(&wanted) || row.container_name() == wanted)?;
        Some(row.service.clone())
    };
    process.handle.query(query).await.flatten()
}

/// Reads the first frame of an exec stream, and returns its bytes. The frame names an instance once
/// more and can ask for all capabilities, so this fails unless it stays within the checked request.
pub async fn first_frame(
    stream: &mut (impl AsyncRead + Unpin),
    instance: &str,
    party: &str,
) -> Result<Vec<u8>, Problem> {
    let read = async {
        let mut head = text::frame::Head::default();
        stream.read_exact(&mut head).await.ok()?;
        let (_, length) = text::frame::parse(head, FRAME_BYTES_MAX).ok()?;
        let mut body = vec![0; length];
        stream.read_exact(&mut body).await.ok()?;
        let mut frames = Frames::default();
        frames.push(&[&head[..], &body].concat());
        frames.next_frame().ok()?
    };
    match tokio::time::timeout(FIRST_FRAME_WITHIN, read).await.ok().flatten() {
        Some(Frame::Request(ask)) if ask.privileged => Err(Problem::forbidden("--privileged needs an operator")),
        Some(Frame::Request(mut ask)) if ask.instance == instance => {
            ask.party = Some(party.to_owned());
            Ok(Frame::Request(ask).encode())
        }
        Some(Frame::Request(_)) => Err(Problem::forbidden("the request names another instance than its path")),
        _ => Err(Problem::bad_request("no exec request was received")),
    }
}

/// Finds a service by name, id or id prefix.
pub fn lookup<'a>(cluster: &'a Cluster, wanted: &str) -> Result<(&'a ServiceRow, &'a Service), Problem> {
    if let Some(found) = cluster.service(wanted) {
        return Ok(found);
    }
    let by_id: Vec<_> = cluster.services().filter(|(row, _)| wanted.len() >= 4 && is_id(&row.id, wanted)).collect();
    match by_id[..] {
        [found] => Ok(found),
        [] => Err(Problem::not_found(format!("no service {wanted}; `shoal service ls` lists them"))),
        _ => Err(Problem::conflict(format!("{} services have an id that begins with {wanted}", by_id.len()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::exec::ExecRequest;

    #[tokio::test]
    async fn the_first_frame_names_the_checked_instance_without_privileges() {
        for (instance, privileged, is_allowed) in [("a", false, true), ("b", false, false), ("a", true, false)] {
            let ask = ExecRequest { instance: instance.to_owned(), privileged, ..ExecRequest::default() };
            let passed = Frame::Request(ExecRequest { party: Some("project:test".to_owned()), ..ask.clone() });
            let bytes = [Frame::Request(ask).encode(), b"rest".to_vec()].concat();
            let mut stream = &bytes[..];
            assert_eq!(first_frame(&mut stream, "a", "project:test").await.ok(), is_allowed.then(|| passed.encode()));
            assert_eq!(stream, b"rest");
        }
        assert!(first_frame(&mut &[0, 255, 255, 255, 255][..], "a", "project:test").await.is_err());
    }
}
