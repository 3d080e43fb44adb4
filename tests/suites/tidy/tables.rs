//! Keeps untyped access to the replicated tables out of the features, and rows from outlasting
//! their owners.

use super::{code, is_test, none, sources, words};

const UNTYPED: &[&str] =
    &["mesh.watch(", ".watch(Table::", "body.parse", "Body::parse", "Body::json(", "Key::global", "Key::owned"];

#[test]
fn features_use_tables_through_records() {
    let mut found = Vec::new();
    for (name, text) in &sources() {
        if name.starts_with("node/") && !is_test(name) && !name.starts_with("node/base/") {
            let shipped = code(text).take_while(|(_, line)| !line.ends_with("mod tests {"));
            let lines = shipped.filter(|(_, line)| UNTYPED.iter().any(|call| line.contains(call)));
            found.extend(lines.map(|(number, line)| format!("{name}:{number}: {}", line.trim())));
        }
    }
    none("declare a `Record` of `base::tables`, and use its methods", &found);
}

#[test]
fn the_collector_knows_each_record_that_belongs_to_a_row() {
    let files = sources();
    let (_, rest) = files["node/node/src/features.rs"].split_once("Collector::new(").expect("a node has a collector");
    let (arguments, _) = rest.split_once(']').expect("the collector gets a list");
    let mut owned = Vec::new();
    for (name, text) in &files {
        if !name.starts_with("node/") || is_test(name) || name == "node/base/src/collector.rs" {
            continue;
        }
        // The name of the last item. A function that builds such a record is never in the list.
        let mut item = "";
        for (number, line) in code(text).take_while(|(_, line)| !line.ends_with("mod tests {")) {
            item = words(line).skip_while(|word| !["static", "const", "fn"].contains(word)).nth(1).unwrap_or(item);
            if line.contains("Owner::Row") || line.contains("Owner::ByPrefix") {
                owned.push((item, format!("{name}:{number}: {item}")));
            }
        }
    }
    assert!(!owned.is_empty(), "the search finds no record");
    owned.retain(|(item, _)| words(arguments).all(|listed| listed != *item));
    let found = Vec::from_iter(owned.into_iter().map(|(_, place)| place));
    none("add the record to `collector` in node/node/src/features.rs", &found);
}
