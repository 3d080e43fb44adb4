//! `shoal-tunnel`, which encrypts a node's container traffic if the kernel has no WireGuard.

use std::process::ExitCode;

/// `gotatun` allocates a buffer for each packet.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "\
WireGuard in user space. `shoal mesh up` starts it if the kernel has no WireGuard.

Usage: shoal-tunnel DIR

DIR is the directory for the control socket.";

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match &arguments[..] {
        [flag] if flag == "--version" || flag == "-V" => println!("shoal-tunnel {}", env!("CARGO_PKG_VERSION")),
        [flag] if flag == "--help" || flag == "-h" => println!("{USAGE}"),
        [folder] => {
            if let Err(error) = wireguard::userspace::run(folder.as_ref()) {
                eprintln!("shoal-tunnel: {error}");
                return ExitCode::FAILURE;
            }
        }
        _ => {
            eprintln!("{USAGE}");
            return ExitCode::from(2);
        }
    }
    ExitCode::SUCCESS
}
