//! The `shoal-full` binary, which has all commands. `shoal` executes it when needed.

fn main() -> std::process::ExitCode {
    shoal::main()
}
