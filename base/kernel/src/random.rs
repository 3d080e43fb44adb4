//! Random bytes and ids from `/dev/urandom`.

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
        if let Some(id) = id(bytes()) {
            return id;
        }
    }
}

/// Formats random bytes as an id of 64 hexadecimal digits. Returns `None` if the first 12
/// digits (the short id) are all decimal, because other tools would mistake that short id for a
/// number.
fn id(random: [u8; 32]) -> Option<String> {
    let id: String = random.iter().map(|byte| format!("{byte:02x}")).collect();
    Some(id).filter(|id| !id[..12].bytes().all(|byte| byte.is_ascii_digit()))
}
