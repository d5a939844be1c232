//! Finds the features that a data path needs and the kernel lacks, by trying them in a temporary namespace.
//!
//! `netctl doctor` prints the results. A [`MissingFeature`] names one missing feature with its configuration option
//! and module.

use std::net::{Ipv4Addr, SocketAddrV4};

use model::{Mac, row::Datapath};
use nix::errno::Errno;
use overlay::Filter;

use crate::{
    bpf::probe,
    fabric,
    firewall::{Firewall, NatBypass, dns_port, ebpf_table},
    ipvs::Ipvs,
    modules::MissingFeature,
    netns::{self, Netns, NetnsError},
    rtnl::{
        LOOPBACK_IFINDEX, Rtnl, RtnlError,
        request::{VethEnd, create_external_vxlan, create_veth},
        tc::add_clsact,
    },
};

const VETH: MissingFeature = MissingFeature::new("veth", "CONFIG_VETH", "veth");
const VXLAN: MissingFeature = MissingFeature::new("VXLAN", "CONFIG_VXLAN", "vxlan");
const IPVS: MissingFeature = MissingFeature::new("IPVS", "CONFIG_IP_VS", "ip_vs");
const IPV6: MissingFeature = MissingFeature::new("IPv6", "CONFIG_IPV6, and no ipv6.disable=1", "");
const BPF: MissingFeature = MissingFeature::new("eBPF", "CONFIG_BPF_SYSCALL", "");
const REDIRECT_PEER: MissingFeature =
    MissingFeature::new("the eBPF helper redirect_peer", "the features of Linux 5.10", "");
const CLSACT: MissingFeature = MissingFeature::new("the qdisc clsact", "CONFIG_NET_SCH_INGRESS", "sch_ingress");
const NFT: MissingFeature = MissingFeature::new(
    "nf_tables with NAT",
    "CONFIG_NF_TABLES_INET, CONFIG_NFT_CT, CONFIG_NFT_MASQ",
    "nf_tables, nft_ct, nft_chain_nat, nft_masq",
);
const NFT_OWNER: MissingFeature = MissingFeature::new(
    "tables of nf_tables with an owner, for names in containers of `docker run`",
    "the features of Linux 5.12",
    "",
);
const NFT_SOCKET: MissingFeature = MissingFeature::new(
    "nft_socket, for tasks that listen on 0.0.0.0:53",
    "CONFIG_NFT_SOCKET",
    "nft_socket",
);
const MOUNT_SETATTR: MissingFeature = MissingFeature::new(
    "mount_setattr, for the mounts of processes",
    "the features of Linux 5.12",
    "",
);

/// Returns the features that the kernel lacks for `datapath`. The only side effect is that it loads
/// modules.
pub fn lacks(datapath: Datapath) -> Result<Vec<MissingFeature>, NetnsError> {
    let mut lacks = netns::run_in_new(|| probe_datapath(datapath))?.map_err(NetnsError::Rtnl)?;
    if datapath == Datapath::Ipvs && lacks.is_empty() {
        lacks = fabric::missing_for_routed_overlay()?;
    }
    Ok(lacks)
}

/// Returns the missing features that only some tasks need. Each description says which tasks.
pub fn missing_for_tasks() -> Result<Vec<MissingFeature>, NetnsError> {
    let sample_address = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 53);
    let owns_tables =
        netns::run_in_new(|| NatBypass::open("netd-bypass", sample_address, Ipv4Addr::UNSPECIFIED).is_ok())?;
    let diverts = netns::run_in_new(|| dns_port::divert(Ipv4Addr::LOCALHOST).is_ok())?;
    let lacks_nft = || netns::run_in_new(|| ebpf_table::set(&Filter::default()).is_err());
    // SAFETY: the kernel refuses the size 0 before it follows a pointer.
    let sets_mounts = Errno::result(unsafe { libc::syscall(libc::SYS_mount_setattr, -1, 0usize, 0, 0usize, 0usize) });

    // The two extensions of nf_tables are reported only if the kernel has nf_tables at all.
    let mut missing = Vec::new();
    if !owns_tables && !lacks_nft()? {
        missing.push(NFT_OWNER);
    }
    if !diverts && !lacks_nft()? {
        missing.push(NFT_SOCKET);
    }
    if sets_mounts == Err(Errno::ENOSYS) {
        missing.push(MOUNT_SETATTR);
    }
    Ok(missing)
}

fn probe_datapath(datapath: Datapath) -> Result<Vec<MissingFeature>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let mut works = |request| rtnl.execute_all(&[request]).is_ok();
    let veth_end = |name| VethEnd {
        name,
        mac: None,
        mtu: None,
        netns: None,
    };

    let mut probes = vec![
        (VETH, works(create_veth(&veth_end("near"), &veth_end("far")))),
        (VXLAN, works(create_external_vxlan("tunnel", 4789, Mac([2; 6]), 1500))),
    ];
    match datapath {
        Datapath::Ipvs => probes.extend([
            (IPVS, Ipvs::open().is_ok()),
            (IPV6, fabric::abilities().ipv6),
            (NFT, has_packet_filter()),
        ]),
        Datapath::Ebpf => probes.extend([
            (
                BPF,
                std::path::Path::new("/proc/sys/kernel/unprivileged_bpf_disabled").exists(),
            ),
            (REDIRECT_PEER, probe::has_redirect_peer()),
            (CLSACT, works(add_clsact(LOOPBACK_IFINDEX))),
            (NFT, ebpf_table::set(&Filter::default()).is_ok()),
        ]),
    }

    Ok(probes
        .into_iter()
        .filter(|(_, works)| !works)
        .map(|(lack, _)| lack)
        .collect())
}

/// Whether nf_tables or iptables-legacy works. IPVS can use either.
fn has_packet_filter() -> bool {
    let firewall = Netns::current().ok().and_then(|netns| Firewall::open(&netns).ok());
    firewall.is_some_and(|mut firewall| firewall.has_rules().is_ok())
}
