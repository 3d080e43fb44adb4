//! Bearer tokens for the API over TLS.
//!
//! Each token grants a role. Tokens are stored in the replicated table, so they work on every node.
//! Only a hash of the secret is stored, and the token itself is shown once, when it is created.

use super::kv::{soon, without_secrets, word};
use super::reply::{Body, Problem, json};
use super::{Call, Context, Role};
use base64::Engine as _;
use client::view::{ApiTokenAsk, Done, TokenMade};
use hyper::Response;
use hyper::header::{AUTHORIZATION, HeaderMap};
use p2p::admission::Revocation;
use p2p::membership::Role as MeshRole;
use p2p::table::{Body as RowBody, Key, Table};
use serde::{Deserialize, Serialize};

type Answer = Result<Response<Body>, Problem>;

/// The prefix of every API token.
const HEAD: &str = "shoalapi1";
/// Length of a token's public id, in hex digits.
const ID_DIGITS: usize = 16;
/// Length of a token's secret, in hex digits.
const SECRET_DIGITS: usize = 32;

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

/// Returns the hash that is stored to verify a token's secret.
fn verifier(id: &str, secret: &str) -> [u8; 32] {
    blake3::derive_key("shoal 2026 api token verifier", format!("{id} {secret}").as_bytes())
}

/// Splits a token into its id and secret.
fn parts(text: &str) -> Option<(&str, &str)> {
    let digits = text.strip_prefix(HEAD)?;
    let hex = digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    (hex && digits.len() == ID_DIGITS + SECRET_DIGITS).then(|| digits.split_at(ID_DIGITS))
}

/// Returns the value of the `Authorization` header if it has this scheme.
fn authorization<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (kind, text) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    kind.eq_ignore_ascii_case(scheme).then(|| text.trim())
}

/// Returns the token in an `Authorization: Bearer` header.
pub(super) fn bearer(headers: &HeaderMap) -> Option<&str> {
    authorization(headers, "bearer")
}

/// Returns the password in an `Authorization: Basic` header.
pub(super) fn password(headers: &HeaderMap) -> Option<String> {
    let pair = base64::engine::general_purpose::STANDARD.decode(authorization(headers, "basic")?).ok()?;
    Some(str::from_utf8(&pair).ok()?.split_once(':')?.1.to_owned())
}

/// Authenticates a token and returns its id and role.
pub(super) async fn caller(context: &Context, token: Option<&str>) -> Result<(String, Role), Problem> {
    let refused = |detail: &str| Problem::new(401, "not authorised", detail);
    let text = token
        .ok_or_else(|| refused("send `Authorization: Bearer TOKEN`; `shoal mesh token create --api` creates one"))?;
    // Return the same error for every invalid token, so that callers cannot probe for valid ids.
    let wrong = || refused("the token is not known, was revoked or has expired");
    let (id, secret) = parts(text.trim()).ok_or_else(wrong)?;
    let row = context.mesh.get(Key::global(Table::API_TOKEN, id)).await?.ok_or_else(wrong)?;
    let row: KeyRow = row.body.parse().map_err(|_| wrong())?;
    let kept = blake3::Hash::from_hex(&row.verifier).map_err(|_| wrong())?;
    // Compare as `blake3::Hash` values, because their equality check takes constant time and so
    // leaks nothing about the stored hash.
    let right = blake3::Hash::from(verifier(id, secret)) == kept;
    if right && row.is_good(context).await { Ok((id.to_owned(), row.role)) } else { Err(wrong()) }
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
pub(super) async fn stands(context: &Context, who: &str) -> bool {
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
const LOOK_EVERY: std::time::Duration = std::time::Duration::from_secs(15);

/// Waits until the caller's token is no longer valid.
pub(super) async fn ended(context: &Context, who: &str) {
    if !who.starts_with(ACTOR) {
        return std::future::pending().await;
    }
    let feed = context.feeds.of(&context.mesh, &context.handle.tasks, context.clock.base_ms, Table::API_TOKEN).await;
    let Some(mut tokens) = feed.ok().and_then(|feed| feed.join(None)) else { return };
    while stands(context, who).await {
        // A revocation shows at once. The timer notices an expiry and the eviction of the issuer.
        let _ = tokio::time::timeout(LOOK_EVERY, tokens.changes.recv()).await;
    }
}

pub(super) async fn create(context: &Context, call: &Call) -> Answer {
    let ask: ApiTokenAsk = if call.body.is_empty() { ApiTokenAsk::default() } else { call.json()? };
    if ask.ttl_ms == Some(0) {
        return Err(Problem::bad_request("`ttl_ms` must be greater than zero"));
    }
    let (id, secret) = (hex::encode(rand::random::<[u8; 8]>()), hex::encode(rand::random::<[u8; 16]>()));
    let now = context.clock.unix_ms();
    let row = KeyRow {
        v: 1,
        role: ask.role,
        expires_ms: ask.ttl_ms.map_or(0, |ttl| now.saturating_add(ttl)),
        verifier: hex::encode(verifier(&id, &secret)),
        created_ms: now,
        issuer: call.actor.who.clone(),
        node: context.mesh.id().to_string(),
        other: serde_json::Map::new(),
    };
    let body = RowBody::json(&row).expect("the value serializes to JSON");
    let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), Key::global(Table::API_TOKEN, id.clone()));
    soon(context, async move { mesh.put_as(actor, key, body).await }).await?;
    Ok(json(201, &TokenMade { token: format!("{HEAD}{id}{secret}"), id }))
}

pub(super) async fn list(context: &Context) -> Answer {
    let rows = context.mesh.rows(Table::API_TOKEN).await?;
    // Read the stored tokens as untyped JSON, so that tokens in a newer version's format can still
    // be listed and revoked.
    let shown = rows.iter().filter_map(|row| {
        let mut value = without_secrets(row.body.parse().ok()?)?;
        value["id"] = row.key.id.clone().into();
        Some(value)
    });
    Ok(json(200, &shown.collect::<Vec<_>>()))
}

pub(super) async fn revoke(context: &Context, call: &Call) -> Answer {
    let id = call.part("id").to_owned();
    let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), Key::global(Table::API_TOKEN, id.clone()));
    if context.mesh.get(key.clone()).await?.is_none() {
        return Err(Problem::not_found(format!("there is no token {id}; `shoal mesh token ls --api` lists them")));
    }
    let written = soon(context, async move { mesh.delete(key, Some(actor)).await }).await?;
    Ok(json(200, &Done { subject: id, durability: Some(word(written.durability)), count: None }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_tokens_parse() {
        let text = format!("{HEAD}{}{}", "0123456789abcdef", "ab".repeat(16));
        assert_eq!(parts(&text), Some(("0123456789abcdef", "ab".repeat(16).as_str())));
        for bad in ["", HEAD, "shoalapi1zz", &text[1..], &format!("{text}0"), &text.replace('a', "A"), "shoalapi1ü"] {
            assert_eq!(parts(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_row_of_a_newer_build_keeps_its_fields() {
        let text =
            r#"{"v":1,"role":"operator","expires_ms":5,"verifier":"00","created_ms":1,"issuer":"uid 0","new":[1]}"#;
        let row: KeyRow = serde_json::from_str(text).unwrap();
        assert_eq!((row.role, row.expires_ms), (Role::Operator, 5));
        assert!(serde_json::to_string(&row).unwrap().contains(r#""new":[1]"#));
    }
}
