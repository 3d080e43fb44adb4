//! The `shoal` binary; see [`shoal::launcher`].

fn main() -> std::process::ExitCode {
    shoal::launcher::main()
}
