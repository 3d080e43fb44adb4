//! The CPU's model and features.

/// Prints the processor's name and the features that decide the speed of hashing and encryption.
pub(super) fn print() {
    let features = ["sha_ni", "aes", "avx2", "avx512f", "vaes"]
        .map(|feature| format!("{feature}={}", if has(feature) { "yes" } else { "no" }));
    println!("processor {:?} {}", field("model name").as_deref().unwrap_or("unknown"), features.join(" "));
}

/// Returns true if `/proc/cpuinfo` lists the flag `feature`.
pub(super) fn has(feature: &str) -> bool {
    field("flags").is_some_and(|flags| flags.split(' ').any(|flag| flag == feature))
}

fn field(name: &str) -> Option<String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim().to_owned()))
}
