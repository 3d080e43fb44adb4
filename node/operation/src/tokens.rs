//! Authenticates the callers of the API over TLS, and manages API tokens.
//!
//! An API token grants a role in the whole mesh. Tokens are stored in the replicated table, so they
//! work on every node. Only a hash of the secret is stored, and the token itself is shown once.

use super::context::{Call, Context, Operation, Principal, durability_name};
use access::token::ApiToken;
use access::{Caller, Credential, Rights, Subject};
use base::tables::{Format, Ids, Owner, Record, Table};
use client::view::{Done, TokenMade};
use client::{Problem, ProblemKind, request};
use cluster::accounts::{API_TOKENS, ApiTokenRow, NO_ACCOUNTS, has_accounts};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use identity::AuthError;
pub use identity::Credentials;
use p2p::membership::Role as MeshRole;
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;

/// The API tokens as untyped JSON, so that those of a newer version can be listed and revoked.
static ANY_TOKENS: Record<Value> =
    Record { table: Table::API_TOKEN, ids: Ids::All, format: Format::JSON, check: |_, _| Ok(()), owner: Owner::User };

/// Identifies the client at `address` by its password or token.
pub async fn authenticate(context: &Context, credentials: Credentials<'_>, address: IpAddr) -> Result<Caller, Problem> {
    let (Credentials::Bearer(secret) | Credentials::Basic { password: secret, .. }) = credentials;
    let is_api_token = ApiToken::parse(secret.trim()).is_some();
    match context.fleet.identity().authenticate(credentials, address).await {
        Ok(caller) => Ok(caller),
        Err(_) if !is_api_token && !has_accounts(&context.mesh).await => {
            Err(Problem::unauthenticated(format!("{}; {NO_ACCOUNTS}", AuthError::Invalid)))
        }
        Err(error @ AuthError::Invalid) => Err(Problem::unauthenticated(error)),
        Err(error @ AuthError::Throttled { .. }) => Err(Problem::new(ProblemKind::TooMany, "too many attempts", error)),
    }
}

/// Returns the highest role that the caller may put in a join token. For a caller with an API
/// token, this is the role of the node that issued the API token. Other callers are not restricted
/// here.
pub async fn admits(context: &Context, call: &Call) -> Result<MeshRole, Problem> {
    let Some(Subject::ApiToken { id }) = call.credential.as_ref().map(|it| &it.subject) else {
        return Ok(MeshRole::Operator);
    };
    let node = ApiTokenRow::find(&context.mesh, id).await.map(|row| row.node).unwrap_or_default();
    let members = context.mesh.members().await?;
    // Use the mesh role of the node that issued the API token. If that node is unknown or no longer
    // a member, use the `Member` role.
    let role = members.iter().find(|member| member.id.to_string() == node).map(|member| member.role);
    Ok(role.unwrap_or(MeshRole::Member))
}

fn ended(context: &Context, credential: Option<Credential>, rights: Rights) -> BoxFuture<'static, ()> {
    let identity = context.fleet.identity().clone();
    match credential {
        Some(credential) => Box::pin(async move { identity.ended(&credential, &rights).await }),
        None => Box::pin(std::future::pending()),
    }
}

impl Principal {
    /// Fails if the caller has lost its credential or a right since it was authenticated. A server
    /// calls this after it has read a body, because a client can hold that back.
    pub async fn confirm(&self, context: &Context) -> Result<(), Problem> {
        let Some(credential) = &self.credential else { return Ok(()) };
        let current = context.fleet.identity().evaluate(credential).await;
        if current.is_some_and(|caller| caller.covers(&self.rights)) {
            return Ok(());
        }
        Err(Problem::unauthenticated("your credential or one of your roles ended during the request; send it again"))
    }

    /// Waits until the caller's credential is no longer valid, or has lost a right.
    pub fn ended(&self, context: &Context) -> BoxFuture<'static, ()> {
        ended(context, self.credential.clone(), self.rights.clone())
    }
}

impl Call {
    /// Like [`Principal::ended`].
    pub fn ended(&self, context: &Context) -> BoxFuture<'static, ()> {
        ended(context, self.credential.clone(), self.rights.clone())
    }

    /// Fails unless the caller may create a credential that can outlast its own.
    pub fn check_may_issue(&self) -> Result<(), Problem> {
        let may_issue = |it: &Credential| it.api_token().is_some() || it.logged_in_user().is_some();
        let detail = "a personal token or a program cannot create credentials; log in with `shoal context login`";
        self.credential.iter().all(may_issue).then_some(()).ok_or_else(|| Problem::forbidden(detail))
    }
}

impl Operation<Context> for request::ApiTokenCreate {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<TokenMade, Problem> {
        call.check_may_issue()?;
        let options = self.body;
        if options.ttl_ms == Some(0) {
            return Err(Problem::bad_request("`ttl_ms` must be greater than zero"));
        }
        let token = ApiToken::generate();
        let id = token.id().to_owned();
        let now = context.clock.unix_ms();
        let row = ApiTokenRow {
            v: 1,
            role: options.role,
            expires_ms: options.ttl_ms.map_or(0, |ttl| now.saturating_add(ttl)),
            verifier: token.verifier(),
            created_ms: now,
            issuer: call.actor.who.clone(),
            node: context.mesh.id().to_string(),
            other: serde_json::Map::new(),
        };
        context.write(call, API_TOKENS.put(&id, &row)).await?;
        Ok(TokenMade { token: token.expose(), id })
    }
}

impl Operation<Context> for request::ApiTokenList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<Value>, Problem> {
        let shown = ANY_TOKENS.list(&context.mesh).await?.into_iter().filter_map(|(id, row)| {
            let mut value = without_secrets(row)?;
            value["id"] = id.into();
            Some(value)
        });
        Ok(shown.collect::<Vec<_>>())
    }
}

impl Operation<Context> for request::ApiTokenRevoke {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        let id = self.id;
        if !API_TOKENS.exists(&context.mesh, &id).await? {
            return Err(Problem::not_found(format!("there is no token {id}; `shoal mesh token ls --api` lists them")));
        }
        let written = context.write(call, API_TOKENS.delete(&id)).await?;
        Ok(Done { subject: id, durability: Some(durability_name(written.durability)), count: None })
    }
}

/// Removes the hash of the secret from an API token's row.
pub(crate) fn without_secrets(mut row: Value) -> Option<Value> {
    row.as_object_mut()?.remove("verifier");
    Some(row)
}

/// Ends a stream when `ended` resolves; see [`Principal::ended`].
pub(crate) fn while_valid<T: 'static>(
    ended: BoxFuture<'static, ()>,
    stream: BoxStream<'static, T>,
) -> BoxStream<'static, T> {
    stream.take_until(ended).boxed()
}
