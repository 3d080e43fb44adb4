//! Runs the frame reader on bytes that arrive in pieces, for the fuzz targets.

use super::frames::{Part, Reader, Source};
use bytes::Bytes;

struct Pieces {
    bytes: Bytes,
    piece: usize,
}

impl Source for Pieces {
    async fn chunk(&mut self, max: usize) -> std::io::Result<Option<Bytes>> {
        let length = self.bytes.len().min(self.piece).min(max);
        Ok((length > 0).then(|| self.bytes.split_to(length)))
    }

    fn discard(&mut self) {}
}

/// Returns the HEADERS frames and the data of a request stream, or `None` if it is refused.
pub async fn request_stream(bytes: &[u8], piece: usize) -> Option<(Vec<Bytes>, Vec<u8>)> {
    let mut reader = Reader::new(Pieces { bytes: Bytes::copy_from_slice(bytes), piece });
    let mut headers = Vec::new();
    let mut data = Vec::new();
    loop {
        match reader.next().await.ok()? {
            Part::Headers(frame) => headers.push(frame),
            Part::Data(chunk) => data.extend(chunk),
            Part::HeadersTooLarge => return None,
            Part::End => return Some((headers, data)),
        }
    }
}
