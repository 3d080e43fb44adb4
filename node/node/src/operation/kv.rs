//! Endpoints for the key-value store, and for read-only access to any replicated table.

use super::reply::{Body, Problem, build, json};
use super::{Call, Context, WRITE_WAIT_MS, stream};
use client::view::{Done, KvView, RowView};
use hyper::Response;
use p2p::mesh::{Durability, Error, Written};
use p2p::table::{Key, Row, Table, Version};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

/// Special value of `?over=VERSION`, the query parameter for conditional writes. It makes the write
/// succeed only if the key does not exist yet.
const ABSENT: &str = "none";

type Answer = Result<Response<Body>, Problem>;

pub(super) async fn rows(context: &Arc<Context>, call: &Call) -> Answer {
    let name = call.part("table");
    let table = Table::named(name).ok_or_else(|| Problem::not_found(format!("there is no table {name}")))?;
    let prefix = call.query.get("prefix").cloned().unwrap_or_default();
    if call.flag("watch") {
        let show = |row: &Row| serde_json::to_value(shown(row)).expect("the value serializes to JSON");
        return stream::table(context, table, prefix, call, show).await;
    }
    let rows = context.mesh.rows_with(table, &prefix, true).await?;
    Ok(json(200, &rows.iter().map(shown).collect::<Vec<_>>()))
}

/// Converts a row for display. The body is included if it is JSON or UTF-8 text.
pub(super) fn shown(row: &Row) -> RowView {
    let text = || std::str::from_utf8(&row.body.0).ok().map(Value::from);
    let mut body = if row.deleted { None } else { row.body.parse().ok().or_else(text) };
    if row.key.table == Table::API_TOKEN {
        body = body.and_then(without_secrets);
    }
    RowView {
        table: row.key.table.to_string(),
        id: row.key.id.clone(),
        scope: row.key.scope.clone(),
        writer: row.version.writer(),
        version: row.version.clone(),
        deleted: row.deleted,
        body,
        bytes: row.body.0.len(),
    }
}

/// Removes the hash of the secret from an API token's row.
pub(super) fn without_secrets(mut row: Value) -> Option<Value> {
    row.as_object_mut()?.remove("verifier");
    Some(row)
}

pub(super) async fn list(context: &Arc<Context>, call: &Call) -> Answer {
    let prefix = call.query.get("prefix").cloned().unwrap_or_default();
    if call.flag("watch") {
        let show = |row: &Row| match row.deleted {
            true => json!({"key": row.key.id, "deleted": true}),
            false => serde_json::to_value(view(row, None)).expect("the value serializes to JSON"),
        };
        return stream::table(context, Table::KV, prefix, call, show).await;
    }
    let rows = context.mesh.rows_with(Table::KV, &prefix, true).await?;
    Ok(json(200, &rows.iter().map(|row| view(row, None)).collect::<Vec<_>>()))
}

pub(super) async fn get(context: &Context, call: &Call) -> Answer {
    let key = call.part("key");
    let row = context.mesh.get(Key::global(Table::KV, key)).await?;
    let row = row.ok_or_else(|| Problem::not_found(format!("there is no key {key}")))?;
    Ok(build(200, "application/octet-stream", row.body.0))
}

pub(super) async fn put(context: &Context, call: &Call) -> Answer {
    let (mesh, actor) = (context.mesh.clone(), call.actor.clone());
    let key = Key::global(Table::KV, call.part("key"));
    let (body, over) = (call.body.clone(), call.query.get("over").cloned());
    let wanted = key.clone();
    let check = move |get: &dyn Fn(&Key) -> Option<Row>| {
        over.is_none_or(|over| over == get(&wanted).map_or_else(|| ABSENT.to_owned(), |row| version(&row)))
    };
    let written = soon(context, async move { mesh.put_if(Some(actor), key, body, check).await }).await?;
    Ok(json(200, &view(&written.row, Some(word(written.durability)))))
}

pub(super) async fn delete(context: &Context, call: &Call) -> Answer {
    let (mesh, actor, key) = (context.mesh.clone(), call.actor.clone(), Key::global(Table::KV, call.part("key")));
    if context.mesh.get(key.clone()).await?.is_none() {
        return Err(Problem::not_found(format!("there is no key {}", call.part("key"))));
    }
    let written = soon(context, async move { mesh.delete(key, Some(actor)).await }).await?;
    let durability = Some(word(written.durability));
    Ok(json(200, &Done { subject: call.part("key").to_owned(), durability, count: None }))
}

/// Runs a table write and waits for the result. The write runs in its own task, so that it
/// continues if the client disconnects. Returns a 503 error if the local disk does not confirm the
/// write in time.
pub(super) async fn soon(
    context: &Context,
    write: impl Future<Output = Result<Written, Error>> + Send + 'static,
) -> Result<Written, Problem> {
    let task = context.handle.tasks.run("API write", write);
    match tokio::time::timeout(Duration::from_millis(WRITE_WAIT_MS), task).await {
        Ok(Ok(written)) => Ok(written?),
        Ok(Err(_)) => Err(Problem::ending()),
        Err(_) => Err(Problem::new(
            503,
            "the disk is slow",
            format!(
                "this node's disk has not confirmed the write within {WRITE_WAIT_MS} ms; it may still succeed, so check before retrying"
            ),
        )),
    }
}

/// Returns the API name of a durability level.
pub(super) fn word(durability: Durability) -> String {
    match durability {
        Durability::Replicated => "replicated",
        Durability::Local => "local",
        Durability::Remote => "remote",
    }
    .to_owned()
}

/// Returns a string that uniquely identifies a version of a table row. The row's generation counter
/// cannot serve this purpose, because concurrent writes on different nodes can have the same
/// generation.
fn version(row: &Row) -> String {
    match row.version {
        Version::Shared { id, .. } => format!("{id:016x}"),
        Version::Owned { epoch, seq, .. } => format!("{epoch}-{seq}"),
    }
}

fn view(row: &Row, durability: Option<String>) -> KvView {
    let generation = match row.version {
        Version::Shared { generation, .. } => generation,
        Version::Owned { seq, .. } => seq,
    };
    KvView {
        key: row.key.id.clone(),
        value: std::str::from_utf8(&row.body.0).ok().map(str::to_owned),
        bytes: row.body.0.len(),
        generation,
        version: version(row),
        writer: row.version.writer().to_string(),
        durability,
    }
}
