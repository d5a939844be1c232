//! Lays out the files of an installation.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;

use crate::arch::Arch;
use crate::process::output;
use crate::{build, cross};

pub(crate) const PROGRAMS: [&str; 7] = [
    "netd",
    "netctl",
    "netd-run",
    "netd-runc",
    "netd-cni",
    "netd-docker-api",
    "netd-docker-driver",
];

/// A file or folder of the repository, and its place below the prefix.
const COPIES: &[(&str, &str)] = &[
    ("dist/systemd", "lib/systemd/system"),
    ("dist/firewalld", "lib/firewalld"),
    ("dist/hooks", "lib/netd/hooks"),
    ("dist/setup", "lib/netd/setup"),
    ("dist/network-manager.conf", "lib/NetworkManager/conf.d/60-netd.conf"),
    ("dist/modules.conf", "lib/modules-load.d/netd.conf"),
    ("dist/sysctl.conf", "lib/sysctl.d/60-netd.conf"),
    ("dist/sysusers.conf", "lib/sysusers.d/netd.conf"),
    ("dist/config.toml", "share/netd/config.toml"),
    // Not in /etc/cni/net.d, where containerd would take it for the default network.
    ("dist/cni", "share/netd/cni"),
    ("dist/monitoring", "share/netd/monitoring"),
    ("dist/stacks", "share/netd/stacks"),
    ("docs", "share/doc/netd/docs"),
    ("README.md", "share/doc/netd/README.md"),
    ("ARCHITECTURE.md", "share/doc/netd/ARCHITECTURE.md"),
    ("CHANGELOG.md", "share/doc/netd/CHANGELOG.md"),
    ("SECURITY.md", "share/doc/netd/SECURITY.md"),
    ("CONTRIBUTING.md", "share/doc/netd/CONTRIBUTING.md"),
    ("LICENSE-APACHE", "share/doc/netd/LICENSE-APACHE"),
    ("LICENSE-MIT", "share/doc/netd/LICENSE-MIT"),
];

/// The folders below the prefix in which runtimes look for netd-cni, and its name there.
const PLUGIN_LINKS: [(&str, &str); 2] = [("lib/cni", "netd-cni"), ("lib/netavark", "netd")];

/// A shell, its file below `share`, and lines to append. zsh runs the file at the first Tab, which must complete too.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "bash-completion/completions/netctl", ""),
    ("fish", "fish/vendor_completions.d/netctl.fish", ""),
    ("zsh", "zsh/site-functions/_netctl", "$_comps[netctl] \"$@\"\n"),
];

/// Fills `prefix` with the contents of `/usr/local`.
pub(super) fn fill(prefix: &Path, programs: &Path, arch: Arch) -> anyhow::Result<()> {
    let (bin, man) = (prefix.join("bin"), prefix.join("share/man"));
    fs::create_dir_all(&bin).with_context(|| format!("making {}", bin.display()))?;
    for name in PROGRAMS {
        output(
            Command::new(arch.gnu_tool("strip"))
                .arg(programs.join(name))
                .arg("-o")
                .arg(bin.join(name)),
        )?;
        // netd-runc passes its arguments to runc.
        if name != "netd-runc" {
            output(cross::command(arch, &bin.join(name))?.arg("--write-man").arg(&man))?;
        }
    }
    for (folder, name) in PLUGIN_LINKS {
        fs::create_dir_all(prefix.join(folder))?;
        symlink("../../bin/netd-cni", prefix.join(folder).join(name))?;
    }
    output(Command::new("gzip").arg("-9nr").arg(man))?;
    for (shell, file, more) in COMPLETIONS {
        let script = output(cross::command(arch, &bin.join("netctl"))?.args(["completion", shell]))?;
        write(&prefix.join("share").join(file), format!("{script}\n{more}"))?;
    }
    COPIES
        .iter()
        .try_for_each(|(from, to)| copy(&build::root().join(from), &prefix.join(to)))
}

/// Moves a filled `prefix` to `usr` in `root`, and adds `etc`.
pub(super) fn move_to_usr(prefix: &Path, root: &Path) -> anyhow::Result<()> {
    copy(
        &prefix.join("share/netd/config.toml"),
        &root.join("etc/netd/config.toml"),
    )?;
    // The package manager does this script's job.
    fs::remove_file(prefix.join("lib/netd/setup"))?;
    for unit in files(&prefix.join("lib/systemd/system"))? {
        write(
            &unit,
            fs::read_to_string(&unit)?.replace("/usr/local/bin/", "/usr/bin/"),
        )?;
    }
    Ok(fs::rename(prefix, root.join("usr"))?)
}

/// All files below a folder, sorted.
pub(crate) fn files(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(folder).with_context(|| format!("listing {}", folder.display()))? {
        let path = entry?.path();
        all.extend(if path.is_dir() { files(&path)? } else { vec![path] });
    }
    all.sort();
    Ok(all)
}

/// The mode in a package, whatever the checkout's umask was.
pub(super) fn mode(file: &Path) -> anyhow::Result<u32> {
    let executable = fs::metadata(file)?.permissions().mode() & 0o100 != 0;
    Ok(if executable { 0o755 } else { 0o644 })
}

pub(super) fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    if from.is_dir() {
        return files(from)?
            .iter()
            .try_for_each(|file| copy(file, &to.join(file.strip_prefix(from)?)));
    }
    write(
        to,
        fs::read(from).with_context(|| format!("reading {}", from.display()))?,
    )?;
    Ok(fs::set_permissions(to, Permissions::from_mode(mode(from)?))?)
}

fn write(file: &Path, contents: impl AsRef<[u8]>) -> anyhow::Result<()> {
    file.parent().map(fs::create_dir_all).transpose()?;
    fs::write(file, contents).with_context(|| format!("writing {}", file.display()))
}
