//! Reads the package headers in an rpm database.

use super::bytes::{Corrupt, TRUNCATED, big, little, slice};
use super::package::{PACKAGES_MAX, Package, TOO_MANY, clean};
use super::{berkeley, sqlite};

const NAME: usize = 1000;
const VERSION: usize = 1001;
const RELEASE: usize = 1002;
const EPOCH: usize = 1003;
const VENDOR: usize = 1011;
const LICENSE: usize = 1014;
const ARCHITECTURE: usize = 1022;
const SOURCE: usize = 1044;
/// The size of an entry in a header's index: tag, type, offset and count.
const ENTRY_BYTES: usize = 16;
const NDB_PAGE_BYTES: usize = 4096;
/// The size of a slot and of the prefix of a header, and the unit of offsets.
const NDB_BLOCK_BYTES: usize = 16;

/// Reads `rpmdb.sqlite`. `log` is the content of `rpmdb.sqlite-wal`, which is usually empty.
pub fn from_sqlite(data: &[u8], log: &[u8]) -> Result<Vec<Package>, Corrupt> {
    let mut all = Vec::new();
    sqlite::rows(data, log, "Packages", &mut |columns| add(&mut all, columns.get(1).ok_or(TRUNCATED)?))?;
    Ok(all)
}

/// Reads `Packages`, a Berkeley DB file.
pub fn from_berkeley(data: &[u8]) -> Result<Vec<Package>, Corrupt> {
    let mut all = Vec::new();
    // The one value of four bytes is the counter of package numbers.
    berkeley::values(data, &mut |value| if value.len() == 4 { Ok(()) } else { add(&mut all, value) })?;
    Ok(all)
}

/// Reads `Packages.db`, rpm's own format, which SUSE uses. A table of slots points to the headers.
pub fn from_ndb(data: &[u8]) -> Result<Vec<Package>, Corrupt> {
    if !data.starts_with(b"RpmP\0\0\0\0") {
        return Err(Corrupt("it is not an ndb file of version 0"));
    }
    let slots = slice(data, 0, little(data, 12, 4)?.saturating_mul(NDB_PAGE_BYTES))?;
    let mut all = Vec::new();
    let mut unused = data.len();
    // The file's header takes the place of two slots. A free slot has the package number 0.
    for slot in slots.chunks_exact(NDB_BLOCK_BYTES).skip(2).filter(|slot| slot[4..8] != [0; 4]) {
        let blob = data.get(little(slot, 8, 4)?.saturating_mul(NDB_BLOCK_BYTES)..).ok_or(TRUNCATED)?;
        let header = slice(blob, NDB_BLOCK_BYTES, little(blob, 12, 4)?)?;
        unused = unused.checked_sub(header.len()).ok_or(Corrupt("headers overlap"))?;
        add(&mut all, header)?;
    }
    Ok(all)
}

fn add(all: &mut Vec<Package>, header: &[u8]) -> Result<(), Corrupt> {
    let package = parse(header)?;
    // rpm stores trusted keys as packages of this name.
    if !package.name.is_empty() && package.name != "gpg-pubkey" {
        all.push(package);
    }
    if all.len() > PACKAGES_MAX { Err(TOO_MANY) } else { Ok(()) }
}

fn parse(header: &[u8]) -> Result<Package, Corrupt> {
    let index = slice(header, 8, big(header, 0, 4)?.saturating_mul(ENTRY_BYTES))?;
    let data = slice(header, 8 + index.len(), big(header, 4, 4)?)?;
    let find = |tag| {
        let entry = index.chunks_exact(ENTRY_BYTES).find(|entry| big(entry, 0, 4) == Ok(tag))?;
        data.get(big(entry, 8, 4).ok()?..)
    };
    let text = |tag| {
        let bytes = find(tag).unwrap_or_default().split(|byte| *byte == 0).next().unwrap_or_default();
        clean(&String::from_utf8_lossy(bytes))
    };
    Ok(Package {
        kind: "rpm",
        name: text(NAME),
        version: format!("{}-{}", text(VERSION), text(RELEASE)),
        epoch: find(EPOCH).and_then(|bytes| bytes.first_chunk().copied()).map(u32::from_be_bytes),
        architecture: text(ARCHITECTURE),
        source: text(SOURCE),
        supplier: text(VENDOR),
        license: text(LICENSE),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Small numbers make valid page types and page numbers likely.
    fn noise() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop_oneof![6 => Just(0), 3 => 0..16_u8, 1 => any::<u8>()], 2048)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn damaged_databases_cause_no_panic(mut data in noise(), mut log in noise(), kind in prop_oneof![Just(5), Just(13)]) {
            let _ = parse(&data);
            data[..18].copy_from_slice(b"SQLite format 3\0\x02\0");
            data[100] = kind;
            log.copy_within(16..24, 40);
            let _ = from_sqlite(&data, &[]);
            let _ = from_sqlite(&data, &log);
            data[12..24].copy_from_slice(b"\x61\x15\x06\0\0\0\0\0\0\x02\0\0");
            data[512 + 25] = 13;
            let _ = from_berkeley(&data);
            data[..16].copy_from_slice(b"RpmP\0\0\0\0\0\0\0\0\x01\0\0\0");
            let _ = from_ndb(&data.repeat(3));
        }
    }
}
