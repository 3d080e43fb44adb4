//! Operations for the key-value store, and for read-only access to any replicated table.

use super::answer::AnswerStream;
use super::context::{Call, Context, Operation, Principal, durability_name};
use super::stream;
use super::tokens::without_secrets;
use base::tables::shared::KV;
use client::view::{Done, KvView, RowView};
use client::{Binary, Problem, request};
use p2p::table::{Row, Table, Version};
use serde_json::{Value, json};
use std::sync::Arc;

/// Special value of `?over=VERSION`, the query parameter for conditional writes. It makes the write
/// succeed only if the key does not exist yet.
const ABSENT: &str = "none";

impl Operation<Context> for request::Rows {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<RowView>, Problem> {
        let table = table(&self.table)?;
        let prefix = self.prefix.unwrap_or_default();

        let rows = context.mesh.rows_with(table, &prefix, true).await?;
        Ok(rows.iter().map(shown).collect::<Vec<_>>())
    }
}

/// Converts a row for display. The body is included if it is JSON or UTF-8 text.
pub fn shown(row: &Row) -> RowView {
    let text = || std::str::from_utf8(&row.body.0).ok().map(Value::from);
    let mut body = if row.deleted { None } else { serde_json::from_slice::<Value>(&row.body.0).ok().or_else(text) };
    if row.key.table == Table::API_TOKEN {
        body = body.and_then(without_secrets);
    }
    // Accounts hold password hashes and keys. Their own endpoints show the other fields.
    let body = body.filter(|_| row.key.table != Table::ACCOUNT);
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

impl Operation<Context> for request::KvList {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Vec<KvView>, Problem> {
        let prefix = self.prefix.unwrap_or_default();

        let rows = context.mesh.rows_with(Table::KV, &prefix, true).await?;
        Ok(rows.iter().map(|row| view(row, None)).collect::<Vec<_>>())
    }
}

impl Operation<Context> for request::KvGet {
    async fn run(self, context: &Arc<Context>, _: &Call) -> Result<Binary, Problem> {
        let value = KV.get(&context.mesh, &self.key).await?;
        value.map(Binary).ok_or_else(|| Problem::not_found(format!("there is no key {}", self.key)))
    }
}

impl Operation<Context> for request::KvPut {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<KvView, Problem> {
        if let Err(problem) = super::confine::check_new_key(context, call, &self.key)
            && !KV.exists(&context.mesh, &self.key).await?
        {
            return Err(problem);
        }
        super::store_shares::check_table_key(context, call, &self.key, self.body.0.len()).await?;
        let over = self.over;
        let is_expected = KV.when_row(&self.key, move |row| {
            over.is_none_or(|over| over == row.map_or_else(|| ABSENT.to_owned(), |row| version(&row)))
        });
        let written = context.write(call, KV.put(&self.key, &self.body.0).only_if(is_expected)).await?;
        Ok(view(&written.row, Some(durability_name(written.durability))))
    }
}

impl Operation<Context> for request::KvDelete {
    async fn run(self, context: &Arc<Context>, call: &Call) -> Result<Done, Problem> {
        if !KV.exists(&context.mesh, &self.key).await? {
            return Err(Problem::not_found(format!("there is no key {}", self.key)));
        }
        let written = context.write(call, KV.delete(&self.key)).await?;
        let durability = Some(durability_name(written.durability));
        Ok(Done { subject: self.key, durability, count: None })
    }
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

impl Context {
    /// Streams the rows of a table and their changes, or the changes after the event `last_id`.
    pub async fn watch_rows(
        self: &Arc<Self>,
        principal: &Principal,
        request: request::Rows,
        last_id: Option<String>,
    ) -> Result<AnswerStream, Problem> {
        let call = principal.authorize(&request)?;
        let events =
            stream::table(self, call, table(&request.table)?, request.prefix, last_id, |row| json!(shown(row))).await?;
        Ok(principal.stream::<request::Rows>(events))
    }

    /// Streams the keys and their changes, or the changes after the event `last_id`.
    pub async fn watch_keys(
        self: &Arc<Self>,
        principal: &Principal,
        request: request::KvList,
        last_id: Option<String>,
    ) -> Result<AnswerStream, Problem> {
        let show =
            |row: &Row| if row.deleted { json!({"key": row.key.id, "deleted": true}) } else { json!(view(row, None)) };
        let events =
            stream::table(self, principal.authorize(&request)?, Table::KV, request.prefix, last_id, show).await?;
        Ok(principal.stream::<request::KvList>(events))
    }
}

fn table(name: &str) -> Result<Table, Problem> {
    Table::named(name).ok_or_else(|| Problem::not_found(format!("there is no table {name}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_conditional_write_needs_the_present_version() {
        let bench = testnode::Bench::start().await;
        let put = |over: &str, value: u8| {
            bench.call(request::KvPut { key: "a".to_owned(), over: Some(over.to_owned()), body: Binary(vec![value]) })
        };
        let first = put(ABSENT, 1).await.unwrap();
        put(&first.version, 2).await.unwrap();
        assert!(put(ABSENT, 3).await.is_err() && put(&first.version, 3).await.is_err());
        assert_eq!(bench.call(request::KvGet { key: "a".to_owned() }).await.unwrap().0, [2]);
    }
}
