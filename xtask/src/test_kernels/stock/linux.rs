//! Debian's kernel, unpacked and kept: nothing is installed.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use super::Stock;
use crate::packages::{self, Apt};
use crate::process::output;
use crate::ui::during;

/// The package that depends on the stock kernel of the Debian release.
const META: &str = "linux-image-amd64";
/// How the names of a split kernel's packages begin: the lists of its modules, its binary, and the modules.
const PARTS: [&str; 3] = ["linux-base-", "linux-binary-", "linux-modules-"];

/// An unpacked kernel.
pub(super) struct Linux {
    /// As `uname -r` will say it.
    pub(super) release: String,
    pub(super) vmlinuz: PathBuf,
    /// The folder that holds its modules and `modules.builtin`.
    pub(super) modules: PathBuf,
    /// The modules to load at the boot.
    pub(super) preloaded: &'static [&'static str],
}

/// Returns the kernel in `dir`, downloading and unpacking it first if needed.
pub(super) fn get(dir: &Path, stock: &Stock) -> anyhow::Result<Linux> {
    fs::create_dir_all(dir).with_context(|| format!("making {}", dir.display()))?;
    let lock = dir.join("lock");
    let lock = File::create(&lock).with_context(|| format!("making {}", lock.display()))?;
    // Two lanes at once: the second one finds what the first one has unpacked.
    lock.lock().context("waiting for another lane to unpack the kernel")?;
    let new = dir.join("new");
    // Remove leftovers of an interrupted run.
    remove(&new)?;
    let kept = dir.join("linux");
    if !kept.is_dir() {
        let got = fetch(&new, stock).and_then(|()| Ok(fs::rename(&new, &kept)?));
        if got.is_err() {
            remove(&new)?;
        }
        got?;
    }
    let linux = find(&kept).with_context(|| {
        format!(
            "{} holds no whole kernel\n  try: rm -r {}",
            kept.display(),
            kept.display()
        )
    })?;
    depend(&kept, &linux)?;
    Ok(linux)
}

/// Runs `depmod` once, as installing the package would. The file that it checks for is written last.
pub(super) fn depend(kept: &Path, linux: &Linux) -> anyhow::Result<()> {
    if linux.modules.join("modules.devname").is_file() {
        return Ok(());
    }
    let base = linux.modules.ancestors().nth(3).unwrap_or(kept);
    let out = Command::new(packages::program("depmod")?)
        .arg("-b")
        .arg(base)
        .arg(&linux.release)
        .output()
        .context("running depmod")?;
    if !out.status.success() {
        bail!("depmod: {}", String::from_utf8_lossy(&out.stderr).trim_end());
    }
    Ok(())
}

fn remove(dir: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            Err(e).with_context(|| format!("removing {}", dir.display()))
        }
        _ => Ok(()),
    }
}

/// Unpacks the kernel into a new folder.
fn fetch(new: &Path, stock: &Stock) -> anyhow::Result<()> {
    let apt = match stock.suite {
        None => Apt::default(),
        Some(suite) => Apt::of(suite, &new.join("apt"))?,
    };
    let image = package(&apt, stock)?;
    let dependencies = depends(&apt, &image)?;
    let mut names = parts(&dependencies);
    names.push(&image);
    during(&format!("fetching {image}"), || apt.unpack(&names, new))?;
    remove(&new.join("apt"))?;

    // The initramfs needs plain modules, and an emulated CPU would be slow to decompress the others.
    during("decompressing its modules", || {
        let decompress = ["-name", "*.ko.xz", "-exec", "xz", "--decompress", "{}", "+"];
        output(Command::new("find").arg(new).args(decompress)).map(drop)
    })
}

/// What `apt-cache depends` says of a package.
pub(super) fn depends(apt: &Apt, package: &str) -> anyhow::Result<String> {
    output(
        Command::new("apt-cache")
            .args(apt.options())
            .args(["depends", package])
            .env("LC_ALL", "C"),
    )
}

/// The packages with the files of a kernel whose own package has none, as is the case after Debian 13.
fn parts(dependencies: &str) -> Vec<&str> {
    let names = dependencies
        .lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "));
    names
        .filter(|name| PARTS.iter().any(|prefix| name.starts_with(prefix)))
        .collect()
}

/// Name of the package that holds the kernel itself.
fn package(apt: &Apt, stock: &Stock) -> anyhow::Result<String> {
    // A fresh machine has no lists.
    let listed = depends(apt, META).or_else(|_| apt.update().and_then(|()| depends(apt, META)));
    let found = dependency(&listed.context("finding the kernel\n  try: the lane on Debian bookworm, amd64")?);
    match found {
        Some(name) if name.starts_with(&format!("linux-image-{}", stock.series)) => Ok(name),
        Some(name) => bail!(
            "{META} is {name} here, not a Linux {}x\n  try: the lane on Debian bookworm",
            stock.series
        ),
        None => bail!("apt-cache knows no {META}\n  try: the lane on Debian bookworm, amd64"),
    }
}

/// The kernel's package in what `apt-cache depends` says of [`META`].
pub(super) fn dependency(text: &str) -> Option<String> {
    text.lines()
        .filter_map(|line| line.trim().strip_prefix("Depends: "))
        .find(|name| name.starts_with("linux-image-"))
        .map(str::to_owned)
}

pub(super) fn find(kept: &Path) -> anyhow::Result<Linux> {
    // Releases after bookworm keep the modules in /usr.
    let parent = ["lib/modules", "usr/lib/modules"]
        .into_iter()
        .map(|parent| kept.join(parent))
        .find(|parent| parent.is_dir())
        .context("a kernel without modules")?;
    let entries = fs::read_dir(&parent)?.collect::<Result<Vec<_>, _>>()?;
    let [entry] = &entries[..] else {
        bail!("expected one kernel in {}, found {}", parent.display(), entries.len());
    };
    let release = entry.file_name().to_string_lossy().into_owned();
    let modules = entry.path();

    // A split kernel has its binary beside its modules.
    let vmlinuz = [kept.join(format!("boot/vmlinuz-{release}")), modules.join("vmlinuz")]
        .into_iter()
        .find(|file| file.is_file())
        .with_context(|| format!("no vmlinuz of {release}"))?;
    Ok(Linux {
        release,
        vmlinuz,
        modules,
        preloaded: crate::test_kernels::init::MODULES,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_package_is_found() {
        let text = "linux-image-amd64\n  Depends: linux-image-6.1.0-56-amd64\n  Suggests: x\n";
        assert_eq!(dependency(text).as_deref(), Some("linux-image-6.1.0-56-amd64"));
        assert_eq!(dependency("linux-image-amd64\n  Suggests: linux-image-x\n"), None);
        assert_eq!(dependency(""), None);
    }

    #[test]
    fn a_split_kernel_needs_its_binary_and_its_modules() {
        let text = "linux-image-7\n |Depends: dracut\n  Depends: linux-binary-7\n  Depends: linux-modules-7\n";
        assert_eq!(parts(text), ["linux-binary-7", "linux-modules-7"]);
        assert!(parts("linux-image-6\n  Depends: kmod\n").is_empty());
    }
}
