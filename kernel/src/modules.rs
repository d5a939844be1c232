//! Advises the operator how to get a feature that the kernel lacks.
//!
//! `modprobe` helps only if the module is installed. Otherwise the advice is to install a package, to
//! reboot, or to use another kernel.

use std::{fs, path::Path};

use model::problem::Problem;
use netd_util::shell::{Word, quote_words};

/// A feature that the kernel lacks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingFeature {
    /// The feature's name, as it appears in messages.
    pub what: &'static str,
    /// Kernel configuration options, separated by commas.
    pub option: &'static str,
    /// The modules that provide it, separated by commas. Empty if it cannot be a module.
    pub module: &'static str,
}

impl MissingFeature {
    pub(crate) const fn new(what: &'static str, option: &'static str, module: &'static str) -> MissingFeature {
        MissingFeature { what, option, module }
    }

    pub fn advice(&self) -> String {
        advice(self.module, self.option)
    }

    pub fn to_problem(&self) -> Problem {
        Problem::new(format!("this kernel lacks {}", self.what), self.advice())
    }
}

/// Returns a command or a hint that gives this host the `modules`. `options` are the configuration options
/// that build them. Both are lists separated by commas.
pub fn advice(modules: &str, options: &str) -> String {
    Installation::read().advice(modules, options)
}

/// The files of the running kernel. A missing one is empty.
#[derive(Default)]
struct Installation {
    release: String,
    can_load_modules: bool,
    /// The text of `modules.dep`.
    loadable: String,
    /// The text of `modules.builtin`.
    built_in: String,
    config: String,
}

impl Installation {
    fn read() -> Installation {
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let release = read("/proc/sys/kernel/osrelease").trim().to_owned();
        Installation {
            can_load_modules: Path::new("/proc/modules").exists(),
            loadable: read(&format!("/lib/modules/{release}/modules.dep")),
            built_in: read(&format!("/lib/modules/{release}/modules.builtin")),
            config: read(&format!("/boot/config-{release}")) + &read(&format!("/lib/modules/{release}/config")),
            release,
        }
    }

    /// Whether the kernel was configured with `option`, as a module or built in.
    fn is_enabled(&self, option: &str) -> bool {
        self.config.contains(&format!("{option}=m")) || self.config.contains(&format!("{option}=y"))
    }

    fn advice(&self, modules: &str, options: &str) -> String {
        let is_in = |list: &str, module: &str| list.contains(&format!("/{module}.ko"));
        let modules = Vec::from_iter(
            modules
                .split(", ")
                .filter(|name| !name.is_empty() && !is_in(&self.built_in, name)),
        );
        let other_kernel = format!("use a kernel with {options}");
        if modules.is_empty() || !self.can_load_modules {
            return other_kernel;
        }

        let load = format!("modprobe -a {}", quote_words(&modules));
        let release = &self.release;
        // Distributions mark their kernels in the release string, and ship rare modules in a separate package.
        let is_red_hat_or_fedora = release.contains(".el") || release.contains(".fc");
        let is_ubuntu = release.ends_with("-generic") || release.ends_with("-raspi");
        if self.loadable.is_empty() {
            format!(
                "the modules of Linux {release} are not installed. After an upgrade of the kernel, reboot. In a container, run on its host: {load}"
            )
        } else if modules.iter().all(|module| is_in(&self.loadable, module)) {
            load
        } else if !options.split(", ").all(|option| self.is_enabled(option)) {
            other_kernel
        } else if is_red_hat_or_fedora {
            format!(
                "sudo dnf install kernel-modules-{release} kernel-modules-extra-{release}",
                release = Word(&release)
            )
        } else if is_ubuntu {
            format!("sudo apt install linux-modules-extra-{}", Word(&release))
        } else {
            format!("install the package with the further modules of Linux {release}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_follows_the_installed_files() {
        let (both, other) = (
            "kernel/a.ko.xz:\nkernel/b.ko.xz: kernel/a.ko.xz\n",
            "kernel/a.ko:\nkernel/bb.ko:\n",
        );
        let built = "CONFIG_A=m\nCONFIG_B=m\n";
        for (release, loadable, built_in, config, advice) in [
            ("6.1.0", both, "", "", "modprobe -a a b"),
            ("6.1.0", other, "kernel/b.ko", "", "modprobe -a a"),
            (
                "6.1.0",
                other,
                "",
                "CONFIG_A=m\n# CONFIG_B is not set\n",
                "use a kernel with CONFIG_A, CONFIG_B",
            ),
            ("6.1.0", other, "", "", "use a kernel with"),
            ("6.1.0", "", "", built, "the modules of Linux 6.1.0 are not installed"),
            (
                "5.15.0-1-raspi",
                other,
                "",
                built,
                "sudo apt install linux-modules-extra-5.15.0-1-raspi",
            ),
            ("6.12.0-5.el10.x86_64", other, "", built, "sudo dnf install"),
        ] {
            let host = Installation {
                release: release.into(),
                can_load_modules: true,
                loadable: loadable.into(),
                built_in: built_in.into(),
                config: config.into(),
            };
            let given = host.advice("a, b", "CONFIG_A, CONFIG_B");
            assert!(given.starts_with(advice), "{given}");
        }
        assert_eq!(
            Installation::default().advice("a", "CONFIG_A"),
            "use a kernel with CONFIG_A"
        );
    }
}
