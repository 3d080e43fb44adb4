//! Compares the size of our delta of two tars with those of casync and `zstd --patch-from`.

use crate::bench::figure::Figures;
use crate::shell::{Result, output};
use std::path::Path;

const PAIRS: [&str; 9] = ["debian", "pip", "pip-again", "npm", "go", "go-debug", "crane", "uv", "jar"];
/// The peers, with the goal for the geometric mean.
const PEERS: [(&str, f64); 2] = [("casync", 0.1), ("zstd", 0.8)];

/// Prints the bytes of our update file and of each peer, for the tars `$2` and `$3`.
const SCRIPT: &str = r#"rm -rf "$0" && mkdir "$0" && cd "$0" &&
    { command -v casync && command -v zstd || apt-get install -qq casync zstd; } >/dev/null &&
    { "$1" --root store import "$2" pair:1 && "$1" --root store import "$3" pair:2 &&
      "$1" --root store save --base pair:1 -o update pair:2; } >&2 && wc -c < update &&
    chunks() { casync make --store chunks "$1.caibx" "$2" >&2 && find chunks -type f -exec cat {} + | wc -c; } &&
    before=$(chunks old "$2") && echo $(($(chunks new "$3") - before + $(wc -c < new.caibx))) &&
    zstd -q -9 --patch-from "$2" -c "$3" | wc -c"#;

pub(super) fn run(shoal: &str, pairs: &Path, work: &Path, figures: &mut Figures) -> Result<()> {
    let mut means = [1.0; 3];
    for name in PAIRS {
        let [old, new] = ["old", "new"].map(|age| pairs.join(format!("{name}.{age}.tar")).display().to_string());
        let printed = output("sh", &["-c", SCRIPT, &work.to_string_lossy(), shoal, &old, &new])?;
        let sizes =
            Vec::from_iter(printed.split_whitespace().filter_map(|bytes| Some(bytes.parse::<f64>().ok()? / 1e6)));
        let sizes = <[f64; 3]>::try_from(sizes).map_err(|_| format!("{name}: these are not three sizes: {printed}"))?;
        for ((peer, _), theirs) in PEERS.iter().zip(&sizes[1..]) {
            figures.ratio(&format!("methods/{name}"), "MB", sizes[0], peer, *theirs, None);
        }
        means.iter_mut().zip(sizes).for_each(|(mean, size)| *mean *= size.powf(1.0 / PAIRS.len() as f64));
    }
    for ((peer, goal), theirs) in PEERS.iter().zip(&means[1..]) {
        figures.ratio("methods/mean", "MB", means[0], peer, *theirs, Some(*goal));
    }
    Ok(())
}
