//! The defects of a blob, a recipe or a token stream.

use std::io;

/// A defect of the input. Callers receive it inside an [`io::Error`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum Defect {
    #[error("the input ends too early")]
    Truncated,
    #[error("the input continues after its end")]
    Excess,
    #[error("format version {0} is not supported")]
    Version(usize),
    #[error("search {0} is not known")]
    Search(usize),
    #[error("the gzip header is invalid")]
    GzipHeader,
    #[error("a block header is invalid")]
    BlockHeader,
    #[error("a block is longer than a recipe allows")]
    BlockLength,
    #[error("a Huffman code or its symbol is not defined")]
    Code,
    #[error("the padding does not fit before the next byte")]
    Padding,
    #[error("the matches of the search do not fit the block")]
    Mismatch,
}

impl From<Defect> for io::Error {
    #[cold]
    fn from(defect: Defect) -> Self {
        let kind = match defect {
            Defect::Truncated => io::ErrorKind::UnexpectedEof,
            _ => io::ErrorKind::InvalidData,
        };
        Self::new(kind, defect)
    }
}
