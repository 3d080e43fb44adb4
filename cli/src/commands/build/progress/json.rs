//! Progress as JSON lines in the form of BuildKit's `SolveStatus`, which docker compose reads.

use super::task::{Status, Style, Task, warning_line};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use builder::error::Diagnostic;
use builder::progress::Outcome;
use kernel::time::now;
use serde_json::{Value, json};
use std::sync::LazyLock;
use std::time::Instant;
use text::time::rfc3339;

pub(super) struct Json;

impl Style for Json {
    fn started(&mut self, task: &Task) -> Vec<u8> {
        line("vertexes", vertex(task))
    }

    fn output(&mut self, task: &Task, is_stderr: bool, bytes: &[u8]) -> Vec<u8> {
        let stream = 1 + u8::from(is_stderr);
        let data = STANDARD.encode(bytes);
        line(
            "logs",
            json!({"vertex": digest(task.number), "stream": stream, "data": data, "timestamp": time(Instant::now())}),
        )
    }

    fn status(&mut self, task: &Task, status: &Status) -> Vec<u8> {
        let now = time(Instant::now());
        let mut value = json!({
            "id": status.text, "vertex": digest(task.number), "current": status.done,
            "total": status.total.unwrap_or(0), "timestamp": now, "started": time(status.started),
        });
        if status.is_complete() {
            value["completed"] = now.into();
        }
        line("statuses", value)
    }

    fn finished(&mut self, task: &Task, outcome: Outcome<'_>, _result: &str) -> Vec<u8> {
        let mut value = vertex(task);
        value["completed"] = time(Instant::now()).into();
        match outcome {
            Outcome::Done => {}
            Outcome::Cached => value["cached"] = true.into(),
            Outcome::Skipped => value["name"] = format!("{} (skipped)", task.title).into(),
            // Readers recognize a cancelled step by this text.
            Outcome::Cancelled => value["error"] = "context canceled".into(),
            Outcome::Failed(reason) => value["error"] = reason.into(),
        }
        line("vertexes", value)
    }

    fn warning(&mut self, file: &str, diagnostic: &Diagnostic) -> Vec<u8> {
        let text = warning_line(file, diagnostic);
        let short = STANDARD.encode(text.trim_start_matches("WARN: "));
        // Readers drop a warning without a known vertex, so it goes to the first task.
        line("warnings", json!({"vertex": digest(1), "level": 1, "short": short}))
    }
}

fn line(kind: &str, item: Value) -> Vec<u8> {
    format!("{}\n", json!({kind: [item]})).into_bytes()
}

fn vertex(task: &Task) -> Value {
    json!({"digest": digest(task.number), "name": task.title, "started": time(task.started)})
}

fn digest(number: usize) -> String {
    format!("sha256:{number:064x}")
}

/// Formats an instant. One instant always gives one text: readers take a vertex with another start
/// time for a second run.
fn time(instant: Instant) -> String {
    static ORIGIN: LazyLock<(Instant, u64)> = LazyLock::new(|| (Instant::now(), now()));
    let nanos = |from: Instant, to: Instant| u64::try_from((to - from).as_nanos()).unwrap_or(0);
    rfc3339((ORIGIN.1 + nanos(ORIGIN.0, instant)).saturating_sub(nanos(instant, ORIGIN.0)))
}
