//! Podman of Debian's stable releases, and where `cargo xtask` unpacks it. The newest one is [`crate::Tool::Podman`].

use std::path::PathBuf;

use crate::engine::{Engine, cache};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Podman {
    /// 4.3 with CNI and its reference plug-ins, from Debian 12.
    V4,
    /// 5.4 with netavark, from Debian 13.
    V5,
}

impl Podman {
    pub const ALL: [Podman; 2] = [Podman::V4, Podman::V5];

    /// The one that runs beside this Docker.
    pub fn beside(engine: Engine) -> Podman {
        match engine {
            Engine::V20 => Podman::V4,
            Engine::V28 => Podman::V5,
        }
    }

    /// Laid out like [`Engine::folder`].
    pub fn folder(self) -> PathBuf {
        cache().join(if self == Podman::V4 { "podman/4" } else { "podman/5" })
    }
}
