//! Hosts on which netd cannot work. It names the cause before it changes anything.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use tests::in_lab;

#[test]
fn an_unprivileged_container_is_named() {
    in_lab("unfit", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.script("mkdir /run/systemd; echo lxc >/run/systemd/container", &[])?;
        let state = format!("NETD_NODE__STATE_DIR={}/state", n1.folder().display());
        let container = [
            "unshare",
            "--user",
            "--map-root-user",
            "--net",
            "--mount",
            "env",
            &state,
        ];
        let cause = "unprivileged container (lxc)";
        let without_netd = n1.run(&[&container[..], &["netctl", "doctor"]].concat())?;
        ensure!(without_netd.stdout.contains(cause), "{without_netd:?}");
        n1.keep(n1.spawn("netd", &[&container[..], &["netd"]].concat())?)?;
        eventually("netd to answer", Duration::from_secs(30), || {
            Ok(n1.netctl("status")?.stdout.contains("no cluster"))
        })?;
        refuses_to_start(n1, cause)
    });
}

pub(crate) fn refuses_to_start(host: &Host, cause: &str) -> Result<()> {
    let files = || {
        host.script(
            r#"find "$1/state" -type f ! -path '*/audit/*' | sort"#,
            &[&host.folder().display().to_string()],
        )
        .map(|found| found.stdout)
    };
    let before = files()?;
    for line in ["doctor", &format!("cluster init --advertise-addr {}", host.v4())] {
        let said = host.netctl(line)?;
        ensure!(!said.success() && said.all().contains(cause), "{said:?}");
        ensure!(
            !said.all().contains("as root") && !said.all().contains("modprobe"),
            "{said:?}"
        );
    }
    ensure!(files()? == before, "init has left files: {}", files()?);
    Ok(())
}
