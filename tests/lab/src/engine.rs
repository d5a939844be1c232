//! The releases of Docker that a lab host can run, and where `cargo xtask` unpacks them.
//!
//! They come from Debian 12 and Debian unstable, so "28" is the release that unstable has on that day. Before a plain
//! `cargo test`, run `cargo xtask packages --docker`.
//!
//! Each lab host runs its own dockerd and containerd, with Docker's firewall rules. These hosts have no systemd,
//! AppArmor or SELinux, and their engines have run only on cgroup v1. The lane `host` covers those.

use std::path::PathBuf;

use anyhow::{bail, ensure};

/// Shared by all checkouts; `NETD_LAB_CACHE` chooses another place.
const CACHE: &str = "/var/cache/netd-lab";
const CONTAINERD_STORE: &str = "28-containerd";

pub(crate) fn cache() -> PathBuf {
    std::env::var_os("NETD_LAB_CACHE").map_or(CACHE.into(), PathBuf::from)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    /// 20.10, from Debian 12.
    V20,
    /// 28.5, from Debian unstable.
    V28,
}

impl Engine {
    pub const ALL: [Engine; 2] = [Engine::V20, Engine::V28];
    /// The environment variable that holds an [`EngineForm::name`]. Default: 20.
    pub const VARIABLE: &str = "NETD_LAB_DOCKER";

    pub fn of_environment() -> anyhow::Result<Engine> {
        Engine::of_variable(Engine::VARIABLE, Engine::V20)
    }

    pub fn of_variable(variable: &str, default: Engine) -> anyhow::Result<Engine> {
        match std::env::var(variable).as_deref() {
            Err(_) => Ok(default),
            Ok("20") => Ok(Engine::V20),
            Ok("28" | CONTAINERD_STORE) => Ok(Engine::V28),
            Ok(other) => bail!("{variable}={other} names no engine; try: 20, 28 or {CONTAINERD_STORE}"),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Engine::V20 => "20",
            Engine::V28 => "28",
        }
    }

    /// Holds the unpacked packages in `root`, and links to their programs in `bin`.
    pub fn folder(self) -> PathBuf {
        cache().join("docker").join(self.name())
    }

    /// The folder of the programs. Fails unless the engine is completely unpacked.
    pub fn programs(self) -> anyhow::Result<PathBuf> {
        let bin = self.folder().join("bin");
        ensure!(
            bin.is_dir(),
            "{} is missing; try: cargo xtask packages --docker",
            bin.display()
        );
        Ok(bin)
    }
}

/// An engine with its image store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EngineForm {
    Classic(Engine),
    /// Engine 28 with containerd's image store, the default of engine 29.
    ContainerdStore,
}

impl EngineForm {
    pub const ALL: [EngineForm; 3] = [
        EngineForm::Classic(Engine::V20),
        EngineForm::Classic(Engine::V28),
        EngineForm::ContainerdStore,
    ];

    pub fn of_environment() -> anyhow::Result<EngineForm> {
        match std::env::var(Engine::VARIABLE).as_deref() {
            Ok(CONTAINERD_STORE) => Ok(EngineForm::ContainerdStore),
            _ => Engine::of_environment().map(EngineForm::Classic),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            EngineForm::Classic(engine) => engine.name(),
            EngineForm::ContainerdStore => CONTAINERD_STORE,
        }
    }
}
