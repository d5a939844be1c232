//! The fuzz target for destinations, versions, names of packages, and what a host says about itself.

use crate::provision::{
    destination::{Destination, HostArgument},
    host::Host,
    package::Package,
    release::Release,
};

/// Feeds `bytes` to each parser. Only a panic counts as a failure.
pub fn read(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let _ = text.parse::<Destination>();
    let _ = text.parse::<HostArgument>();
    let _ = Host::parse(&text);
    let _ = Release::parse(&text);
    let _ = text.parse::<Package>();
}

/// Returns well-formed inputs for the fuzzer to mutate.
pub fn seeds() -> Vec<Vec<u8>> {
    let host = "name=n2\nformat=deb\ntcp=0949\ndocker=set-up\nbin=/usr/bin\nversion=1.4.0\n";
    [
        "ssh://admin@[2001:db8::1]:2222",
        "root@n2.test",
        "\u{feff}root@n2.test\r\n\r\nme@2001:db8::3\r\n",
        "1.4.0-1",
        "dist/netd_1.4.0-1_arm64.deb",
        host,
    ]
    .map(Vec::from)
    .into()
}
