//! The program is a library, so that `tests/fuzz` reaches its parsers.

fn main() -> std::process::ExitCode {
    netd_run::main()
}
