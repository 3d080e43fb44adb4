//! Turns the events of a build into the messages of docker's classic builder.

use builder::host::Built;
use builder::progress::{Event, Outcome, Progress, TaskId};
use kernel::sync::locked;
use oci::Reference;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::Mutex;
use std::sync::mpsc::SyncSender;

/// Sends the messages of one build into a queue. `None` marks the end.
pub(super) struct Messages {
    sender: SyncSender<Option<Value>>,
    is_quiet: bool,
    /// The running steps of the Dockerfile, each with the start of a character that its next output
    /// completes.
    steps: Mutex<HashMap<TaskId, Vec<u8>>>,
}

impl Messages {
    pub(super) fn new(sender: SyncSender<Option<Value>>, is_quiet: bool) -> Self {
        Self { sender, is_quiet, steps: Mutex::default() }
    }

    pub(super) fn end(&self) {
        self.sender.send(None).ok();
    }

    fn message(&self, event: Event<'_>) -> Option<Value> {
        let mut steps = locked(&self.steps);
        let text = match event {
            Event::Started { task, name, .. } => {
                let (label, instruction) = name.strip_prefix('[')?.split_once("] ")?;
                let position = label.rsplit(' ').next().filter(|word| word.contains('/'))?;
                steps.insert(task, Vec::new());
                format!("Step {position} : {instruction}\n")
            }
            Event::Output { task, bytes, .. } => whole_characters(steps.get_mut(&task)?, bytes),
            Event::Status { text, done, total, .. } => {
                let id = text.strip_prefix("sha256:")?.get(..12)?;
                return Some(
                    json!({"status": "Downloading", "id": id, "progressDetail": {"current": done, "total": total}}),
                );
            }
            Event::Finished { task, outcome, result } => match (steps.remove(&task)?, outcome) {
                (_, Outcome::Cached) => " ---> Using cache\n".to_owned(),
                (_, Outcome::Done) if !result.is_empty() => format!(" ---> {result}\n"),
                _ => return None,
            },
            Event::Warning { file: "", diagnostic, .. } => format!("[Warning] {}\n", diagnostic.message),
            Event::Warning { file, diagnostic, .. } => {
                format!("[Warning] {file}:{}: {}\n", diagnostic.location.line, diagnostic.message)
            }
        };
        Some(json!({"stream": text}))
    }
}

impl Progress for Messages {
    fn event(&self, event: Event<'_>) {
        if let Some(message) = self.message(event).filter(|_| !self.is_quiet) {
            // An error means that the client has left, which cancels the build.
            self.sender.send(Some(message)).ok();
        }
    }
}

/// Drops the events of the upload, during which no response has begun.
pub(super) struct Silent;

impl Progress for Silent {
    fn event(&self, _: Event<'_>) {}
}

/// Returns the text of `pending` and `bytes`, and leaves an incomplete last character in `pending`.
fn whole_characters(pending: &mut Vec<u8>, bytes: &[u8]) -> String {
    pending.extend_from_slice(bytes);
    let tail = pending.utf8_chunks().last().map_or(&[][..], |chunk| chunk.invalid());
    let is_incomplete = std::str::from_utf8(tail).is_err_and(|error| error.error_len().is_none());
    let rest = pending.split_off(pending.len() - if is_incomplete { tail.len() } else { 0 });
    String::from_utf8_lossy(&std::mem::replace(pending, rest)).into_owned()
}

/// Returns the last messages of a build. Libraries read the id from `Successfully built`.
pub(super) fn success(built: &Built, tags: &[Reference], is_quiet: bool) -> Vec<Value> {
    let Some(id) = built.image_id else { return Vec::new() };
    if is_quiet {
        return vec![json!({"stream": format!("{id}\n")})];
    }
    let tagged = tags.iter().map(|tag| json!({"stream": format!("Successfully tagged {}\n", tag.familiar())}));
    let built = [json!({"aux": {"ID": id}}), json!({"stream": format!("Successfully built {}\n", id.short())})];
    built.into_iter().chain(tagged).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_character_that_is_split_between_two_outputs_stays_whole() {
        let mut pending = Vec::new();
        assert_eq!(whole_characters(&mut pending, b"a\xff\xe2\x82"), "a\u{fffd}");
        assert_eq!(whole_characters(&mut pending, b"\xacb"), "€b");
        assert!(pending.is_empty());
    }
}
