//! Operations that connect the caller to a process in a container on some node.

use crate::Context;
use crate::instances::exec;
use access::ProjectRole;
use base::journal::{self, Subject};
use client::exec::{ExecRequest, Frame};
use client::{Problem, request};
use fleet::Fleet;
use host::error::HostError;
use operation::confine::needs_operator;
use operation::context::given;
use operation::ownership::{Replicas, first_frame, service_of};
use operation::{Call, Connection, Principal};
use scheduler::core::Core;
use service::{InstanceRow, NodeId};
use std::sync::Arc;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

/// Maximum length of a container's name, a command or a user. They go into the audit log.
const WORD_BYTES_MAX: usize = 256;
/// The script that starts the default shell.
const SHELL: &str = "command -v bash >/dev/null && exec bash; exec sh";

impl Context {
    /// Connects to the node of an instance, with the protocol of [`client::exec`].
    pub async fn exec(self: &Arc<Self>, principal: &Principal, request: request::Exec) -> Result<Connection, Problem> {
        let call = principal.authorize(&request)?;
        let id = request.id.clone();
        let query = move |core: &Core, _| core.instance(&id).map(|row| (row.node.clone(), row.service.clone()));
        let found = self.query(query).await?.filter(|(_, service)| call.rights.sees(service));
        found.iter().try_for_each(|(_, service)| call.require(ProjectRole::Developer, service))?;
        // Only an operator's attempt is recorded, so that members cannot write any text there.
        if found.is_some() || call.rights.is_operator() {
            let of = found.as_ref().map(|(_, service)| format!(" of service {service}")).unwrap_or_default();
            let call = call.about(found.as_ref().map(|(_, service)| service));
            self.audit(&call, &format!("exec in instance {}{of}", request.id)).await?;
        }
        let Some((node, _)) = found else {
            return Err(Problem::not_found("there is no such instance; `shoal service ps` lists them"));
        };
        check_exec(self, &call, &request.id).await?;
        journal::note("exec", Subject::Instance(&request.id), &format!("asked for by {}", call.actor.who));
        Ok(self.connect_exec(call, exec::Service::instances(&self.runner), node, request.id))
    }

    /// Connects to the node of any container. Also returns the first frame to send.
    pub async fn terminal(
        self: &Arc<Self>,
        principal: &Principal,
        mut request: request::Terminal,
    ) -> Result<(Connection, ExecRequest), Problem> {
        let call = principal.authorize(&request)?;
        if !call.rights.is_operator() {
            let fleet = self.fleet.for_party(base::party::party(&call.rights));
            let replicas = Replicas::read(&fleet, &call).await?;
            let wanted = (request.id.as_str(), given(&request.node));
            let (node, found) = replicas.locate(&fleet, &call, ProjectRole::Developer, wanted).await?.certain()?;
            check_exec(self, &call, &found.id).await?;
            (request.id, request.node) = (found.id, Some(node.id));
        }
        let service = service_of(&self.fleet, &request.id).await;
        let owner = service.as_ref().map(|name| format!(" of service {name}")).unwrap_or_default();
        let (process, action) = terminal_process(&request, &owner)?;
        let node = operation::nodes::find(self, given(&request.node).unwrap_or("self")).await?;
        self.audit(&call.about(service), &format!("{action} on {}", node.name)).await?;
        Ok((self.connect_exec(call, exec::Service::terminals(&self.runner), node.id, request.id), process))
    }

    /// Connects to `node`. A project member can reach only `target` there, and without privileges.
    fn connect_exec(self: &Arc<Self>, call: Call, service: exec::Service, node: NodeId, target: String) -> Connection {
        let mesh = self.mesh.clone();
        let is_operator = call.rights.is_operator();
        let party = base::party::party(&call.rights).name();
        let serve = move |far: DuplexStream| async move {
            let (mut input, mut output) = tokio::io::split(far);
            match if is_operator { Ok(Vec::new()) } else { first_frame(&mut input, &target, &party).await } {
                Ok(first) => {
                    let stream = tokio::io::join(std::io::Cursor::new(first).chain(input), output);
                    exec::pass(stream, &mesh, &service, &node).await;
                }
                Err(problem) => drop(output.write_all(&Frame::Failed(problem.detail).encode()).await),
            }
        };
        Connection::new(serve).while_valid(self, call)
    }
}

/// Like [`Context::terminal`], on a host without a node.
pub async fn host_terminal(
    fleet: &Fleet,
    principal: &Principal,
    request: request::Terminal,
    roots: engine::Roots,
) -> Result<(Connection, ExecRequest), Problem> {
    let call = principal.authorize(&request)?;
    if !call.rights.is_operator() {
        return Err(Problem::forbidden("a terminal on a host without a node needs an operator"));
    }
    let (process, action) = terminal_process(&request, "")?;
    // Refuses the name of any other node.
    fleet.nodes(given(&request.node)).await?;
    fleet.audit(&call.actor, action).await?;
    let service =
        exec::Service::with_terminals(move |ask| crate::adapter::exec::terminal(&roots, ask).map_err(HostError::of));
    Ok((Connection::new(|far| async move { exec::carry(far, &service).await }), process))
}

/// Validates a request for a terminal. Returns its process and the text for the audit log.
/// `owner` is ` of service NAME` for a replica.
fn terminal_process(request: &request::Terminal, owner: &str) -> Result<(ExecRequest, String), Problem> {
    let container = word("the container", &request.id)?;
    let command = given(&request.command).map(|text| word("command", text)).transpose()?;
    let user = given(&request.user).map(|text| word("user", text)).transpose()?;
    let mut action = format!("open a terminal in container {container}{owner}");
    action.extend(command.iter().map(|command| format!(" with {command}")));
    action.extend(user.iter().map(|user| format!(" as {user}")));
    let process = ExecRequest {
        instance: container,
        args: command.map_or_else(|| ["sh", "-c", SHELL].map(str::to_owned).into(), |command| vec![command]),
        user: user.unwrap_or_default(),
        size: Some((request.rows.unwrap_or(24), request.columns.unwrap_or(80))),
        tty: true,
        interactive: true,
        ..ExecRequest::default()
    };
    Ok((process, action))
}

fn word(name: &str, text: &str) -> Result<String, Problem> {
    if (1..=WORD_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    Err(Problem::bad_request(format!("{name} must be one word of at most {WORD_BYTES_MAX} ASCII characters")))
}

/// Fails unless the caller may run commands in the instance with this id or container id. The
/// instance may still have an earlier spec than its service.
async fn check_exec(context: &Context, call: &Call, id: &str) -> Result<(), Problem> {
    if call.rights.is_operator() {
        return Ok(());
    }
    let id = id.to_owned();
    let query = move |core: &Core, _| {
        let in_container = |row: &&InstanceRow| row.container.as_ref() == Some(&id);
        let instance = core.instance(&id).or_else(|| core.instances().find(in_container))?;
        let (row, _) = core.service(&instance.service).filter(|(row, _)| row.id == instance.service_id)?;
        row.specs().find(|spec| spec.revision() == instance.revision).cloned()
    };
    let unknown = || Problem::forbidden("this needs an operator, because the spec of the instance is no longer known");
    let spec = context.query(query).await?.ok_or_else(unknown)?;
    let Some(project) = call.project_for(&spec.name)? else { return Ok(()) };
    operation::confine::check_current(context, &spec)?;
    confinement::check_replica(project, &spec).map_err(needs_operator(project, &spec))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_words_reach_the_audit_log() {
        assert!(word("command", "/bin/zsh").is_ok());
        for text in ["", "sh on n2", "sh\n", "\u{1b}[2J", &"a".repeat(WORD_BYTES_MAX + 1)] {
            assert!(word("command", text).is_err(), "{text}");
        }
    }
}
