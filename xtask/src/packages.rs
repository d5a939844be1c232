//! The Debian packages that the demo, tests and benchmarks use, and their installation.
//!
//! netd itself needs none of them. `cargo xtask ebpf` keeps its own list for the BPF toolchain.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, bail};

use crate::arch::Arch;
use crate::process::output;

/// A package, and the program by which its presence is known.
#[derive(Debug, Clone, Copy)]
pub struct Package {
    /// Debian's name.
    name: &'static str,
    /// A program in the package, or the absolute path of another of its files.
    program: &'static str,
    /// Why it is needed.
    purpose: &'static str,
}

const IPROUTE2: Package = Package {
    name: "iproute2",
    program: "ip",
    purpose: "the lab's wires",
};
const UTIL_LINUX: Package = Package {
    name: "util-linux",
    program: "nsenter",
    purpose: "entering the lab's hosts",
};
const CURL: Package = Package {
    name: "curl",
    program: "curl",
    purpose: "asking a published port",
};
const DIG: Package = Package {
    name: "bind9-dnsutils",
    program: "dig",
    purpose: "asking for names",
};
const PING: Package = Package {
    name: "iputils-ping",
    program: "ping",
    purpose: "pings between tasks",
};
pub const STRACE: Package = Package {
    name: "strace",
    program: "strace",
    purpose: "showing that netd runs no helper",
};
// Not zookeeperd: that one starts a daemon. A machine may well have Java without ZooKeeper.
const ZOOKEEPER: Package = Package {
    name: "libzookeeper-java",
    program: "/usr/share/java/zookeeper.jar",
    purpose: "another registry (ZooKeeper)",
};
const JAVA: Package = Package {
    name: "default-jre-headless",
    program: "java",
    purpose: "running ZooKeeper",
};
const NFTABLES: Package = Package {
    name: "nftables",
    program: "nft",
    purpose: "a router that translates addresses",
};

const OPENSSL: Package = Package {
    name: "openssl",
    program: "openssl",
    purpose: "an external signer of certificates",
};
const PYTHON: Package = Package {
    name: "python3",
    program: "python3",
    purpose: "its HTTPS, and the example orchestrator",
};
const JSONSCHEMA: Package = Package {
    name: "python3-jsonschema",
    program: "/usr/lib/python3/dist-packages/jsonschema/__init__.py",
    purpose: "checking answers against the OpenAPI description",
};
const ETHTOOL: Package = Package {
    name: "ethtool",
    program: "ethtool",
    purpose: "offloads in the story of real packets",
};
const XFSPROGS: Package = Package {
    name: "xfsprogs",
    program: "mkfs.xfs",
    purpose: "moving a volume between file systems",
};
const WIREGUARD: Package = Package {
    name: "wireguard-tools",
    program: "wg",
    purpose: "published ports on a WireGuard device",
};
const BPFTOOL: Package = Package {
    name: "bpftool",
    program: "bpftool",
    purpose: "the sizes of the eBPF maps",
};
const JQ: Package = Package {
    name: "jq",
    program: "jq",
    purpose: "the examples of the API's manual",
};

const SERF_PACKAGE: Package = Package {
    name: "serf",
    program: "serf",
    purpose: "the contender of bench gossip",
};

const ETCD_SERVER: Package = Package {
    name: "etcd-server",
    program: "etcd",
    purpose: "a registry that managers are discovered in, and the contender of bench raft",
};
const ETCD_CLIENT: Package = Package {
    name: "etcd-client",
    program: "etcdctl",
    purpose: "asking etcd in a story and in bench raft",
};

/// The contender of `bench raft`.
pub const ETCD: &[Package] = &[ETCD_SERVER, ETCD_CLIENT];
/// For `bench maps`.
pub const MAPS: &[Package] = &[BPFTOOL];
/// For `bench mesh`.
pub const MESH: &[Package] = &[NFTABLES, DIG];
/// The contender of `bench gossip`.
pub const SERF: &[Package] = &[SERF_PACKAGE];
const BUSYBOX: Package = Package {
    name: "busybox-static",
    program: "busybox",
    purpose: "starting the guest",
};

const KMOD: Package = Package {
    name: "kmod",
    program: "modprobe",
    purpose: "another kernel's modules",
};
const IPTABLES: Package = Package {
    name: "iptables",
    program: "iptables-legacy",
    purpose: "rules where a kernel has no nf_tables, and reading them",
};
const IPVSADM: Package = Package {
    name: "ipvsadm",
    program: "ipvsadm",
    purpose: "reading its services, and those that are compared with",
};

pub const MMDEBSTRAP: Package = Package {
    name: "mmdebstrap",
    program: "mmdebstrap",
    purpose: "roots of Debian for hosts and images",
};

const WIREGUARD_GO: Package = Package {
    name: "wireguard-go",
    program: "wireguard-go",
    purpose: "encryption on kernels without WireGuard",
};

const TCPDUMP: Package = Package {
    name: "tcpdump",
    program: "tcpdump",
    purpose: "seeing a reply's way",
};

pub const SSH: Package = Package {
    name: "openssh-client",
    program: "ssh",
    purpose: "commands on the guests, and netctl node add",
};

pub const PATCHELF: &[Package] = &[Package {
    name: "patchelf",
    program: "patchelf",
    purpose: "running Docker from another release of Debian",
}];

/// Packages for `cargo xtask package`.
pub const PACKAGING: &[Package] = &[
    Package {
        name: "dpkg-dev",
        program: "dpkg-shlibdeps",
        purpose: "the dependencies of the .deb",
    },
    Package {
        name: "rpm",
        program: "rpmbuild",
        purpose: "building the .rpm",
    },
];

/// Extra packages for `cargo xtask release`.
pub const RELEASE: &[Package] = &[
    Package {
        name: "apt-utils",
        program: "apt-ftparchive",
        purpose: "the index of the apt repository",
    },
    Package {
        name: "createrepo-c",
        program: "createrepo_c",
        purpose: "the index of the rpm repository",
    },
    Package {
        name: "gpg",
        program: "gpg",
        purpose: "signing a release",
    },
    Package {
        name: "gpgv",
        program: "gpgv",
        purpose: "verifying the earlier releases",
    },
    Package {
        name: "gpg-agent",
        program: "gpg-agent",
        purpose: "the secret key",
    },
];

/// Packages for `cargo xtask lint-scripts`.
pub const SHELLCHECK: &[Package] = &[Package {
    name: "shellcheck",
    program: "shellcheck",
    purpose: "linting install.sh",
}];

/// Packages for `cargo xtask python`.
pub const PYTHON_CHECKS: &[Package] = &[
    Package {
        name: "pyflakes3",
        program: "pyflakes3",
        purpose: "linting Python",
    },
    Package {
        name: "mypy",
        program: "mypy",
        purpose: "checking Python's types",
    },
];

/// Packages that build for arm64 on another machine.
pub const CROSS_ARM64: &[Package] = &[
    Package {
        name: "gcc-aarch64-linux-gnu",
        program: "aarch64-linux-gnu-gcc",
        purpose: "linking for arm64",
    },
    Package {
        name: "libc6-dev-arm64-cross",
        program: "/usr/aarch64-linux-gnu/lib/libc.a",
        purpose: "the C library of arm64",
    },
];
/// Extra packages for the lane `operations`.
pub const OPERATIONS: &[Package] = &[
    Package {
        name: "chromium",
        program: "chromium",
        purpose: "testing the page",
    },
    Package {
        name: "npm",
        program: "npm",
        purpose: "the browser's driver",
    },
    Package {
        name: "tmux",
        program: "tmux",
        purpose: "a terminal for netctl top",
    },
    MMDEBSTRAP,
];

/// Packages for the lane `host`.
pub const HOST: &[Package] = &[
    IPROUTE2,
    UTIL_LINUX,
    CURL,
    MMDEBSTRAP,
    TCPDUMP,
    PYTHON,
    IPTABLES,
    Package {
        name: "e2fsprogs",
        program: "mke2fs",
        purpose: "the guests' disk",
    },
    SSH,
];

/// Packages for a lab.
pub const LAB: &[Package] = &[IPROUTE2, UTIL_LINUX];
/// Packages that dockerd needs in a lab.
pub const DOCKER: &[Package] = &[IPTABLES];
/// For the stories `docker_data_rules`, `docker_renames` and `docker_compose`.
pub const POSTGRESQL: Package = Package {
    name: "postgresql",
    program: "/usr/bin/pg_createcluster",
    purpose: "a real database whose rows must survive",
};

/// Has the server's program too, but unlike `redis-server` it starts no service.
pub const REDIS: Package = Package {
    name: "redis-tools",
    program: "redis-check-rdb",
    purpose: "a real store, for its rows and for a pool of connections",
};
/// Extra packages for `bench https`.
pub const HTTPS: &[Package] = &[
    OPENSSL,
    CURL,
    Package {
        name: "wrk",
        program: "wrk",
        purpose: "a load of HTTPS requests",
    },
];
/// Extra packages for `bench volumes`.
pub const PIPE: &[Package] = &[BUSYBOX];
/// Packages for the demo.
pub const DEMO: &[Package] = &[IPROUTE2, UTIL_LINUX, CURL, DIG, PING];
/// Packages for `cargo xtask model`.
pub const MODEL: &[Package] = &[
    IPROUTE2,
    UTIL_LINUX,
    NFTABLES,
    IPTABLES,
    BPFTOOL,
    WIREGUARD_GO,
    WIREGUARD,
];
/// Extra packages for the story `discovery`.
pub const REGISTRIES: &[Package] = &[ETCD_SERVER, ETCD_CLIENT, ZOOKEEPER, JAVA];
/// Packages for the tests.
pub const STORIES: &[Package] = &[
    IPROUTE2,
    UTIL_LINUX,
    CURL,
    DIG,
    PING,
    STRACE,
    NFTABLES,
    OPENSSL,
    PYTHON,
    JSONSCHEMA,
    JQ,
    ETHTOOL,
    XFSPROGS,
    TCPDUMP,
    WIREGUARD,
    WIREGUARD_GO,
    IPTABLES,
    BPFTOOL,
    Package {
        name: "conntrack",
        program: "conntrack",
        purpose: "listing and deleting the flows that a kernel tracks",
    },
    Package {
        name: "fail2ban",
        program: "fail2ban-server",
        purpose: "banning a client of a published port",
    },
    Package {
        name: "faketime",
        program: "faketime",
        purpose: "a node with a wrong clock",
    },
    Package {
        name: "musl-tools",
        program: "musl-gcc",
        purpose: "lookups through Alpine's C library",
    },
];
/// Extra packages for the stock kernel lanes.
pub const KERNEL61: &[Package] = &[BUSYBOX, KMOD, IPTABLES, IPVSADM, NFTABLES, IPROUTE2, PING, UTIL_LINUX];
/// Extra packages for `bench mesh --lane kernel61`.
pub const INSTRUCTIONS: &[Package] = &[WIREGUARD];
/// Extra packages for its flag `--profile`.
pub const PROFILE: &[Package] = &[Package {
    name: "linux-perf",
    program: "perf",
    purpose: "profiles of the kernel",
}];
/// Extra packages for the IPVS lane.
pub const IPVS: &[Package] = &[KMOD, IPTABLES, IPVSADM, IPROUTE2, UTIL_LINUX, TCPDUMP];

/// Folders that hold programs even where a person's PATH leaves them out.
const MORE: [&str; 2] = ["/usr/sbin", "/sbin"];

/// Installs missing packages with apt-get, which needs root. On failure, the error names them.
pub fn ensure(wanted: &[Package]) -> anyhow::Result<()> {
    let mut missing: Vec<&Package> = wanted.iter().filter(|p| find(p.program).is_none()).collect();
    missing.sort_by_key(|p| p.name);
    missing.dedup_by_key(|p| p.name);
    if missing.is_empty() {
        return Ok(());
    }
    let list: Vec<String> = missing
        .iter()
        .map(|p| format!("  {} (Debian package {}), for {}", p.program, p.name, p.purpose))
        .collect();
    let list = list.join("\n");
    let names: Vec<&str> = missing.iter().map(|p| p.name).collect();
    if find("apt-get").is_none() {
        bail!("missing programs:\n{list}\ntry: install them with this system's package manager");
    }
    if !nix::unistd::geteuid().is_root() {
        bail!(
            "missing programs:\n{list}\ntry: sudo apt-get install {}",
            names.join(" ")
        );
    }
    eprintln!("installing {}", names.join(" "));
    Apt::default()
        .run_with_lists("install", &names, None)
        .with_context(|| format!("missing programs:\n{list}\ntry: apt-get install {}", names.join(" ")))?;
    match wanted.iter().find(|p| find(p.program).is_none()) {
        None => Ok(()),
        Some(p) => bail!("package {} is installed, but {} is not in PATH", p.name, p.program),
    }
}

/// apt's lists of packages: this machine's, or those of another suite of the same distribution.
#[derive(Debug, Default)]
pub struct Apt(Vec<String>);

impl Apt {
    /// Fetches the package lists of another suite, such as `bullseye-security`, into `dir`. Uses this machine's mirror
    /// for the same kind of suite (`-security`). The machine's own sources stay unchanged.
    pub fn of(suite: &str, dir: &Path) -> anyhow::Result<Apt> {
        Apt::with_own_lists(&[suite], dir, Vec::new())
    }

    /// Like [`Apt::of`], for a system of `arch` on which nothing is installed.
    pub(crate) fn bare(suites: &[&str], arch: Arch, dir: &Path) -> anyhow::Result<Apt> {
        let options = vec![
            format!("-oAPT::Architecture={}", arch.debian()),
            format!("-oAPT::Architectures={}", arch.debian()),
            "-oDir::State::status=/dev/null".to_owned(),
        ];
        Apt::with_own_lists(suites, dir, options)
    }

    fn with_own_lists(suites: &[&str], dir: &Path, mut options: Vec<String>) -> anyhow::Result<Apt> {
        let lines: String = suites
            .iter()
            .map(|suite| source_line(suite))
            .collect::<anyhow::Result<_>>()?;
        // apt keeps nothing in it but its lists.
        let lists = dir.join("lists");
        std::fs::create_dir_all(lists.join("partial")).with_context(|| format!("making {}", dir.display()))?;
        let sources = dir.join("sources.list");
        std::fs::write(&sources, lines).with_context(|| format!("writing {}", sources.display()))?;
        let set = |key: &str, value: &Path| format!("-oDir::{key}={}", value.display());
        options.extend([
            set("Etc::sourcelist", &sources),
            set("Etc::sourceparts", Path::new("/dev/null")),
            set("State::lists", &lists),
            set("Cache::pkgcache", Path::new("")),
            set("Cache::srcpkgcache", Path::new("")),
        ]);
        let apt = Apt(options);
        apt.update()?;
        Ok(apt)
    }

    /// Options that make apt use these lists.
    pub fn options(&self) -> &[String] {
        &self.0
    }

    /// Downloads packages into `dir` without installing them.
    pub fn download(&self, names: &[&str], dir: &Path) -> anyhow::Result<()> {
        self.run_with_lists("download", names, Some(dir))
            .with_context(|| format!("fetching {}", names.join(" ")))
    }

    /// Unpacks packages into `root` without installing them.
    pub fn unpack(&self, names: &[&str], root: &Path) -> anyhow::Result<()> {
        let archives = root.join("archives");
        std::fs::create_dir_all(&archives).with_context(|| format!("making {}", archives.display()))?;
        self.download(names, &archives)?;
        for archive in std::fs::read_dir(&archives)? {
            output(Command::new("dpkg-deb").arg("-x").arg(archive?.path()).arg(root))?;
        }
        Ok(std::fs::remove_dir_all(archives)?)
    }

    /// The packages and their dependencies, without those that are installed.
    pub(crate) fn missing_for(&self, names: &[&str]) -> anyhow::Result<Vec<String>> {
        let simulate = ["--simulate", "--no-install-recommends", "install"];
        let plan = || output(Command::new("apt-get").args(&self.0).args(simulate).args(names));
        // A fresh machine has no lists.
        let plan = plan().or_else(|_| self.update().and_then(|()| plan()))?;
        let installs = plan.lines().filter_map(|line| line.strip_prefix("Inst "));
        Ok(installs
            .filter_map(|rest| rest.split(' ').next())
            .map(str::to_owned)
            .collect())
    }

    /// Fetches the package lists.
    pub fn update(&self) -> anyhow::Result<()> {
        self.run("update", &[], None)
    }

    /// Runs apt-get, and updates the package lists only if it needs to, since that is slow.
    fn run_with_lists(&self, verb: &str, names: &[&str], dir: Option<&Path>) -> anyhow::Result<()> {
        if self.run(verb, names, dir).is_err() {
            self.update()?;
            self.run(verb, names, dir)?;
        }
        Ok(())
    }

    fn run(&self, verb: &str, names: &[&str], dir: Option<&Path>) -> anyhow::Result<()> {
        let out = Command::new("apt-get")
            .args(&self.0)
            .args(["-qq", "-y", "--no-install-recommends"])
            // Never remove packages from the user's machine.
            .arg("--no-remove")
            // Somebody else may be installing: wait for the lock rather than fail.
            .args(["-o", "DPkg::Lock::Timeout=300", verb])
            .args(names)
            .env("DEBIAN_FRONTEND", "noninteractive")
            .current_dir(dir.unwrap_or(Path::new(".")))
            .output()
            .context("running apt-get")?;
        if !out.status.success() {
            bail!(
                "apt-get {verb} failed: {}",
                String::from_utf8_lossy(&out.stderr).trim_end()
            );
        }
        Ok(())
    }
}

fn source_line(suite: &str) -> anyhow::Result<String> {
    let mut text = mirrors()?;
    // A fresh machine has no lists, and apt names only the mirrors that it has lists of.
    if mirror(&text, suite).is_none() {
        Apt::default().update()?;
        text = mirrors()?;
    }
    let from = mirror(&text, suite).with_context(|| format!("apt-get indextargets names no mirror for {suite}"))?;
    Ok(format!("deb {from} {suite} main\n"))
}

fn mirrors() -> anyhow::Result<String> {
    let out = Command::new("apt-get")
        .args([
            "indextargets",
            "--format",
            "$(REPO_URI) $(CODENAME)",
            "Identifier: Packages",
        ])
        .output()
        .context("running apt-get\n  try: the lane on Debian")?;
    Ok(String::from_utf8_lossy(&out.stdout).into_owned())
}

/// Picks the mirror for `suite` from lines that each hold a mirror and a release name.
fn mirror<'a>(lines: &'a str, suite: &str) -> Option<&'a str> {
    let kind = |name: &str| name.split_once('-').map(|(_, kind)| kind.to_owned());
    let mut all = lines.lines().filter_map(|line| line.split_once(' '));
    all.find(|(_, name)| kind(name) == kind(suite)).map(|(from, _)| from)
}

/// Finds a program in PATH or the sbin directories.
pub fn program(name: &str) -> anyhow::Result<PathBuf> {
    find(name).with_context(|| format!("there is no {name} in PATH"))
}

fn find(program: &str) -> Option<PathBuf> {
    if program.starts_with('/') {
        return Some(PathBuf::from(program)).filter(|file| file.is_file());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path)
        .chain(MORE.iter().map(PathBuf::from))
        .map(|dir| dir.join(program))
        .find(|file| file.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_release_is_had_from_where_this_one_is() {
        let lines = "http://m/debian/ bookworm\nhttp://m/debian/ bookworm-updates\nhttp://m/safe/ bookworm-security\n";
        assert_eq!(mirror(lines, "bullseye-security"), Some("http://m/safe/"));
        assert_eq!(mirror(lines, "bullseye"), Some("http://m/debian/"));
        assert_eq!(mirror(lines, "bullseye-backports"), None);
    }

    #[test]
    fn programs_are_found_in_path_and_absent_ones_are_not() {
        assert!(find("sh").is_some());
        assert!(find("no-such-program-as-this").is_none());
        // A file that is no program is known by its whole path alone.
        assert!(find("/etc/passwd").is_some() && find("passwd.jar").is_none());
        assert!(find("/usr/share/java/no-such-file.jar").is_none());
    }

    #[test]
    fn every_package_is_listed_once() {
        for list in [DEMO, STORIES, REGISTRIES, KERNEL61, IPVS] {
            let mut names: Vec<&str> = list.iter().map(|p| p.name).collect();
            names.sort_unstable();
            let all = names.len();
            names.dedup();
            assert_eq!(names.len(), all);
        }
        assert!(LAB.iter().chain(DEMO).all(|p| STORIES.iter().any(|q| q.name == p.name)));
    }
}
