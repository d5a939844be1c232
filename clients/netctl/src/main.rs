//! The `netctl` binary. All code is in the library, so that the fuzzer in `tests/fuzz` can call its
//! parsers.

fn main() -> std::process::ExitCode {
    netctl::main()
}
