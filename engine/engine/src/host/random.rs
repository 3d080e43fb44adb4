//! Random bytes and ids from `/dev/urandom`.

use crate::container::name;
use std::fs;

/// Returns `N` random bytes from the kernel.
pub fn bytes<const N: usize>() -> [u8; N] {
    use std::io::Read;
    let mut bytes = [0; N];
    fs::File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .expect("every Linux host has /dev/urandom");
    bytes
}

/// Generates a random id of 64 hexadecimal digits.
pub fn new_id() -> String {
    loop {
        if let Some(id) = name::id(bytes()) {
            return id;
        }
    }
}
