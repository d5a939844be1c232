//! Generates a guest's init script, which mounts file systems, loads modules, runs the work and shuts down.

use std::fmt::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};

use super::machine::Machine;
use crate::process::quoted;

/// The guest prints this prefix and the exit status when the work is done.
const ENDED: &str = "lane: the guest's work ended with ";

/// The settings that differ between lanes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Guest<'a> {
    /// Exported as `NETD_LANE`, which makes tests require the lane's kernel features.
    pub(super) lane: &'a str,
    /// The terminal that the lane listens to.
    pub(super) terminal: &'a str,
    /// The kernel modules' directory, with one subdirectory per release and `depmod`'s output.
    pub(super) modules: &'a Path,
    /// The modules to load at the boot.
    pub(super) preloaded: &'a [&'a str],
    /// Host directories that must be visible at the same paths.
    pub(super) visible: &'a [&'a Path],
}

/// Modules for both data paths and the tests, loaded with their dependencies. The kernel loads others on demand.
pub(super) const MODULES: &[&str] = &[
    "veth",
    "bridge",
    "tun",
    "vxlan",
    "ip_vs",
    "ip_vs_rr",
    "ip_vs_wrr",
    "ip_vs_lc",
    "ip_vs_wlc",
    "ip_vs_sh",
    "ip_vs_mh",
    "nf_conntrack_netlink",
    "udp_diag",
    "sch_ingress",
    "cls_flower",
    "cls_fw",
    "cls_matchall",
    "cls_bpf",
    "act_gact",
    "act_skbedit",
    "act_skbmod",
];

/// Folders that are the guest's own, and empty.
const OWN: [&str; 4] = ["/run", "/tmp", "/var/log", "/var/tmp"];

/// Closing a serial line flushes its last output.
const BEGIN: &str = r#"#!/bin/sh
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/tmp LC_ALL=C.UTF-8
off() {
    exec >/dev/null 2>&1
    echo o >/proc/sysrq-trigger
    sleep 60
}
must() {
    "$@" && return
    echo "lane: $* failed"
    off
}
mount -t proc proc /proc
mount -t devtmpfs devtmpfs /dev
"#;

const MOUNTS: &str = r#"must mount -t sysfs sysfs /sys
must mount -t cgroup2 cgroup2 /sys/fs/cgroup
echo +cpu +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
must mkdir -p /dev/pts
must mount -t devpts devpts /dev/pts
must ln -s /proc/self/fd /dev/fd
must ln -s fd/0 /dev/stdin
must ln -s fd/1 /dev/stdout
must ln -s fd/2 /dev/stderr
"#;

/// Installs the modprobe wrapper that the kernel and iptables call. It is in /dev, because a lab's hosts have their own
/// `/run`.
const LOADER: &str = r#"printf '#!/bin/sh\nexec /sbin/modprobe -d /dev/modules "$@"\n' >/dev/modules/modprobe
must chmod 755 /dev/modules/modprobe
echo /dev/modules/modprobe >/proc/sys/kernel/modprobe
"#;

/// The work sees a pipe, as in CI, and not a terminal.
const WORK: &str = r#"must mkfifo /run/said
cat /run/said &
reader=$!
(
"#;

/// Kills leftover processes that hold the pipe, drains the output, and then reports the status.
const END: &str = r#"
) >/run/said 2>&1
status=$?
for pid in /proc/[0-9]*; do
    pid=${pid#/proc/}
    [ $pid = 1 ] || [ $pid = $reader ] || kill -9 $pid 2>/dev/null
done
wait $reader
echo "lane: the guest's work ended with $status"
off
"#;

/// The init script that runs `script`. Fails if a path is not UTF-8.
pub(super) fn text(script: &str, guest: &Guest<'_>) -> anyhow::Result<String> {
    let mut text = BEGIN.to_owned();
    let Guest { lane, terminal, .. } = guest;
    let _ = writeln!(text, "export NETD_LANE={lane}\nexec >{terminal} 2>&1 </dev/null");
    text.push_str(MOUNTS);
    // Keep directories that the new mounts would hide, and mount them back.
    let covered = guest
        .visible
        .iter()
        .filter(|dir| OWN.iter().any(|own| dir.starts_with(own)));
    let covered = covered.map(|dir| name(dir)).collect::<anyhow::Result<Vec<_>>>()?;
    for (i, dir) in covered.iter().enumerate() {
        let _ = writeln!(
            text,
            "must mkdir -p /dev/visible/{i}\nmust mount --bind {dir} /dev/visible/{i}"
        );
    }
    for dir in OWN {
        let _ = writeln!(text, "must mount -t tmpfs -o mode=1777 tmpfs {dir}");
    }
    for (i, dir) in covered.iter().enumerate() {
        let _ = writeln!(text, "must mkdir -p {dir}\nmust mount --move /dev/visible/{i} {dir}");
    }
    let modules = name(guest.modules)?;
    let _ = writeln!(
        text,
        "must mkdir -p /dev/modules/lib\nmust ln -s {modules} /dev/modules/lib/modules"
    );
    text.push_str(LOADER);
    let _ = writeln!(text, "must /dev/modules/modprobe -a {}", guest.preloaded.join(" "));
    // Programs of a service expect no less.
    text.push_str("must ulimit -n 65536\nmust ip link set lo up\n");
    text.push_str(WORK);
    text.push_str(script);
    text.push_str(END);
    Ok(text)
}

/// Calls `each` with every line of the guest's work and returns the script's status. Fails with the console's tail if
/// the guest ends early or exceeds `limit`.
pub(super) fn follow(machine: Machine, limit: Duration, each: &mut dyn FnMut(&str)) -> anyhow::Result<i32> {
    let (mut status, mut last) = (None, String::new());
    let ended = machine.follow(limit, &mut |line| match line.strip_prefix(ENDED) {
        Some(told) => status = told.parse().ok(),
        None => {
            each(line);
            line.clone_into(&mut last);
        }
    })?;
    let tail = format!(
        "its last line: {last}\nthe end of its kernel's console:\n{}",
        ended.console
    );
    match (ended.status, status) {
        (None, _) => bail!(
            "the guest was not done after {} s and was switched off; {tail}",
            limit.as_secs()
        ),
        // The script's status counts only if the kernel also shut down cleanly.
        (Some(s), Some(status)) if s.success() => Ok(status),
        (Some(s), _) => bail!("the guest's kernel ended with {s} before its work was done; {tail}"),
    }
}

/// Quotes a path for the shell.
fn name(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str();
    text.map(quoted)
        .with_context(|| format!("{} is no text", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(visible: &[&Path], script: &str) -> String {
        let guest = Guest {
            lane: "ipvs",
            preloaded: MODULES,
            terminal: "/dev/tty1",
            modules: Path::new("/usr/lib/uml/modules"),
            visible,
        };
        text(script, &guest).unwrap()
    }

    #[test]
    fn folders_that_are_covered_are_laid_over_again() {
        let text = with(&[Path::new("/home/netd"), Path::new("/tmp/it's/netd")], "true");
        let at = |line: &str| text.lines().position(|l| l == line).expect(line);
        let held = at(r"must mount --bind '/tmp/it'\''s/netd' /dev/visible/0");
        let covered = at("must mount -t tmpfs -o mode=1777 tmpfs /tmp");
        let laid = at(r"must mount --move /dev/visible/0 '/tmp/it'\''s/netd'");
        assert!(held < covered && covered < laid);
        assert!(!text.contains("/home/netd"));
    }

    #[test]
    fn the_program_is_one_that_a_shell_reads() {
        let text = with(&[Path::new("/tmp/a")], "echo \"it's\"");
        let mut sh = std::process::Command::new("sh")
            .args(["-n", "-c", &text])
            .spawn()
            .unwrap();
        assert!(sh.wait().unwrap().success());
        assert!(text.contains(ENDED));
    }
}
