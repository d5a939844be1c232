//! The entry point of `netd`. The code is in the library, so that the package `netd-all` can install it too.

fn main() -> std::process::ExitCode {
    netd::main()
}
