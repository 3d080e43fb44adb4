//! `shoal mesh token`: manages join tokens and, with `--api`, access tokens for the TLS API.

use crate::error::Error;
use crate::output::format::cell;
use crate::output::listing::{Entry, Output};
use crate::output::{each, warn};
use clap::{Args, ValueEnum};
use client::view::{ApiTokenAsk, TokenAsk};
use client::{Client, request};
use kernel::time::now_ms;
use p2p::membership::Role;
use text::quantity::parse_duration_ms;

/// Create a token and print it; it cannot be shown again
#[derive(Debug, Args)]
pub(crate) struct Create {
    /// Time until the token expires (0 for no expiry)
    #[arg(long, default_value = "24h", value_parser = parse_duration_ms)]
    ttl: u64,
    /// Maximum number of joins with this token (0 for unlimited)
    #[arg(long, default_value_t = 0)]
    uses: u32,
    /// Role granted by the token [default: member, or reader with --api]
    #[arg(long, value_enum)]
    role: Option<RoleName>,
    /// Create an access token for the TLS API and Consul's API instead of a join token
    #[arg(long)]
    api: bool,
    /// Print only the token, not the full join command
    #[arg(short, long)]
    quiet: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum RoleName {
    /// Read-only access to the API (only with --api)
    Reader,
    /// Runs the replicas that it is given, and can change nothing else
    Worker,
    /// Can run services, and admit and evict nodes
    Member,
    /// Full access, including admitting other operators
    Operator,
}

/// List tokens
#[derive(Debug, Args)]
pub(crate) struct Ls {
    /// List API tokens instead of join tokens
    #[arg(long)]
    api: bool,
    #[command(flatten)]
    output: Output,
}

/// Revoke tokens
#[derive(Debug, Args)]
pub(crate) struct Revoke {
    /// Revoke API tokens instead of join tokens
    #[arg(long)]
    api: bool,
    /// Token IDs or ID prefixes
    #[arg(required = true)]
    ids: Vec<String>,
}

/// Minimum length of a token ID prefix.
const ID_LEAST: usize = 4;

/// Formats the USES column: `1/3` (used/allowed), `any` if unlimited, or `-` for API tokens.
fn uses(token: &serde_json::Value) -> String {
    let Some(limit) = token["uses"].as_u64() else { return "-".to_owned() };
    match limit {
        0 => "any".to_owned(),
        limit => format!("{}/{limit}", token["used"].as_u64().unwrap_or(0)),
    }
}

/// Formats the time left until a token expires.
fn expiry(token: &serde_json::Value, now_ms: u64) -> String {
    if token["revoked"] == true {
        return "revoked".to_owned();
    }
    match token["expires_ms"].as_u64() {
        None | Some(0) => "never".to_owned(),
        Some(at) if at <= now_ms => "expired".to_owned(),
        Some(at) => {
            let seconds = (at - now_ms) / 1_000;
            match seconds {
                0..120 => format!("in {seconds} s"),
                120..7_200 => format!("in {} min", seconds / 60),
                7_200..172_800 => format!("in {} h", seconds / 3_600),
                _ => format!("in {} days", seconds / 86_400),
            }
        }
    }
}

pub(crate) fn create(client: &Client, create: &Create) -> Result<(), Error> {
    if create.api {
        return create_for_api(client, create);
    }
    let role = match create.role {
        Some(RoleName::Reader) => {
            let message = "the role reader for nodes was removed: use --role worker for a node that you do not trust, \
                           or add --api for a token with read-only access";
            return Err(Error::new(message).code(2));
        }
        Some(RoleName::Worker) => Role::Worker,
        None | Some(RoleName::Member) => Role::Member,
        Some(RoleName::Operator) => Role::Operator,
    };
    let body = TokenAsk {
        ttl_ms: (create.ttl > 0).then_some(create.ttl),
        uses: (create.uses > 0).then_some(create.uses),
        role,
    };
    let made = client.call(&request::TokenCreate { body })?;
    if role == Role::Worker {
        let warning = "a service without constraints can run on the worker, which then gets its secrets; keep a \
                       service off workers with `shoal service update --constraint-add node.role==manager SERVICE`";
        warn(&[warning.to_owned()]);
    }
    if create.quiet {
        println!("{}", made.token);
    } else {
        println!("Run this on the next machine, as root:\n\n    shoal mesh up --detach --join {}", made.token);
    }
    Ok(())
}

fn create_for_api(client: &Client, create: &Create) -> Result<(), Error> {
    let role = match create.role {
        None | Some(RoleName::Reader) => access::Role::Reader,
        Some(RoleName::Operator) => access::Role::Operator,
        Some(RoleName::Worker) => {
            return Err(
                Error::new("--role worker applies only to join tokens; with --api, use reader or operator").code(2)
            );
        }
        Some(RoleName::Member) => {
            return Err(
                Error::new("--role member applies only to join tokens; with --api, use reader or operator").code(2)
            );
        }
    };
    if create.uses > 0 {
        return Err(Error::new("--uses applies only to join tokens and cannot be used with --api").code(2));
    }
    let body = ApiTokenAsk { role, ttl_ms: (create.ttl > 0).then_some(create.ttl) };
    let made = client.call(&request::ApiTokenCreate { body })?;
    println!("{}", made.token);
    Ok(())
}

pub(crate) fn ls(client: &Client, ls: &Ls) -> Result<(), Error> {
    let tokens = list(client, ls.api)?;
    let text = |value: &serde_json::Value| if value.is_null() { "-".to_owned() } else { cell(value) };
    ls.output.print(&["ID", "ROLE", "USES", "EXPIRES", "ISSUER"], &tokens, |token| Entry {
        id: text(&token["id"]),
        name: text(&token["id"]),
        cells: vec![
            text(&token["id"]),
            text(&token["role"]),
            uses(token),
            expiry(token, now_ms()),
            text(&token["issuer"]),
        ],
    })
}

pub(crate) fn revoke(client: &Client, revoke: &Revoke) -> Result<(), Error> {
    let known = list(client, revoke.api)?;
    each(&revoke.ids, |begun| {
        let ids = known.iter().filter_map(|token| token["id"].as_str());
        let id = match ids.filter(|id| id.starts_with(begun)).collect::<Vec<_>>().as_slice() {
            [one] if begun.len() >= ID_LEAST => (*one).to_owned(),
            _ => begun.to_owned(),
        };
        let done = if revoke.api {
            client.call(&request::ApiTokenRevoke { id })?
        } else {
            client.call(&request::TokenRevoke { id })?
        };
        Ok(done.subject)
    })
}

/// Lists the tokens of the API, or else the join tokens.
fn list(client: &Client, of_api: bool) -> Result<Vec<serde_json::Value>, client::ClientError> {
    if of_api { client.call(&request::ApiTokenList) } else { client.call(&request::TokenList) }
}
#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn formats_token_expiry_and_uses() {
        for (token, expected) in [
            (json!({"expires_ms": 0}), "never"),
            (json!({}), "never"),
            (json!({"expires_ms": 5}), "expired"),
            (json!({"expires_ms": 1_000 + 86_400_000}), "in 24 h"),
            (json!({"expires_ms": 1_000 + 90_000}), "in 90 s"),
            (json!({"expires_ms": 1_000 + 86_400_000, "revoked": true}), "revoked"),
        ] {
            assert_eq!(expiry(&token, 1_000), expected, "{token}");
        }
        assert_eq!(uses(&json!({"uses": 3, "used": 1})), "1/3");
        assert_eq!(uses(&json!({"uses": 0, "used": 0})), "any");
        assert_eq!(uses(&json!({"role": "reader"})), "-");
    }
}
