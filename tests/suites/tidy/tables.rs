//! Keeps untyped access to the replicated tables out of the features.

use super::{code, is_test, none, sources};

const UNTYPED: &[&str] =
    &["mesh.watch(", ".watch(Table::", "body.parse", "Body::parse", "Body::json(", "Key::global", "Key::owned"];
/// Besides `base`, these pass on the rows of any table unread: to watching clients and to workers.
const EXEMPT: &[&str] = &["node/base/", "/operation/src/feed.rs", "/workers/copies.rs", "/workers/follow.rs"];

#[test]
fn features_use_tables_through_records() {
    let mut found = Vec::new();
    for (name, text) in &sources() {
        if name.starts_with("node/") && !is_test(name) && !EXEMPT.iter().any(|part| name.contains(part)) {
            let shipped = code(text).take_while(|(_, line)| !line.ends_with("mod tests {"));
            let lines = shipped.filter(|(_, line)| UNTYPED.iter().any(|call| line.contains(call)));
            found.extend(lines.map(|(number, line)| format!("{name}:{number}: {}", line.trim())));
        }
    }
    none("declare a `Record` of `base::tables`, and use its methods", &found);
}
