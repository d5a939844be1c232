//! Finds the features that a data path needs and the kernel lacks, by trying them in a temporary namespace.

use std::net::{Ipv4Addr, SocketAddrV4};

use model::{Mac, row::Datapath};
use nix::errno::Errno;
use overlay::Filter;

use crate::{
    bpf::probe,
    fabric,
    firewall::{Firewall, NatBypass, dns_port, ebpf_table},
    ipvs::Ipvs,
    modules::Lack,
    netns::{self, Netns, NetnsError},
    rtnl::{
        Rtnl, RtnlError,
        request::{VethEnd, create_external_vxlan, create_veth},
        tc::add_clsact,
    },
};

const fn lack(what: &'static str, option: &'static str, module: &'static str) -> Lack {
    Lack { what, option, module }
}

const VETH: Lack = lack("veth", "CONFIG_VETH", "veth");
const VXLAN: Lack = lack("VXLAN", "CONFIG_VXLAN", "vxlan");
const IPVS: Lack = lack("IPVS", "CONFIG_IP_VS", "ip_vs");
const IPV6: Lack = lack("IPv6", "CONFIG_IPV6, and no ipv6.disable=1", "");
const BPF: Lack = lack("eBPF", "CONFIG_BPF_SYSCALL", "");
const REDIRECT_PEER: Lack = lack("the eBPF helper redirect_peer", "the features of Linux 5.10", "");
const CLSACT: Lack = lack("the qdisc clsact", "CONFIG_NET_SCH_INGRESS", "sch_ingress");
const NFT: Lack = lack(
    "nf_tables with NAT",
    "CONFIG_NF_TABLES_INET, CONFIG_NFT_CT, CONFIG_NFT_MASQ",
    "nf_tables, nft_ct, nft_chain_nat, nft_masq",
);

/// The only side effect is that the kernel loads modules.
pub fn lacks(datapath: Datapath) -> Result<Vec<Lack>, NetnsError> {
    let mut lacks = netns::run_in_new(|| try_out(datapath))?.map_err(NetnsError::Rtnl)?;
    if datapath == Datapath::Ipvs && lacks.is_empty() {
        lacks = fabric::routed_lacks()?;
    }
    Ok(lacks)
}

/// Features that only some tasks need, each with its use.
pub fn lacks_for_tasks() -> Result<Vec<Lack>, NetnsError> {
    let anywhere = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 53);
    let owns_tables = netns::run_in_new(|| NatBypass::open(anywhere, Ipv4Addr::UNSPECIFIED).is_ok())?;
    let diverts = netns::run_in_new(|| dns_port::divert(Ipv4Addr::LOCALHOST).is_ok())?;
    let lacks_nft = || netns::run_in_new(|| ebpf_table::set(&Filter::default()).is_err());
    // SAFETY: the kernel refuses the size 0 before it follows a pointer.
    let sets_mounts = Errno::result(unsafe { libc::syscall(libc::SYS_mount_setattr, -1, 0usize, 0, 0usize, 0usize) });
    let trials = [
        // A kernel without nf_tables is no old one.
        (
            lack(
                "tables of nf_tables with an owner, for names in containers of `docker run`",
                "the features of Linux 5.12",
                "",
            ),
            owns_tables || lacks_nft()?,
        ),
        (
            lack(
                "nft_socket, for tasks that listen on 0.0.0.0:53",
                "CONFIG_NFT_SOCKET",
                "nft_socket",
            ),
            diverts || lacks_nft()?,
        ),
        (
            lack(
                "mount_setattr, for the mounts of processes",
                "the features of Linux 5.12",
                "",
            ),
            sets_mounts != Err(Errno::ENOSYS),
        ),
    ];
    Ok(trials
        .into_iter()
        .filter(|(_, works)| !works)
        .map(|(what, _)| what)
        .collect())
}

fn try_out(datapath: Datapath) -> Result<Vec<Lack>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    let mut works = |request| rtnl.execute_all(&[request]).is_ok();
    let end = |name| VethEnd {
        name,
        mac: None,
        mtu: None,
        netns: None,
    };
    let mut trials = vec![
        (VETH, works(create_veth(&end("near"), &end("far")))),
        (VXLAN, works(create_external_vxlan("tunnel", 4789, Mac([2; 6]), 1500))),
    ];
    match datapath {
        Datapath::Ipvs => trials.extend([
            (IPVS, Ipvs::open().is_ok()),
            (IPV6, fabric::abilities().ipv6),
            (NFT, has_packet_filter()),
        ]),
        Datapath::Ebpf => trials.extend([
            (
                BPF,
                std::path::Path::new("/proc/sys/kernel/unprivileged_bpf_disabled").exists(),
            ),
            (REDIRECT_PEER, probe::has_redirect_peer()),
            // The loopback has index 1 in every namespace.
            (CLSACT, works(add_clsact(1))),
            (NFT, ebpf_table::set(&Filter::default()).is_ok()),
        ]),
    }
    Ok(trials
        .into_iter()
        .filter(|(_, works)| !works)
        .map(|(lack, _)| lack)
        .collect())
}

/// IPVS can use iptables-legacy in place of nf_tables.
fn has_packet_filter() -> bool {
    let firewall = Netns::current().ok().and_then(|netns| Firewall::open(&netns).ok());
    firewall.is_some_and(|mut firewall| firewall.is_there().is_ok())
}
