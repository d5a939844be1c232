//! Lab hosts that boot Debian with systemd, and the packages that they install.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lab::{Host, Lab, eventually};
use tests::in_lab;

pub(crate) const LIMIT: Duration = Duration::from_secs(60);

/// Makes a root of this machine's release once, and prints its path. Another checkout may be making it too.
const BOOTSTRAP: &str = r#"
. /etc/os-release
wanted=systemd,systemd-sysv,dbus,man-db,bash-completion,libnss-systemd,iproute2,rpm,passwd,apt,zsh,dnf,createrepo-c,curl
cache=${NETD_LAB_CACHE:-/var/cache/netd-lab}/debian
root=$cache/$VERSION_CODENAME-$(echo $wanted | cksum | cut -d' ' -f1)
mkdir -p "$cache"
exec 9<"$cache"
flock 9
if [ ! -d "$root" ]; then
    rm -rf --one-file-system "$root.new"
    unshare --mount mmdebstrap --variant=essential --include=$wanted $VERSION_CODENAME "$root.new" >&2
    mv "$root.new" "$root"
fi
echo "$root"
"#;

/// Fills the folder `$1` by the xtask `$2`. `older.deb` has a lower version, and the previous programs if there are any.
const PACK: &str = r#"
rm -rf "$1"
if [ "$NETD_PACKAGE_DIR" ]; then
    cp -r "$NETD_PACKAGE_DIR" "$1"
else
    "$2" package --fast --programs "$3" --out "$1"
fi
cd "$1"
dpkg-deb --raw-extract netd_*.deb older
sed -i 's/^Version: .*/Version: 0.1.0-1/' older/DEBIAN/control
if [ "$NETD_OLD_BIN_DIR" ]; then
    for name in netd netctl netd-run; do strip "$NETD_OLD_BIN_DIR/$name" -o older/usr/bin/$name; done
    : >older/etc/netd/config.toml
fi
dpkg-deb -Znone --build older older.deb
rm -r older
"#;

static ROOT: LazyLock<anyhow::Result<String>> = LazyLock::new(|| on_machine(BOOTSTRAP, &[]));
static PACKAGES: LazyLock<anyhow::Result<String>> = LazyLock::new(|| {
    let (xtask, programs) = xtask_and_programs()?;
    let out = Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages");
    on_machine(PACK, &[&out, &xtask, &programs]).context("try: cargo build -p xtask")?;
    Ok(out.display().to_string())
});

/// Returns the path of xtask, and the folder of the programs to pack.
pub(super) fn xtask_and_programs() -> anyhow::Result<(PathBuf, PathBuf)> {
    let this = std::env::current_exe()?;
    let debug = this
        .ancestors()
        .nth(2)
        .context("the test is not in target/debug/deps")?;
    let programs = std::env::var_os("NETD_BIN_DIR").map_or(debug.into(), PathBuf::from);
    Ok((debug.join("xtask"), programs))
}

/// Returns the path of the Debian root, which nobody may write to.
pub(crate) fn root() -> anyhow::Result<&'static str> {
    ROOT.as_deref().map_err(|e| anyhow!("{e:#}"))
}

pub(super) fn on_machine(script: &str, arguments: &[&Path]) -> anyhow::Result<String> {
    let done = Command::new("sh")
        .args(["-ec", script, "sh"])
        .args(arguments)
        .output()?;
    ensure!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    Ok(String::from_utf8(done.stdout)?.trim().to_owned())
}

/// Runs a story on booted nodes. Prints their journals if it fails.
pub(crate) fn on_debian(name: &str, nodes: u8, story: impl FnOnce(&Lab) -> anyhow::Result<()>) {
    in_lab(name, nodes, |lab| {
        for node in lab.nodes() {
            let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/package/bin");
            std::os::unix::fs::symlink(scripts, node.folder().join("bin"))?;
            node.mount_cgroups()?;
            boot(node)?;
        }
        story(lab).inspect_err(|_| {
            for node in lab.nodes() {
                println!("{}", sh(node, "journalctl -n 50").unwrap_or_default());
            }
        })
    });
}

fn boot(node: &Host) -> anyhow::Result<()> {
    let packages = PACKAGES.as_deref().map_err(|e| anyhow!("{e:#}"))?;
    let mut systemd = node.spawn("systemd", &["boot-root", root()?, packages])?;
    systemd.line("booting", LIMIT)?;
    node.keep(systemd)?;
    wait_for(node, "systemctl is-active multi-user.target")
}

/// Shuts down and boots again. Processes, mounts and pins end; the host's network namespace stays.
pub(crate) fn reboot(node: &Host) -> anyhow::Result<()> {
    // systemd(1): this signal starts poweroff.target.
    node.script(
        r#"pid=$(cat /run/debian/pid); kill -s RTMIN+4 $pid; tail --pid $pid -s 0.1 -f /dev/null"#,
        &[],
    )?;
    boot(node)
}

/// Runs a script in the node's root, and returns its output. Fails at the first command that fails.
pub(crate) fn sh(node: &Host, script: &str) -> anyhow::Result<String> {
    // `set -e` ignores a command after `!`.
    let script = format!("fails() {{ ! \"$@\"; }}\n{script}");
    let done = node.run(&["in-root", "bash", "-exc", &script])?;
    ensure!(done.success(), "on {}:\n{}", node.name(), done.all());
    Ok(done.stdout.trim().to_owned())
}

pub(crate) fn wait_for(node: &Host, script: &str) -> anyhow::Result<()> {
    eventually(script, LIMIT, || sh(node, script).map(|_| true)).map(drop)
}
