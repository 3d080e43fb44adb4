//! Tests of deltas between blobs in files, and of updates between stores.

use super::*;
use crate::archive::{load, save_update};
use crate::progress::Silent;
use crate::store::testing::{image, scratch};
use oci::Reference;

/// Returns about 300 KB of text, which differs in one line between versions.
fn text(seed: u8, version: u8) -> Vec<u8> {
    let line = |number: u32| {
        let hash = Digest::sha256(format!("{seed} {number}").as_bytes()).hex();
        if number == 2000 { format!("version {version}\n") } else { format!("{} and {}\n", &hash[..60], number % 7) }
    };
    (0..4500).flat_map(|number| line(number).into_bytes()).collect()
}

fn file(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    file
}

fn bases(blob: &[u8]) -> Bases {
    vec![(Digest::sha256(blob), file(blob))]
}

fn made(old: &[u8], new: &[u8]) -> Result<Vec<u8>, Whole> {
    let (_folder, store) = scratch();
    let delta = make(&Scratch::in_store(&store), Digest::sha256(new), &file(new), &bases(old))?;
    let mut bytes = Vec::new();
    rewound(&delta.file)?.read_to_end(&mut bytes)?;
    assert_eq!((Digest::sha256(&bytes), bytes.len() as u64), (delta.digest, delta.size));
    Ok(bytes)
}

fn applied(bases: &Bases, mut delta: &[u8]) -> io::Result<(Method, Vec<u8>)> {
    let (folder, store) = scratch();
    let header = Header::read(&mut delta)?;
    let mut blob = Vec::new();
    let outcome = apply(&Scratch::in_store(&store), &header, &mut delta, bases, &mut blob);
    assert_eq!(std::fs::read_dir(folder.path().join("tmp"))?.count(), 0);
    outcome.map(|()| (header.method, blob))
}

fn encoded(encoder: Encoder, level: Option<u8>, plain: &[u8]) -> Vec<u8> {
    let mut blob = Vec::new();
    encoder(&mut &*plain, &mut blob, level).unwrap();
    blob
}

#[test]
fn each_kind_of_blob_is_rebuilt_from_a_small_delta() {
    type Encode = fn(&[u8]) -> Vec<u8>;
    let kinds: [(Method, Encode); 5] = [
        (Method::Plain, <[u8]>::to_vec),
        (Method::Gzip, |plain| encoded(blocks::gzip, None, plain)),
        (Method::Zstd, |plain| encoded(blocks::zstd, None, plain)),
        (Method::Tokens, |plain| encoded(blocks::gzip, Some(9), plain)),
        (Method::Bytes, |plain| plain.chunks(9000).flat_map(|part| zstd::bulk::compress(part, 1).unwrap()).collect()),
    ];
    for (method, encode) in kinds {
        let [old, new] = [1, 2].map(|version| encode(&text(0, version)));
        let delta = made(&old, &new).unwrap();
        assert!(delta.len() < new.len() / 20, "{method:?}: {} of {} bytes", delta.len(), new.len());
        assert!(applied(&bases(&old), &delta).unwrap() == (method, new.clone()), "{method:?}");
        assert!(made(&old, &new).unwrap() == delta, "{method:?}: a second delta is the same");
    }
}

#[test]
fn an_unrelated_blob_gets_no_delta() {
    let [old, new] = [1, 2].map(|seed| encoded(blocks::gzip, None, &text(seed, 1)));
    assert_eq!(made(&old, &new), Err(Whole::LittleGain));
}

#[test]
fn a_damaged_delta_or_base_gives_an_error_or_the_right_blob() {
    let [old, new] = [1, 2].map(|version| text(0, version));
    let delta = made(&old, &new).unwrap();
    let right = bases(&old);
    for at in (0..delta.len()).rev().step_by(9) {
        let mut damaged = delta.clone();
        damaged[at] ^= 1;
        assert!(applied(&right, &damaged).ok().is_none_or(|(_, blob)| blob == new), "byte {at}");
        assert!(applied(&right, &delta[..at]).is_err(), "cut at {at}");
    }
    let error = applied(&Vec::new(), &delta).unwrap_err().to_string();
    assert!(error.contains("is missing"), "{error}");
    let error = applied(&vec![(right[0].0, file(&text(1, 1)))], &delta).unwrap_err().to_string();
    assert!(error.contains("other bytes"), "{error}");
}

#[test]
fn a_blob_cannot_expand_without_limit() {
    let zeros = zstd::bulk::compress(&vec![0; 1 << 20], 1).unwrap().repeat(100);
    let error = made(&zeros, &text(0, 1)).unwrap_err().to_string();
    assert!(error.contains("expands too much"), "{error}");
    let [old, new] = [1, 2].map(|version| text(0, version));
    let delta = made(&old, &new).unwrap();
    let mut rest = delta.as_slice();
    let mut header = Header::read(&mut rest).unwrap();
    header.target.size = 1 << 40;
    let huge = [format!("{FIRST_LINE}{}\n", serde_json::to_string(&header).unwrap()).as_bytes(), rest].concat();
    assert!(applied(&bases(&old), &huge).unwrap_err().to_string().contains("too large"));
}

#[test]
fn dropping_the_result_ends_the_work() {
    let (_folder, store) = scratch();
    let (sender, ended) = std::sync::mpsc::channel();
    drop(Scratch::in_store(&store).spawn(move |scratch| {
        let _ = sender.send(io::copy(&mut scratch.reader(io::repeat(0), u64::MAX), &mut io::sink()));
        Ok::<_, Whole>(())
    }));
    assert!(ended.recv_timeout(std::time::Duration::from_secs(60)).unwrap().is_err());
}

#[test]
fn no_work_goes_on_after_its_deadline() {
    let (_folder, store) = scratch();
    let [old, new] = [1, 2].map(|version| text(0, version));
    let mut late = Scratch::in_store(&store).timed(0);
    assert!(make(&late, Digest::sha256(&new), &file(&new), &bases(&old)).is_ok());
    late.deadline = Some(std::time::Instant::now());
    let error = make(&late, Digest::sha256(&new), &file(&new), &bases(&old)).unwrap_err().to_string();
    assert!(error.contains("took too long"), "{error}");
    assert!(delta::Base::read_exact_at(&late.watched(file(&old)), &mut [0], 0).is_err());
}

#[test]
fn a_recipe_is_a_frame_of_the_current_zstd_format() {
    let read = |frame: &[u8]| read_recipe(&mut [&(frame.len() as u64).to_le_bytes(), frame].concat().as_slice());
    assert_eq!(read(&zstd::bulk::compress(b"recipe", 1).unwrap()).unwrap(), b"recipe");
    assert_eq!(read(b"other").unwrap_err().to_string(), "its recipe is not a zstd frame");
}

#[test]
fn an_update_needs_its_base_and_gives_the_same_image() {
    let (_here, store) = scratch();
    let [old, new] = [1, 2].map(|version| {
        let name: Reference = format!("localhost/app:{version}").parse().unwrap();
        store.tag(&name, &image(&store, &text(0, version))).unwrap();
        store.image(&name).unwrap().unwrap()
    });
    let mut update = Vec::new();
    let saved = save_update(&store, &[(new.clone(), Vec::new())], &old, &mut update, &Silent).unwrap();
    assert!(update.len() < 15_000 && saved > 290_000, "{} bytes, {saved} saved", update.len());

    let (_there, other) = scratch();
    let error = load(&other, update.as_slice(), None).unwrap_err().to_string();
    assert!(error.contains("an update of localhost/app:1") && error.contains("that image first"), "{error}");
    // As after a pull, the other host has the base with compressed layers.
    let pulled = crate::compress::image(&other, &image(&other, &text(0, 1)), Default::default()).unwrap();
    other.tag(&old.names[0], &pulled).unwrap();
    std::fs::remove_file(other.layout().blob_path(&old.layers[0].digest)).unwrap();
    let mut damaged = update.clone();
    let patch = damaged.windows(10).position(|bytes| bytes == b"\"plain\"}\ns").unwrap() + 30;
    damaged[patch] ^= 1;
    let error = load(&other, damaged.as_slice(), None).unwrap_err().to_string();
    assert!(error.contains("copy the file again"), "{error}");
    assert_eq!(other.image(&new.names[0]).unwrap(), None);
    load(&other, update.as_slice(), None).unwrap();
    assert_eq!(other.image(&new.names[0]).unwrap().unwrap().target.digest, new.target.digest);
    assert!(other.verify_blob(&new.layers[0].digest).unwrap());
    other.forget(&pulled.digest).unwrap();
    std::fs::remove_file(other.layout().blob_path(&old.layers[0].digest)).unwrap();
    load(&other, update.as_slice(), None).expect("a second load needs no base");
}
