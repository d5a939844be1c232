//! The systems that the lane `distributions` imitates, by the modules that their published kernel configurations lack.

use anyhow::Context;

#[derive(Debug)]
pub struct Distribution {
    pub name: &'static str,
    /// The data path that `auto` must choose, as in the configuration. `None`: netd must refuse the host.
    pub datapath: Option<&'static str>,
    /// Modules, separated by spaces. `btf` stands for the kernel's type information.
    lacks: &'static str,
}

const fn system(name: &'static str, datapath: Option<&'static str>, lacks: &'static str) -> Distribution {
    Distribution { name, datapath, lacks }
}

const IPVS: Option<&str> = Some("ipvs");
const EBPF: Option<&str> = Some("ebpf");

impl Distribution {
    /// Names the system that a guest imitates.
    pub const VARIABLE: &str = "NETD_LAB_DISTRIBUTION";

#[rustfmt::skip]
    pub const ALL: &[Distribution] = &[
        system("raspberry-pi-os", EBPF, "udp_diag act_skbmod act_ct ip_vs_mh btf"),
        system("rhel", IPVS, "act_skbmod"),
        system("amazon-linux", EBPF, "act_skbmod act_ct"),
        system("alpine", EBPF, "act_ct"),
        system("flatcar-6.1", EBPF, "cls_flower act_skbmod act_ct nft_socket"),
        system("flatcar-6.12", IPVS, "nft_socket"),
        system("flatcar-6.12-arm64", IPVS, "nft_socket ip_vs_mh"),
        system("wsl2", EBPF, "act_skbmod act_ct nft_socket"),
        system("debian-ubuntu-proxmox", IPVS, ""),
        system("ubuntu-raspi-without-extra", None, "vxlan"),
    ];

    pub fn of_environment() -> anyhow::Result<&'static Distribution> {
        let name = std::env::var(Distribution::VARIABLE);
        Distribution::named(
            &name.context("this kernel imitates no system; try: cargo xtask test --lane distributions")?,
        )
    }

    pub fn named(name: &str) -> anyhow::Result<&'static Distribution> {
        let found = Distribution::ALL.iter().find(|system| system.name == name);
        found.with_context(|| format!("the lab knows no system {name}"))
    }

    pub fn missing(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.lacks.split_whitespace()
    }

    pub fn lacks(&self, module: &str) -> bool {
        self.missing().any(|name| name == module)
    }
}
