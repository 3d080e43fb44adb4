//! The steps that all receivers of deltas share: the list of bases, the check, and the workers.

use super::{Earlier, Header, Layer, Scratch, Whole};
use crate::store::{ImageRecord, Store};
use oci::{Digest, Reference};
use std::fs::File;
use std::io::{BufReader, Seek as _};
use std::time::Duration;
use tokio::sync::Semaphore;

/// Bounds the deltas in work in this process. Each takes up to 350 MB.
static WORKERS: Semaphore = Semaphore::const_new(2);

/// Runs `work` on one of the [`WORKERS`], and ends it after the time `within`.
pub(crate) async fn work<T: Send + 'static>(
    store: &Store,
    within: Duration,
    work: impl FnOnce(&Scratch) -> Result<T, Whole> + Send + 'static,
) -> Result<T, Whole> {
    let work = async {
        let permit = WORKERS.acquire().await.expect("the semaphore is never closed");
        Scratch::in_store(store).spawn(move |scratch| (work(scratch), permit).0).await
    };
    let late = |_| Whole::Failed("this host is too busy to work on it".to_owned());
    tokio::time::timeout(within, work).await.map_err(late)?
}

/// Lists the stored images for which `is_base` holds: the one called `name` first, then the newest.
pub(crate) fn earlier_images(
    store: &Store,
    name: &Reference,
    is_base: impl Fn(&ImageRecord) -> bool,
) -> Result<Vec<Earlier>, Whole> {
    let mut images = store.images().map_err(Whole::failed)?;
    images.retain(is_base);
    images.sort_by_key(|image| image.names.contains(name));
    let earlier = images.iter().rev().map(|image| image.layers.iter().map(Layer::from).collect());
    Ok(earlier.map(|layers| Earlier { platform: None, layers }).collect())
}

/// Returns the bases of a downloaded delta. Fails unless it is the one that was requested. With
/// other bases, its source could test guesses about the other blobs of the receiver.
pub(crate) fn check_header(mut delta: &File, target: Layer, bases: &[Digest]) -> Result<Vec<Digest>, Whole> {
    delta.rewind()?;
    let header = Header::read(&mut BufReader::new(delta))?;
    if header.target != target || header.bases.iter().any(|base| !bases.contains(base)) {
        return Err(Whole::Failed("its source sent a delta of other blobs".to_owned()));
    }
    Ok(header.bases)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn a_delta_with_another_target_or_base_is_not_passed_on() {
        let [new, old, private] = [b"new", b"old", b"own"].map(|text| Digest::sha256(text));
        let target = Layer { digest: new, size: 3 };
        let is_accepted = |digest: Digest, base: Digest| {
            let mut file = tempfile::tempfile().unwrap();
            let header = serde_json::json!({"target": Layer { digest, size: 3 }, "bases": [base], "method": "plain"});
            writeln!(file, "shoal-delta 1\n{header}").unwrap();
            check_header(&file, target, &[old]).is_ok()
        };
        assert!(is_accepted(new, old) && !is_accepted(new, private) && !is_accepted(private, old));
    }
}
