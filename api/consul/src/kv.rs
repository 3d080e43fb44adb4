//! `/v1/kv`: the consistent keys.

use crate::reply::{Answer, Error, Reply};
use crate::request::{Query, Request};
use crate::store::parse_session;
use access::Rights;
use access::rights::SEPARATORS;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use locks::{Command, Content, Entry, KeyOperation, Outcome, State, Verb};
use serde::{Serialize, Serializer};

/// A key as Consul shows it.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Pair {
    lock_index: u64,
    key: String,
    flags: u64,
    #[serde(serialize_with = "base64_or_null")]
    value: Vec<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<String>,
    create_index: u64,
    modify_index: u64,
}

impl Pair {
    pub(crate) fn new(key: String, entry: Entry) -> Self {
        let Entry { value, flags, create_index, modify_index, lock_index, session } = entry;
        Self { lock_index, key, flags, value, session: session.map(|id| id.to_string()), create_index, modify_index }
    }

    /// Estimates the size of the JSON.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Self>() + self.key.len() + self.value.len()
    }
}

fn base64_or_null<S: Serializer>(value: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    (!value.is_empty()).then(|| STANDARD.encode(value)).serialize(serializer)
}

pub(crate) async fn get(request: Request) -> Answer {
    if request.query.has("keys") {
        return keys(&request).await;
    }
    if request.query.has("recurse") {
        return tree(&request).await;
    }
    let key = request.name("key name")?;
    discovery::check_keys(request.principal(), &[KeyOperation { key: key.to_owned(), verb: Verb::Get }])?;
    let (index, entry) = request.read_store(|state| state.key_index(key), |state| state.get(key).cloned()).await?;
    let reply = match entry {
        None => Reply::empty(404),
        Some(entry) if request.query.has("raw") => {
            Reply::bytes("text/plain", entry.value).with_header("content-security-policy", "sandbox")
        }
        Some(entry) => request.json(&[Pair::new(key.to_owned(), entry)]),
    };
    request.shared.answers.hold(&request.party(), reply.with_index(index))
}

async fn tree(request: &Request) -> Answer {
    let prefix = request.rest.as_str();
    let copy = |state: &State| -> Vec<Pair> {
        let seen = state.list(prefix).filter(|(key, _)| request.rights().sees(key));
        seen.map(|(key, entry)| Pair::new(key.clone(), entry.clone())).collect()
    };
    let (index, pairs) = request.read_store(|state| prefix_index(state, request.rights(), prefix), copy).await?;
    if pairs.is_empty() {
        return Ok(Reply::empty(404).with_index(index));
    }
    let bytes = pairs.iter().map(Pair::bytes).sum();
    Ok(request.large_json(bytes, pairs).await?.with_index(index))
}

async fn keys(request: &Request) -> Answer {
    let prefix = request.rest.as_str();
    // Consul also accepts its own former spelling.
    let separator = request.query.get("separator").or_else(|| request.query.get("seperator"));
    let copy = |state: &State| {
        let keys = state.list(prefix).map(|(key, _)| key.as_str());
        names(keys.filter(|key| request.rights().sees(key)), prefix, separator)
    };
    let (index, names) = request.read_store(|state| prefix_index(state, request.rights(), prefix), copy).await?;
    if names.is_empty() && !prefix.is_empty() {
        return Ok(Reply::empty(404).with_index(index));
    }
    let bytes = names.iter().map(String::len).sum();
    Ok(request.large_json(bytes, names).await?.with_index(index))
}

/// Returns the index of the keys below `prefix`. Those of other projects do not change it.
fn prefix_index(state: &State, rights: &Rights, prefix: &str) -> u64 {
    let is_own = |project: &String| confinement::resolve(project, confinement::Reference::KeyPrefix, prefix).is_ok();
    if rights.mesh.is_some() || rights.projects.keys().any(is_own) {
        return state.prefix_index(prefix);
    }
    let of_project = |project: &String| {
        let below = SEPARATORS.map(|separator| state.prefix_index(&format!("{project}{separator}")));
        below.into_iter().chain([state.key_index(project)])
    };
    rights.projects.keys().flat_map(of_project).max().unwrap_or(0)
}

/// Cuts each of the sorted `keys` after the first separator that follows `prefix`.
fn names<'a>(keys: impl Iterator<Item = &'a str>, prefix: &str, separator: Option<&str>) -> Vec<String> {
    let cut = |key: &'a str| {
        let end = separator.and_then(|separator| Some(key[prefix.len()..].find(separator)? + separator.len()));
        end.map_or(key, |end| &key[..prefix.len() + end])
    };
    let mut names: Vec<&str> = keys.map(cut).collect();
    names.dedup();
    names.into_iter().map(str::to_owned).collect()
}

pub(crate) async fn put(request: Request) -> Answer {
    let key = request.name("key name")?;
    let query = &request.query;
    refuse_conflicts(query, &["cas", "acquire", "release"])?;
    let content = Content { value: request.body.to_vec(), flags: number(query, "flags")?.unwrap_or(0) };
    let session = |name| query.get(name).ok_or_else(|| Error::new(500, "missing session"));
    let verb = if let Some(index) = number(query, "cas")? {
        Verb::Cas(content, index)
    } else if query.has("acquire") {
        Verb::Lock(content, parse_session(session("acquire")?)?)
    } else if query.has("release") {
        let Ok(id) = session("release")?.parse() else { return Ok(request.json(&false)) };
        Verb::Unlock(content, id)
    } else {
        Verb::Set(content)
    };
    change(&request, key, verb).await
}

pub(crate) async fn delete(request: Request) -> Answer {
    refuse_conflicts(&request.query, &["recurse", "cas"])?;
    if request.query.has("recurse") {
        return change(&request, &request.rest, Verb::DeleteTree).await;
    }
    let key = request.name("key name")?;
    change(&request, key, number(&request.query, "cas")?.map_or(Verb::Delete, Verb::DeleteCas)).await
}

async fn change(request: &Request, key: &str, verb: Verb) -> Answer {
    let outcome = request.change_store(Command::Key(KeyOperation { key: key.to_owned(), verb })).await?;
    Ok(request.json(&(outcome == Outcome::Done(true))))
}

/// Parses a number. An empty `?cas=` is an error, because it must not become a plain write.
fn number(query: &Query, name: &str) -> Result<Option<u64>, Error> {
    let parse = |text: &str| {
        text.parse().map_err(|_| Error::new(500, format!("strconv.ParseUint: parsing {text:?}: invalid syntax")))
    };
    query.all(name).next().map(parse).transpose()
}

fn refuse_conflicts(query: &Query, exclusive: &[&str]) -> Result<(), Error> {
    let given = query.pairs().filter(|(name, _)| exclusive.contains(name));
    let mut given: Vec<String> = given.map(|(name, value)| format!("{name}={value}")).collect();
    given.sort();
    if given.len() > 1 { Err(Error::bad_request(format!("Conflicting flags: {}", given.join("&")))) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_end_at_the_first_separator_after_the_prefix() {
        let keys = ["a/", "a/b", "a/c/d", "a/c/e/f", "a/ü/"];
        assert_eq!(names(keys.into_iter(), "a/", Some("/")), ["a/", "a/b", "a/c/", "a/ü/"]);
        assert_eq!(names(keys.into_iter(), "", Some("/")), ["a/"]);
        assert_eq!(names(keys.into_iter(), "a", None), keys);
    }

    #[test]
    fn a_condition_is_never_dropped() {
        assert!(number(&Query::decode("cas=").unwrap(), "cas").is_err());
        assert_eq!(number(&Query::decode("flags=18446744073709551615").unwrap(), "flags"), Ok(Some(u64::MAX)));
        let error = refuse_conflicts(&Query::decode("recurse&cas=1").unwrap(), &["recurse", "cas"]).unwrap_err();
        assert_eq!(error.text, "Conflicting flags: cas=1&recurse=");
    }
}
