//! Validation and generation of container names and ids.

use crate::error::EngineError;

/// Validates a container name by docker's rules.
pub fn check(name: &str) -> Result<(), EngineError> {
    if is_valid(name) {
        return Ok(());
    }
    Err(EngineError::Invalid(format!(
        "invalid container name {name:?}: only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed, with at least two characters"
    )))
}

/// Returns whether docker accepts a name: `[a-zA-Z0-9][a-zA-Z0-9_.-]+`.
fn is_valid(name: &str) -> bool {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    name.len() >= 2 && name.len() <= 253 && name.as_bytes()[0].is_ascii_alphanumeric() && name.bytes().all(good)
}

/// Generates a name such as `brave_tuna` from random bytes.
pub fn generate(random: [u8; 4]) -> String {
    let pick =
        |list: &[&'static str], high: u8, low: u8| list[usize::from(u16::from_be_bytes([high, low])) % list.len()];
    format!("{}_{}", pick(&MOODS, random[0], random[1]), pick(&FISH, random[2], random[3]))
}

const MOODS: [&str; 48] = [
    "agile", "amber", "bold", "brave", "breezy", "bright", "brisk", "calm", "candid", "clever", "coral", "cosmic",
    "crisp", "curious", "daring", "dapper", "eager", "earnest", "fearless", "fleet", "gentle", "glad", "golden",
    "happy", "hardy", "humble", "jolly", "keen", "kind", "lively", "lucid", "lucky", "mellow", "merry", "nimble",
    "noble", "patient", "placid", "proud", "quick", "quiet", "serene", "silver", "steady", "sunny", "swift", "tidy",
    "witty",
];

const FISH: [&str; 56] = [
    "anchovy",
    "angler",
    "barbel",
    "barracuda",
    "bass",
    "betta",
    "bleak",
    "blenny",
    "bonito",
    "bream",
    "brill",
    "burbot",
    "carp",
    "catfish",
    "char",
    "chub",
    "cod",
    "conger",
    "dace",
    "dorado",
    "eel",
    "flounder",
    "garfish",
    "goby",
    "grayling",
    "grouper",
    "gurnard",
    "haddock",
    "hake",
    "halibut",
    "herring",
    "ide",
    "lamprey",
    "ling",
    "loach",
    "mackerel",
    "marlin",
    "minnow",
    "mullet",
    "perch",
    "pike",
    "plaice",
    "pollock",
    "ray",
    "roach",
    "rudd",
    "salmon",
    "sardine",
    "seabass",
    "smelt",
    "sole",
    "sprat",
    "sturgeon",
    "tench",
    "trout",
    "tuna",
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_names_are_rejected() {
        for good in ["web", "a1", "web-1_x.y", "0a"] {
            assert!(is_valid(good), "{good}");
        }
        for bad in ["", "a", ".x", "-x", "a/b", "a b", "..", "ä1", "#x1"] {
            assert!(!is_valid(bad), "{bad}");
        }
        assert!(is_valid(&generate([1, 2, 3, 4])));
    }
}
