//! Runs the target that `NETD_FUZZ_TARGET` names under libFuzzer, for `cargo xtask fuzz --guided`.
#![no_main]

use std::sync::LazyLock;

use fuzz::FuzzTarget;

static TARGET: LazyLock<FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("NETD_FUZZ_TARGET").unwrap_or_default();
    let target = fuzz::all().into_iter().find(|t| t.name == name);
    target.unwrap_or_else(|| panic!("NETD_FUZZ_TARGET={name:?} names no target; try: cargo xtask fuzz --list"))
});

libfuzzer_sys::fuzz_target!(|octets: &[u8]| (TARGET.open)(octets));
