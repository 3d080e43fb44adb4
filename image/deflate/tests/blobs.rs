//! Takes gzip blobs apart and rebuilds them, and feeds damaged input to all four functions.
//!
//! The blobs in `data/` hold one generated tar of 2,211,840 bytes. It has words, zeros, random
//! bytes and periodic text, with words around each MiB and repetitions at the greatest distance.

use std::io::{self, Cursor, ErrorKind, Read, Seek, SeekFrom, Write};

use flate2::read::GzDecoder;
use flate2::{Compression, Crc, GzBuilder};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

/// `docker push` of dockerd 20.10.24, built with Go 1.19.8.
const DOCKERD: &[u8] = include_bytes!("data/dockerd.gz");
/// `crane append` of crane 0.21.6.
const CRANE: &[u8] = include_bytes!("data/crane.gz");
/// `skopeo copy` of Debian 12's skopeo 1.9.3.
const SKOPEO: &[u8] = include_bytes!("data/skopeo.gz");
/// pgzip 1.2.6 with klauspost/compress 1.20.0, at the default level.
const PGZIP: &[u8] = include_bytes!("data/pgzip.gz");
/// `compress/gzip` of Go 1.27.3, at the default level.
const GO_1_27: &[u8] = include_bytes!("data/go-1.27.gz");

const HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 255];
/// The header bits of a last block with the fixed codes.
const LAST_FIXED_BLOCK: u8 = 0b011;

/// Also pins the recipe by its checksum, because published recipes must stay readable.
fn assert_rebuilds(blob: &[u8], search: u8, checksum: u32) {
    let recipe = recipe(blob).expect("a known search");
    assert!(rebuild(&recipe, &inflate(blob)).unwrap() == blob);
    assert_eq!((recipe[1], crc(&recipe).sum()), (search, checksum));
    assert!(contract(&expand(blob).unwrap()).unwrap() == blob);
}

#[test]
fn a_blob_of_dockerd_is_rebuilt() {
    assert_rebuilds(DOCKERD, 0, 0x2e9a_9207);
}

#[test]
fn a_blob_of_crane_is_rebuilt() {
    assert_rebuilds(CRANE, 1, 0x68f7_4581);
}

#[test]
fn a_blob_of_skopeo_is_rebuilt() {
    assert_rebuilds(SKOPEO, 2, 0xe8af_b23d);
}

#[test]
fn a_blob_of_a_recent_pgzip_is_rebuilt() {
    assert_rebuilds(PGZIP, 2, 0xe2bc_4f0b);
}

#[test]
fn a_blob_of_go_1_27_is_rebuilt() {
    assert_rebuilds(GO_1_27, 3, 0x8795_3799);
}

#[test]
fn wrong_searches_read_only_the_start_of_a_blob() {
    let text = [&inflate(CRANE)[..100_000], &noise(2 << 20, 256)].concat();
    let blob = compress(&text, 6);
    let mut reader = Failing { content: Cursor::new(&blob), limit: 256 << 10 };
    assert_eq!(deflate::recipe(&mut reader).unwrap(), None);
}

#[test]
fn only_one_valid_member_has_a_recipe() {
    let blob = searched(b"abcdefgh abcdefgh", 0);
    assert!(recipe(&blob).is_some());
    let mut wrong_checksum = blob.clone();
    wrong_checksum[blob.len() - 8] ^= 1;
    for other in [&wrong_checksum, &blob.repeat(2), &[&blob[..], &[0]].concat(), &blob[..blob.len() - 1], b"", b"tar"] {
        assert_eq!(recipe(other), None);
    }
}

#[test]
fn a_plain_text_of_another_length_is_refused() {
    let recipe = fixed_recipe(b"abcd", 0);
    assert_eq!(rebuild(&recipe, b"abc").unwrap_err().kind(), ErrorKind::UnexpectedEof);
    assert_eq!(rebuild(&recipe, b"abcde").unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn unknown_versions_and_searches_are_refused() {
    assert_eq!(rebuild(&[2, 0], b"").unwrap_err().to_string(), "format version 2 is not supported");
    assert_eq!(rebuild(&[1, 200], b"").unwrap_err().to_string(), "search 200 is not known");
    assert_eq!(contract(&[2]).unwrap_err().to_string(), "format version 2 is not supported");
}

#[test]
fn tokens_keep_odd_padding_and_both_encodings_of_length_258() {
    let records: [&[u8]; 9] = [
        &[1],
        &HEADER,
        &[0, 0b10101, 1, 0, b'a'],
        &[LAST_FIXED_BLOCK, 1, b'b'],
        &[127, 0, 0],
        &[128, 1, 255],
        &[0, 0b11],
        &trailer(&[&b"a"[..], &[b'b'; 517]].concat()),
        b"trailing",
    ];
    let blob = contract(&records.concat()).unwrap();
    assert_eq!(inflate(&blob).len(), 518);
    assert_eq!(expand(&blob).unwrap(), records.concat());
}

#[test]
fn an_empty_run_of_literals_is_refused() {
    let records: [&[u8]; 5] = [&[1], &HEADER, &[LAST_FIXED_BLOCK, 126, 0, 0], &[0, 0], &trailer(b"")];
    assert_eq!(contract(&records.concat()).unwrap_err().to_string(), "a Huffman code or its symbol is not defined");
}

#[test]
fn tokens_keep_long_runs_of_literals() {
    for length in [125, 126, 65_535, 65_536, 140_000] {
        let text = noise(length, 256);
        let mut recipe = fixed_recipe(&text, 1);
        // Clear the flag that says that the block has matches.
        recipe[HEADER.len() + 7] = 0;
        let blob = rebuild(&recipe, &text).unwrap();
        assert!(contract(&expand(&blob).unwrap()).unwrap() == blob, "{length}");
    }
}

#[test]
fn errors_of_readers_and_writers_pass_through() {
    let failing = |content, limit| Failing { content: Cursor::new(content), limit };
    let text = noise(1000, 4);
    let blob = searched(&text, 0);
    let recipe = fixed_recipe(&text, 0);
    let tokens = expand(&blob).unwrap();
    let results = [
        deflate::recipe(&mut failing(&blob, 100)).map(drop),
        deflate::rebuild(&recipe, &mut failing(&text, 100), &mut io::sink()),
        deflate::rebuild(&recipe, &mut &text[..], &mut failing(&text, 0)),
        deflate::expand(&mut failing(&blob, 100), &mut io::sink()),
        deflate::expand(&mut &blob[..], &mut failing(&text, 0)),
        deflate::contract(&mut failing(&tokens, 100), &mut io::sink()),
        deflate::contract(&mut &tokens[..], &mut failing(&text, 0)),
    ];
    for result in results {
        assert_eq!(result.unwrap_err().to_string(), "the disk failed");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn each_search_encodes_any_text(text in text(40_000), search in 0..4_u8) {
        let blob = searched(&text, search);
        prop_assert!(inflate(&blob) == text);
        prop_assert!(rebuild(&recipe(&blob).expect("a known search"), &text)? == blob);
    }

    #[test]
    fn tokens_keep_any_members(members in vec((text(10_000), 0..10_u32), 1..4), tail in vec(0..31_u8, 0..9)) {
        let blob: Vec<u8> = members.iter().flat_map(|(text, level)| compress(text, *level)).chain(tail).collect();
        prop_assert!(contract(&expand(&blob)?)? == blob);
    }
}

proptest! {
    #[test]
    fn a_damaged_blob_is_kept_or_refused(text in text(300), level in 0..10_u32, damage in damage()) {
        let blob = damage.apply(compress(&text, level));
        match expand(&blob) {
            Ok(tokens) => prop_assert!(contract(&tokens)? == blob),
            Err(error) => prop_assert!(is_refusal(&error), "{error}"),
        }
        if let Some(recipe) = recipe(&blob) {
            prop_assert!(rebuild(&recipe, &inflate(&blob))? == blob);
        }
    }

    #[test]
    fn damaged_tokens_never_panic(text in text(300), level in 0..10_u32, damage in damage()) {
        let tokens = damage.apply(expand(&compress(&text, level))?);
        prop_assert!(contract(&tokens).err().is_none_or(|error| is_refusal(&error)));
    }

    #[test]
    fn damaged_recipes_never_panic(text in text(300), search in 0..4_u8, damage in damage()) {
        let recipe = damage.apply(fixed_recipe(&text, search));
        prop_assert!(rebuild(&recipe, &text).err().is_none_or(|error| is_refusal(&error)));
    }
}

fn recipe(blob: &[u8]) -> Option<Vec<u8>> {
    deflate::recipe(&mut Cursor::new(blob)).unwrap()
}

fn rebuild(recipe: &[u8], mut plain: &[u8]) -> io::Result<Vec<u8>> {
    let mut blob = Vec::new();
    deflate::rebuild(recipe, &mut plain, &mut blob).map(|()| blob)
}

fn expand(mut blob: &[u8]) -> io::Result<Vec<u8>> {
    let mut tokens = Vec::new();
    deflate::expand(&mut blob, &mut tokens).map(|()| tokens)
}

fn contract(mut tokens: &[u8]) -> io::Result<Vec<u8>> {
    let mut blob = Vec::new();
    deflate::contract(&mut tokens, &mut blob).map(|()| blob)
}

fn is_refusal(error: &io::Error) -> bool {
    [ErrorKind::InvalidData, ErrorKind::UnexpectedEof].contains(&error.kind())
}

/// Returns a blob with the matches of a search in one block.
fn searched(text: &[u8], search: u8) -> Vec<u8> {
    rebuild(&fixed_recipe(text, search), text).unwrap()
}

fn fixed_recipe(text: &[u8], search: u8) -> Vec<u8> {
    [&[1, search][..], &HEADER, &[LAST_FIXED_BLOCK], &text.len().to_le_bytes()[..4], &[1, 0], &trailer(text)].concat()
}

fn trailer(text: &[u8]) -> Vec<u8> {
    let crc = crc(text);
    [crc.sum().to_le_bytes(), crc.amount().to_le_bytes()].concat()
}

fn crc(bytes: &[u8]) -> Crc {
    let mut crc = Crc::new();
    crc.update(bytes);
    crc
}

fn compress(text: &[u8], level: u32) -> Vec<u8> {
    let builder = GzBuilder::new().extra([1, 0, 2]).filename("name").comment("comment");
    let mut encoder = builder.write(Vec::new(), Compression::new(level));
    encoder.write_all(text).unwrap();
    encoder.finish().unwrap()
}

fn inflate(blob: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    GzDecoder::new(blob).read_to_end(&mut text).unwrap();
    text
}

/// Returns pseudo-random bytes with this many different values.
fn noise(length: usize, values: u64) -> Vec<u8> {
    let mut state = length as u64;
    let next = |_| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        u8::try_from((state >> 40) % values).unwrap()
    };
    (0..length).map(next).collect()
}

/// Generates a few parts of noise, each repeated up to three times.
fn text(part_size: usize) -> impl Strategy<Value = Vec<u8>> {
    let part =
        (0..part_size, 0..9_u32, 1..4_usize).prop_map(|(size, bits, count)| noise(size, 2_u64.pow(bits)).repeat(count));
    vec(part, 0..5).prop_map(|parts| parts.concat())
}

#[derive(Debug)]
struct Damage {
    changes: Vec<(Index, u8)>,
    cut: Option<Index>,
}

impl Damage {
    fn apply(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        for (index, value) in &self.changes {
            *index.get_mut(&mut bytes) = *value;
        }
        bytes.truncate(self.cut.map_or(usize::MAX, |cut| cut.index(bytes.len())));
        bytes
    }
}

fn damage() -> impl Strategy<Value = Damage> {
    let cut = proptest::option::weighted(0.2, any::<Index>());
    (vec(any::<(Index, u8)>(), 1..4), cut).prop_map(|(changes, cut)| Damage { changes, cut })
}

/// Fails on each write, and on each read that passes `limit`. Its error has the kind of a refusal.
struct Failing<'a> {
    content: Cursor<&'a Vec<u8>>,
    limit: u64,
}

impl Read for Failing<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.content.read(buffer)?;
        if self.content.position() > self.limit { self.write(&[]) } else { Ok(count) }
    }
}

impl Seek for Failing<'_> {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        self.content.seek(position)
    }
}

impl Write for Failing<'_> {
    fn write(&mut self, _: &[u8]) -> io::Result<usize> {
        Err(io::Error::new(ErrorKind::InvalidData, "the disk failed"))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
