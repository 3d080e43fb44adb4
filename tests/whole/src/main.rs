//! The program of `cargo xtask sim --whole`.

#[cfg(target_arch = "x86_64")]
use whole::main;

#[cfg(not(target_arch = "x86_64"))]
fn main() -> Result<(), &'static str> {
    Err("the model of the kernel knows only the system calls of x86-64")
}
