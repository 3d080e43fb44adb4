//! Bearer tokens for the API over TLS.
//!
//! Each token grants a role. Tokens are stored in the replicated table, so they work on every node.
//! Only a hash of the secret is stored, and the token itself is shown once, when it is created.

use super::context::{Call, Context, Operation, durability_name};
use access::Role;
use access::token::ApiToken;
use client::view::{Done, TokenMade};
use client::{Problem, request};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use p2p::admission::Revocation;
use p2p::membership::Role as MeshRole;
use p2p::mesh::Actor;
use p2p::table::{Body as RowBody, Key, Table};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::sync::Arc;

/// An API token as stored in the replicated `api-token` table (format version 1).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct KeyRow {
    /// Format version.
    v: u32,
    role: Role,
    /// Expiry time in ms since 1970, or 0 for no expiry.
    expires_ms: u64,
    /// Hash of the secret, as hex.
    verifier: String,
    created_ms: u64,
    /// The caller that created the token.
    issuer: String,
    /// The node that issued this API token. If that node is evicted, the token becomes invalid.
    /// That node's role is also the highest role that the token's holder may grant to new nodes.
    #[serde(default)]
    node: String,
    /// Unknown fields written by a newer version, preserved unchanged.
    #[serde(flatten)]
    other: serde_json::Map<String, serde_json::Value>,
}

impl KeyRow {
    /// Returns true if the token has not expired and the node that issued it has not been evicted.
    async fn is_good(&self, context: &Context) -> bool {
        let expired = self.expires_ms != 0 && context.clock.unix_ms() >= self.expires_ms;
        if self.v != 1 || expired {
            return false;
        }
        let Ok(revoked) = context.mesh.get(Key::global(Table::REVOKED, self.node.clone())).await else { return false };
        let revocation = revoked.and_then(|row| Revocation::from_bytes(&row.body.0).ok());
        revocation.is_none_or(|revocation| revocation.left)
    }
}

/// Authenticates a token and returns its holder's name and role.
pub async fn authenticate(context: &Context, token: Option<&str>) -> Result<(String, Role), Problem> {
    let refused = |detail: &str| Problem::unauthenticated(detail);
    let text = token
        .ok_or_else(|| refused("send `Authorization: Bearer TOKEN`; `shoal mesh token create --api` creates one"))?;
    // Return the same error for every invalid token, so that callers cannot probe for valid ids.
    let wrong = || refused("the token is not known, was revoked or has expired");
    let token = ApiToken::parse(text.trim()).ok_or_else(wrong)?;
    let row = context.mesh.get(Key::global(Table::API_TOKEN, token.id())).await?.ok_or_else(wrong)?;
    let row: KeyRow = row.body.parse().map_err(|_| wrong())?;
    if token.matches(&row.verifier) && row.is_good(context).await {
        Ok((actor(token.id()), row.role))
    } else {
        Err(wrong())
    }
}

/// Prefix of the name that identifies a token-authenticated caller in logs. The token id follows
/// it.
const ACTOR: &str = "api token ";

/// Returns the name that identifies the holder of token `id` in logs and audit entries.
pub(super) fn actor(id: &str) -> String {
    format!("{ACTOR}{id}")
}

/// Returns true if `who` names a user of the unix socket.
pub(super) fn is_local(who: &str) -> bool {
    who.starts_with("uid ")
}

/// Returns true if the caller's token is still valid. Always true for callers on the unix socket,
/// who have no token.
pub async fn is_valid(context: &Context, who: &str) -> bool {
    let Some(id) = who.strip_prefix(ACTOR) else { return true };
    let Ok(Some(row)) = context.mesh.get(Key::global(Table::API_TOKEN, id)).await else { return false };
    match row.body.parse::<KeyRow>() {
        Ok(row) => row.is_good(context).await,
        Err(_) => false,
    }
}

/// Returns the highest role that the caller may put in a join token. For a caller with an API
/// token, this is the role of the node that issued the API token. Callers on the unix socket are
/// not restricted here.
pub(super) async fn admits(context: &Context, who: &str) -> Result<MeshRole, Problem> {
    let Some(id) = who.strip_prefix(ACTOR) else { return Ok(MeshRole::Operator) };
    let row = context.mesh.get(Key::global(Table::API_TOKEN, id)).await?;
    let node = row.and_then(|row| row.body.parse::<KeyRow>().ok()).map(|row| row.node).unwrap_or_default();
    let members = context.mesh.members().await?;
    // Use the mesh role of the node that issued the API token. If that node is unknown or no longer
    // a member, use the `Member` role.
    let role = members.iter().find(|member| member.id.to_string() == node).map(|member| member.role);
    Ok(role.unwrap_or(MeshRole::Member))
}

/// Interval at which a long-lived request rechecks that its token is still valid.
const CHECK_EVERY: std::time::Duration = std::time::Duration::from_secs(15);

/// Waits until the caller's token is no longer valid.
pub async fn ended(context: &Context, who: &str) {
    if !who.starts_with(ACTOR) {
        return std::future::pending().await;
    }
    let feed =
        context.state.feeds.of(&context.mesh, &context.handle.tasks, context.clock.base_ms, Table::API_TOKEN).await;
    let Some(mut tokens) = feed.ok().and_then(|feed| feed.join(None)) else { return };
    while is_valid(context, who).await {
        // A revocation shows at once. The timer notices an expiry and the eviction of the issuer.
        let _ = tokio::time::timeout(CHECK_EVERY, tokens.changes.recv()).await;
    }
}

impl Operation for request::ApiTokenCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<TokenMade, Problem> {
        let options = self.body;
        if options.ttl_ms == Some(0) {
            return Err(Problem::bad_request("`ttl_ms` must be greater than zero"));
        }
        let token = ApiToken::generate();
        let id = token.id().to_owned();
        let now = context.clock.unix_ms();
        let row = KeyRow {
            v: 1,
            role: options.role,
            expires_ms: options.ttl_ms.map_or(0, |ttl| now.saturating_add(ttl)),
            verifier: token.verifier(),
            created_ms: now,
            issuer: call.actor.who.clone(),
            node: context.mesh.id().to_string(),
            other: serde_json::Map::new(),
        };
        let body = RowBody::json(&row).expect("the value serializes to JSON");
        let key = Key::global(Table::API_TOKEN, id.clone());
        context.put_if(call, key, body, |_| true).await?;
        Ok(TokenMade { token: token.expose(), id })
    }
}

impl Operation for request::ApiTokenList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<Value>, Problem> {
        let rows = context.mesh.rows(Table::API_TOKEN).await?;
        // Read the stored tokens as untyped JSON, so that tokens in a newer version's format can
        // still be listed and revoked.
        let shown = rows.iter().filter_map(|row| {
            let mut value = without_secrets(row.body.parse().ok()?)?;
            value["id"] = row.key.id.clone().into();
            Some(value)
        });
        Ok(shown.collect::<Vec<_>>())
    }
}

impl Operation for request::ApiTokenRevoke {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let id = self.id;
        let key = Key::global(Table::API_TOKEN, id.clone());
        if context.mesh.get(key.clone()).await?.is_none() {
            return Err(Problem::not_found(format!("there is no token {id}; `shoal mesh token ls --api` lists them")));
        }
        let written = context.delete(call, key).await?;
        Ok(Done { subject: id, durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Removes the hash of the secret from an API token's row.
pub(super) fn without_secrets(mut row: Value) -> Option<Value> {
    row.as_object_mut()?.remove("verifier");
    Some(row)
}

/// Ends a stream when the token of `caller` is no longer valid.
pub(super) fn while_valid<T: 'static>(
    context: &Arc<Context>,
    caller: Actor,
    stream: BoxStream<'static, T>,
) -> BoxStream<'static, T> {
    let context = Arc::clone(context);
    stream.take_until(async move { ended(&context, &caller.who).await }).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_of_a_newer_build_keeps_its_fields() {
        let text =
            r#"{"v":1,"role":"operator","expires_ms":5,"verifier":"00","created_ms":1,"issuer":"uid 0","new":[1]}"#;
        let row: KeyRow = serde_json::from_str(text).unwrap();
        assert_eq!((row.role, row.expires_ms), (Role::Operator, 5));
        assert!(serde_json::to_string(&row).unwrap().contains(r#""new":[1]"#));
    }
}
