//! Locates the built binaries and third-party tools. A missing program fails the test, unless
//! the test asks [`has_client`] first.

use std::path::{Path, PathBuf};

/// Returns the folder of the built binaries: `SHOAL_BIN_DIR`, else `target/release` of this
/// workspace.
pub fn folder() -> PathBuf {
    std::env::var_os("SHOAL_BIN_DIR").map_or_else(
        || {
            Path::new(env!("CARGO_MANIFEST_DIR"))
                .parent()
                .expect("integration/ lies in the workspace")
                .join("target/release")
        },
        PathBuf::from,
    )
}

/// Returns the folder of an older version's programs, which `cargo xtask soak upgrade` builds.
///
/// # Panics
/// Panics if `SHOAL_BASELINE` is not set.
pub fn older() -> PathBuf {
    std::env::var_os("SHOAL_BASELINE").expect("SHOAL_BASELINE is the folder of the older programs").into()
}

/// Returns the path of one built binary.
///
/// # Panics
/// Panics if the binary has not been built.
pub fn built(name: &str) -> PathBuf {
    let path = folder().join(name);
    assert!(path.exists(), "{} is not built; run: cargo xtask build", path.display());
    path
}

/// Returns the path of the `shoal` binary.
pub fn shoal() -> PathBuf {
    built("shoal")
}

/// Returns the path of the `shoal-runtime` binary.
pub fn runtime() -> PathBuf {
    built("shoal-runtime")
}

/// Returns the path of the static `probe` binary, which tests run inside containers.
pub fn probe() -> PathBuf {
    built("probe")
}

/// Returns the folder that `cargo xtask clients` fills.
///
/// # Panics
/// Panics if the clients are not installed.
pub fn clients() -> PathBuf {
    let folder = clients_folder();
    assert!(folder.join("bin/docker").exists(), "the clients are not installed; run: cargo xtask clients");
    folder
}

/// Returns true if `cargo xtask clients` was able to install the program `name`.
pub fn has_client(name: &str) -> bool {
    clients().join("bin").join(name).exists()
}

/// Returns the folder into which `cargo xtask clients` installs.
pub fn clients_folder() -> PathBuf {
    let default = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../target");
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(default, PathBuf::from).join("clients")
}

/// Returns the path of a tool from Debian, looked up in PATH and the sbin folders.
///
/// # Panics
/// Panics if the tool is missing. The message names the package to install.
pub fn tool(name: &str, package: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(["/usr/sbin", "/sbin", "/usr/local/sbin"].map(PathBuf::from))
        .map(|folder| folder.join(name))
        .find(|candidate| candidate.exists())
        .unwrap_or_else(|| panic!("{name} is not installed; run: apt-get install {package}"))
}
