//! `/v1/txn`: several operations on keys that are applied together or not at all.

use crate::kv::Pair;
use crate::reply::{Answer, Error};
use crate::request::Request;
use crate::store::{parse_session, refused};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use locks::limits::MAX_OPERATIONS;
use locks::{Command, Content, FailedOperation, KeyOperation, Outcome, State, TransactionResult, Verb};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Debug, Deserialize)]
struct Item {
    #[serde(rename = "KV")]
    kv: Option<Operation>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Operation {
    verb: String,
    key: String,
    value: String,
    flags: u64,
    index: u64,
    session: String,
}

impl Operation {
    fn translate(self) -> Result<KeyOperation, Error> {
        let Self { verb, key, value, flags, index, session } = self;
        let value =
            STANDARD.decode(value).map_err(|_| Error::bad_request("Failed to parse body: illegal base64 data"))?;
        let content = Content { value, flags };
        let session = (!session.is_empty()).then(|| parse_session(&session)).transpose()?;
        let holder = || session.ok_or_else(|| Error::new(409, "missing session"));
        let verb = match verb.as_str() {
            "set" => Verb::Set(content),
            "cas" => Verb::Cas(content, index),
            "lock" => Verb::Lock(content, holder()?),
            "unlock" => Verb::Unlock(content, holder()?),
            "delete" => Verb::Delete,
            "delete-cas" => Verb::DeleteCas(index),
            "delete-tree" => Verb::DeleteTree,
            "get" => Verb::Get,
            "get-tree" => Verb::GetTree,
            "check-index" => Verb::CheckIndex(index),
            "check-session" => Verb::CheckSession(session),
            "check-not-exists" => Verb::CheckNotExists,
            other => return Err(Error::new(409, format!("unknown KV verb {other:?}"))),
        };
        if key.is_empty() && !matches!(verb, Verb::DeleteTree | Verb::GetTree) {
            return Err(Error::new(409, "Must provide key"));
        }
        Ok(KeyOperation { key, verb })
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    results: Option<Vec<Found>>,
    errors: Option<Vec<Value>>,
    /// Further fields of a transaction that only reads.
    #[serde(flatten)]
    read: Option<Value>,
}

#[derive(Debug, Serialize)]
struct Found {
    #[serde(rename = "KV")]
    kv: Pair,
}

pub(crate) async fn run(request: Request) -> Answer {
    let items: Vec<Item> = crate::json::parse(&request.body)
        .map_err(|error| Error::bad_request(format!("Failed to parse body: {error}")))?;
    if items.len() > MAX_OPERATIONS {
        let count = items.len();
        return Err(Error::new(413, format!("Transaction contains too many operations ({count} > {MAX_OPERATIONS})")));
    }
    let mut operations = Vec::new();
    let mut failed = Vec::new();
    for (position, item) in items.into_iter().enumerate() {
        let operation = item.kv.ok_or_else(|| Error::unsupported("transactions on nodes, services and checks"))?;
        match operation.translate() {
            Ok(operation) => operations.push(operation),
            Err(error) if error.status == 400 => return Err(error),
            Err(error) => failed.push(FailedOperation { position, reason: error.text }),
        }
    }
    if !failed.is_empty() {
        return reply(&request, Err(failed), None).await;
    }
    if operations.iter().any(|operation| operation.verb.writes()) {
        let Outcome::Transaction(result) = request.change_store(Command::Transaction(operations)).await? else {
            return Err(Error::new(500, "the transaction's result was lost in a change of leader; it may be applied"));
        };
        return reply(&request, result, None).await;
    }
    Command::Transaction(operations.clone()).validate().map_err(|refusal| refused(&refusal))?;
    discovery::check_keys(request.principal(), &operations)?;
    let read = |state: &State| state.read_transaction(&operations);
    let result = request.context().read_store(request.principal(), request.consistency()?, read).await?;
    let meta = json!({"Index": 0, "LastContact": 0, "KnownLeader": true, "ConsistencyLevel": ""});
    reply(&request, result, Some(meta)).await
}

async fn reply(request: &Request, result: TransactionResult, read: Option<Value>) -> Answer {
    match result {
        Ok(entries) => {
            let found = Vec::from_iter(entries.into_iter().map(|(key, entry)| Found { kv: Pair::new(key, entry) }));
            let bytes = found.iter().map(|found| found.kv.bytes()).sum();
            request.large_json(bytes, Response { results: Some(found), errors: None, read }).await
        }
        Err(failed) => {
            let errors = failed.iter().map(|one| json!({"OpIndex": one.position, "What": one.reason})).collect();
            Ok(request.json(&Response { results: None, errors: Some(errors), read }).with_status(409))
        }
    }
}
