//! Commands that follow something, piped into `head`.

use std::{
    io::Read,
    process::{Command, Stdio},
};

use super::{Netd, error};

#[test]
fn a_follower_ends_with_its_reader_although_it_has_nothing_more_to_print() {
    for (line, request) in [
        ("service logs -f web", "POST /v1/services/web/logs"),
        ("task logs -f web.1", "POST /v1/tasks/web.1/logs"),
        ("https logs -f", "POST /v1/https/logs"),
        ("status --watch", "GET /v1/status/summary"),
    ] {
        let netd = Netd::new();
        netd.on(request, &[(503, error("unavailable", "no leader", ""))]);
        let (mut reader, writer) = std::io::pipe().unwrap();
        let mut netctl = Command::new("timeout")
            .args(["30", env!("CARGO_BIN_EXE_netctl")])
            .args(line.split(' '))
            .env("NETD_SOCKET", netd.folder.join("netd.sock"))
            .stdin(Stdio::null())
            .stdout(writer.try_clone().unwrap())
            .stderr(writer)
            .spawn()
            .unwrap();

        reader.read_exact(&mut [0]).unwrap();
        drop(reader);
        assert_eq!(netctl.wait().unwrap().code(), Some(0), "{line}");
    }
}
