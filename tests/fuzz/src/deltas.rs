//! Fuzz targets for the readers of the parts of a delta.

use crate::class;
use std::io::{self, Read as _};

/// Maximum size of an output. The caller of each reader has such a limit.
const OUTPUT_MAX: usize = 1 << 20;

/// The text that patches copy from, and that recipes compress.
fn text() -> Vec<u8> {
    (0..600u32).flat_map(|number| format!("line {} of {}\n", number * number % 97, number / 8).into_bytes()).collect()
}

fn outcome(result: io::Result<()>) -> String {
    result.map_or_else(|error| class("refused", &error.to_string()), |()| "accepted".to_owned())
}

/// Applies a patch. Mutations rarely pass zstd's checksum, so the input is also read as the four
/// plain streams of a patch, each with a length of one byte.
pub(crate) fn patch(bytes: &[u8]) -> String {
    let base = text();
    let apply = |mut patch: &[u8]| {
        let mut patched = delta::Patched::new(&base, &mut patch).take(OUTPUT_MAX as u64);
        outcome(io::copy(&mut patched, &mut io::sink()).map(drop))
    };
    let mut packed = b"shdf\x01".to_vec();
    push_number(&mut packed, base.len());
    let (length, mut rest) = bytes.split_first().unwrap_or((&0, &[]));
    push_number(&mut packed, usize::from(*length));
    for _ in 0..4 {
        let (length, tail) = rest.split_first().unwrap_or((&0, &[]));
        let (stream, tail) = tail.split_at(tail.len().min(usize::from(*length)));
        let frame = if stream.is_empty() { Vec::new() } else { zstd::bulk::compress(stream, 1).expect("it fits") };
        push_number(&mut packed, frame.len());
        packed.extend(frame);
        rest = tail;
    }
    push_number(&mut packed, 1);
    format!("{} | {}", apply(bytes), apply(&packed))
}

/// Appends a number as LEB128.
fn push_number(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    out.push(number.to_le_bytes()[0]);
}

/// Rebuilds a gzip blob from a recipe.
pub(crate) fn recipe(bytes: &[u8]) -> String {
    outcome(deflate::rebuild(bytes, &mut text().as_slice(), &mut vec![0; OUTPUT_MAX].as_mut_slice()))
}

/// Reads the input as tokens, and as a gzip blob, which its tokens and its recipe must give back.
pub(crate) fn tokens(bytes: &[u8]) -> String {
    let contracted = deflate::contract(&mut &*bytes, &mut vec![0; OUTPUT_MAX].as_mut_slice());
    let mut tokens = Vec::new();
    let expanded = deflate::expand(&mut &*bytes, &mut tokens);
    if expanded.is_ok() {
        let mut blob = Vec::new();
        deflate::contract(&mut tokens.as_slice(), &mut blob).expect("the tokens of a blob are valid");
        assert!(blob == bytes, "the tokens give another blob");
    }
    let recipe = deflate::recipe(&mut io::Cursor::new(bytes)).expect("reading memory succeeds");
    if let Some(recipe) = &recipe {
        let (mut plain, _) = image::layer::compression::plain(bytes).expect("reading memory succeeds");
        let mut blob = Vec::new();
        deflate::rebuild(recipe, &mut plain, &mut blob).expect("the recipe of a blob is valid");
        assert!(blob == bytes, "the recipe gives another blob");
    }
    format!("{} | {} | {}", outcome(contracted), outcome(expanded), recipe.is_some())
}
