//! The endpoint behind `shoal --host https://NODE`. It connects an upgraded TLS connection to a new
//! `shoal` process, which speaks the remote command protocol on its stdin and stdout.

use super::reply::{Body, Problem};
use super::{Call, Context, exec, keys};
use hyper::{Request, Response};
use std::ffi::OsString;
use std::sync::Arc;

/// Maximum length of a command's name, such as `mesh token create`.
const NAME_BYTES_MAX: usize = 64;

/// The arguments that make this program serve one remote command. The command's name is appended.
#[derive(Debug, Clone)]
pub(super) struct ServerArguments(pub(super) Arc<[OsString]>);

/// Records the command's name in the audit log, starts the process and upgrades the request.
pub(super) async fn begin(
    context: &Arc<Context>,
    call: &Call,
    request: Request<()>,
) -> Result<Response<Body>, Problem> {
    let Some(arguments) = request.extensions().get::<ServerArguments>().cloned() else {
        return Err(Problem::not_found("this endpoint is served only over TLS"));
    };
    let name = call.query.get("command").filter(|name| is_command_name(name));
    let name = name.ok_or_else(|| Problem::bad_request("`command` must be a command's name, such as `compose up`"))?;
    // The command acts with this node's role, so a token from a node with a lower role would gain
    // permissions through it.
    if keys::admits(context, &call.actor.who).await? < context.mesh.role(context.mesh.id()).await? {
        let detail = "the token was created on a node with a lower role than this one; create one on this node";
        return Err(Problem::new(403, "not allowed", detail));
    }
    context.mesh.audit(call.actor.clone(), format!("run shoal {name}")).await?;
    let mut process = crate::streams::start_shoal(&[&arguments.0[..], &[name.into()]].concat())
        .map_err(|error| Problem::new(503, "cannot run commands", format!("failed to start shoal: {error}")))?;
    let stops_node = name == "mesh down" || name == "mesh leave";
    let running = stops_node.then(|| Arc::clone(&context.stopping_commands).try_read_owned());
    exec::upgrade(context, call, request, client::remote::UPGRADE, move |mut stream| async move {
        // The process ends its command and exits when its socket closes.
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut process).await;
        drop(running);
    })
}

fn is_command_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX
        && name.starts_with(|letter: char| letter.is_ascii_lowercase())
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || b" -".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::is_command_name;

    #[test]
    fn only_plain_names_reach_the_audit_log() {
        assert!(is_command_name("ps") && is_command_name("mesh token create"));
        for name in ["", "--root", "run -e A=b", "ps\nrm", &"a".repeat(65)] {
            assert!(!is_command_name(name), "{name}");
        }
    }
}
