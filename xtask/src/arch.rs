//! The CPU architectures that netd has packages for.

use anyhow::Context;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Arch {
    #[value(aliases = ["x86_64", "x86-64"])]
    Amd64,
    #[value(alias = "aarch64")]
    Arm64,
}

impl Arch {
    pub(crate) const ALL: [Arch; 2] = [Arch::Amd64, Arch::Arm64];

    pub(crate) fn of_this_machine() -> anyhow::Result<Arch> {
        let found = Arch::ALL.into_iter().find(|arch| arch.is_native());
        found.with_context(|| {
            format!(
                "this needs x86-64 or arm64, and this machine is {}",
                std::env::consts::ARCH
            )
        })
    }

    pub(crate) fn is_native(self) -> bool {
        self.machine() == std::env::consts::ARCH
    }

    /// As `uname -m`, Rust, QEMU and RPM name it.
    pub(crate) fn machine(self) -> &'static str {
        match self {
            Arch::Amd64 => "x86_64",
            Arch::Arm64 => "aarch64",
        }
    }

    pub(crate) fn debian(self) -> &'static str {
        match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
        }
    }

    pub(crate) fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.machine())
    }

    /// The name of `gcc` or `strip` for programs of this architecture.
    pub(crate) fn gnu_tool(self, name: &str) -> String {
        if self.is_native() {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.machine())
        }
    }
}
