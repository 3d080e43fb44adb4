//! Operations on keys, alone or as a transaction, with Consul's conditions and wording.

use crate::limits::{ENTRY_OVERHEAD, MAX_BYTES, MAX_KEYS, MAX_RESULTS};
use crate::{
    Content, Entry, FailedOperation, KeyOperation, Outcome, Refusal, SessionId, State, TransactionResult, Verb,
};

enum Failure {
    /// The operation's condition does not hold.
    Unmet(String),
    Refused(Refusal),
}

/// Collects the results of a transaction.
#[derive(Default)]
struct Results {
    entries: Vec<(String, Entry)>,
    size: usize,
    failed: Vec<FailedOperation>,
}

impl Results {
    fn add(&mut self, key: &str, entry: &Entry, with_value: bool) -> Result<(), Failure> {
        let value: &[u8] = if with_value { &entry.value } else { &[] };
        self.size += key.len() + value.len() + ENTRY_OVERHEAD;
        if self.size > MAX_RESULTS {
            let reason = format!("a transaction can return at most {MAX_RESULTS} bytes");
            return Err(Failure::Refused(Refusal::Invalid(reason)));
        }
        self.entries.push((key.to_owned(), Entry { value: value.to_vec(), ..*entry }));
        Ok(())
    }

    fn note(&mut self, position: usize, result: Result<(), Failure>) {
        let reason = match result {
            Ok(()) => return,
            Err(Failure::Unmet(reason)) => reason,
            Err(Failure::Refused(refusal)) => refusal.to_string(),
        };
        self.failed.push(FailedOperation { position, reason });
    }

    fn finish(self) -> TransactionResult {
        if self.failed.is_empty() { Ok(self.entries) } else { Err(self.failed) }
    }
}

/// The changes of one log entry, which can still be undone.
struct Changes<'a> {
    state: &'a mut State,
    index: u64,
    undo: Vec<(String, Option<Entry>)>,
}

impl Changes<'_> {
    fn run(&mut self, operation: KeyOperation, results: &mut Results) -> Result<(), Failure> {
        let KeyOperation { key, verb } = operation;
        let current = self.state.get(&key);
        let holder = current.and_then(|entry| entry.session);
        let modified = current.map(|entry| entry.modify_index);
        let acquisitions = current.map_or(0, |entry| entry.lock_index);
        let unmet = |action: &str, reason: &str| Err(Failure::Unmet(format!("failed to {action} key {key:?}{reason}")));
        let (content, lock_index, session) = match verb {
            Verb::Cas(_, index) if modified.unwrap_or(0) != index => {
                return unmet("set", ", index is stale");
            }
            Verb::Set(content) | Verb::Cas(content, _) => (content, 0, holder),
            Verb::Lock(..) if self.state.delayed_keys.contains_key(&key) => {
                return unmet("lock", " due to lock delay");
            }
            Verb::Lock(_, id) if self.state.session(id).is_none() => {
                return Err(Failure::Refused(Refusal::NoSession(id)));
            }
            Verb::Lock(content, id) => match holder {
                None => (content, acquisitions + 1, Some(id)),
                Some(holder) if holder == id => (content, acquisitions, Some(id)),
                Some(_) => return unmet("lock", ", lock is already held"),
            },
            Verb::Unlock(content, id) if holder == Some(id) => (content, acquisitions, None),
            Verb::Unlock(..) => {
                return unmet("unlock", ", lock isn't held, or is held by another session");
            }
            Verb::DeleteCas(index) if modified.is_some_and(|modified| modified != index) => {
                return unmet("delete", ", index is stale");
            }
            Verb::Delete | Verb::DeleteCas(_) => {
                self.delete(key);
                return Ok(());
            }
            Verb::DeleteTree => {
                let keys: Vec<String> = self.state.list(&key).map(|(key, _)| key.clone()).collect();
                keys.into_iter().for_each(|key| self.delete(key));
                return Ok(());
            }
            read => return self.state.inspect(&key, &read, results),
        };
        self.write(&key, content, lock_index, session).map_err(Failure::Refused)?;
        self.state.get(&key).map_or(Ok(()), |entry| results.add(&key, entry, false))
    }

    fn write(
        &mut self,
        key: &str,
        Content { value, flags }: Content,
        lock_index: u64,
        session: Option<SessionId>,
    ) -> Result<(), Refusal> {
        let keys = &mut self.state.keys;
        let current = keys.get(key);
        let create_index = current.map_or(self.index, |entry| entry.create_index);
        let modify_index = current.map_or(self.index, |entry| entry.modify_index);
        let entry = Entry { value, flags, create_index, modify_index, lock_index, session };
        if current == Some(&entry) {
            return Ok(());
        }
        if current.is_none() && keys.count() >= MAX_KEYS {
            return Err(Refusal::full(MAX_KEYS, "keys"));
        }
        let freed = current.map_or(0, |entry| key.len() + entry.value.len());
        if keys.bytes() + key.len() + entry.value.len() > MAX_BYTES + freed {
            return Err(Refusal::full(MAX_BYTES, "bytes"));
        }
        let former = keys.replace(key, Some(Entry { modify_index: self.index, ..entry }));
        self.undo.push((key.to_owned(), former));
        Ok(())
    }

    fn delete(&mut self, key: String) {
        if let Some(former) = self.state.keys.replace(&key, None) {
            self.undo.push((key, Some(former)));
        }
    }

    fn finish(self, keep: bool) {
        for (key, former) in self.undo.into_iter().rev() {
            if keep {
                self.state.keys.commit(key, self.index);
            } else {
                self.state.keys.replace(&key, former);
            }
        }
    }
}

impl State {
    pub(crate) fn operate(&mut self, index: u64, operation: KeyOperation) -> Outcome {
        let mut changes = Changes { state: self, index, undo: Vec::new() };
        let result = changes.run(operation, &mut Results::default());
        changes.finish(result.is_ok());
        match result {
            Ok(()) => Outcome::Done(true),
            Err(Failure::Unmet(_)) => Outcome::Done(false),
            Err(Failure::Refused(refusal)) => Outcome::Refused(refusal),
        }
    }

    pub(crate) fn transact(&mut self, index: u64, operations: Vec<KeyOperation>) -> Outcome {
        let mut changes = Changes { state: self, index, undo: Vec::new() };
        let mut results = Results::default();
        for (position, operation) in operations.into_iter().enumerate() {
            let result = changes.run(operation, &mut results);
            results.note(position, result);
        }
        changes.finish(results.failed.is_empty());
        Outcome::Transaction(results.finish())
    }

    /// Runs a transaction that only reads. An operation that writes makes it fail.
    pub fn read_transaction(&self, operations: &[KeyOperation]) -> TransactionResult {
        let mut results = Results::default();
        for (position, KeyOperation { key, verb }) in operations.iter().enumerate() {
            let result = self.inspect(key, verb, &mut results);
            results.note(position, result);
        }
        results.finish()
    }

    fn inspect(&self, key: &str, verb: &Verb, results: &mut Results) -> Result<(), Failure> {
        let text = |id: Option<SessionId>| id.map(|id| id.to_string()).unwrap_or_default();
        let reason = match (verb, self.get(key)) {
            (Verb::GetTree, _) => {
                return self.list(key).try_for_each(|(key, entry)| results.add(key, entry, true));
            }
            (Verb::Get, Some(entry)) => return results.add(key, entry, true),
            (Verb::Get, None) => format!("key {key:?} doesn't exist"),
            (Verb::CheckIndex(index), Some(entry)) if entry.modify_index != *index => {
                format!("failed index check for key {key:?}, current modify index {} != {index}", entry.modify_index)
            }
            (Verb::CheckSession(id), Some(entry)) if entry.session != *id => format!(
                "failed session check for key {key:?}, current session {:?} != {:?}",
                text(entry.session),
                text(*id)
            ),
            (Verb::CheckIndex(_) | Verb::CheckSession(_), Some(entry)) => {
                return results.add(key, entry, false);
            }
            (Verb::CheckIndex(_), None) => {
                format!("failed to check index, key {key:?} doesn't exist")
            }
            (Verb::CheckSession(_), None) => {
                format!("failed to check session, key {key:?} doesn't exist")
            }
            (Verb::CheckNotExists, Some(_)) => format!("key {key:?} exists"),
            (Verb::CheckNotExists, None) => return Ok(()),
            _ => format!("failed to change key {key:?} in a transaction that only reads"),
        };
        Err(Failure::Unmet(reason))
    }
}
