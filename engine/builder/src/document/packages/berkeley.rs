//! Reads the values of a little-endian Berkeley DB hash file, which rpm used before version 4.16.

use super::bytes::{Corrupt, Pages, TRUNCATED, little, slice};

const HASH_MAGIC: usize = 0x0006_1561;
const PAGE_HEADER_BYTES: usize = 26;
/// The types of sorted and unsorted hash pages.
const HASH_PAGES: [u8; 2] = [13, 2];
const INLINE_ITEM: u8 = 1;
const OVERFLOW_ITEM: u8 = 3;

/// Calls `visit` with each value.
pub(super) fn values(data: &[u8], visit: &mut dyn FnMut(&[u8]) -> Result<(), Corrupt>) -> Result<(), Corrupt> {
    if little(data, 12, 4)? != HASH_MAGIC {
        return Err(Corrupt("it is not a little-endian Berkeley DB hash file"));
    }
    let size = little(data, 20, 4)?;
    let mut pages = Pages::new(data, size)?;
    for page in data.chunks_exact(size).filter(|page| HASH_PAGES.contains(&page[25])) {
        // Items fill the page from its end. Keys and values alternate.
        let mut end = size;
        for index in 0..little(page, 20, 2)? {
            let start = little(page, PAGE_HEADER_BYTES + 2 * index, 2)?;
            let item = page.get(start..end).ok_or(TRUNCATED)?;
            end = start;
            match item {
                _ if index % 2 == 0 => {}
                [INLINE_ITEM, value @ ..] => visit(value)?,
                [OVERFLOW_ITEM, ..] => visit(&overflow(&mut pages, little(item, 4, 4)?)?)?,
                _ => return Err(Corrupt("an item has the wrong type")),
            }
        }
    }
    Ok(())
}

fn overflow(pages: &mut Pages<'_>, mut next: usize) -> Result<Vec<u8>, Corrupt> {
    let mut value = Vec::new();
    while next != 0 {
        let page = pages.take(next)?;
        value.extend_from_slice(slice(page, PAGE_HEADER_BYTES, little(page, 22, 2)?)?);
        next = little(page, 16, 4)?;
    }
    Ok(value)
}
