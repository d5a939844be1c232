//! Makes the kernel load the module `ip_vs`.
//!
//! Resolving the netlink family `IPVS` needs a module alias that stock kernels up to 5.15 lack. So netd queries the
//! revision of the match `xt_ipvs` (`nfnl_compat_get` in net/netfilter/nft_compat.c). That loads the match, which
//! depends on `ip_vs`.

use netlink_sys::protocols::NETLINK_NETFILTER;

use crate::netlink::{NetlinkError, Request, Socket, Writer};

/// `NFNL_SUBSYS_NFT_COMPAT << 8`, and `NFNL_MSG_COMPAT_GET` of linux/netfilter/nf_tables_compat.h.
const GET_REVISION: u16 = 11 << 8;
const NFTA_COMPAT_NAME: u16 = 1;
const NFTA_COMPAT_REV: u16 = 2;
const NFTA_COMPAT_TYPE: u16 = 3;
/// A match, not a target.
const MATCH: u32 = 0;

/// Loads `ip_vs` by asking for the match. Fails, and loads nothing, if the kernel lacks the match or
/// nf_tables.
pub(super) fn load() -> Result<(), NetlinkError> {
    Socket::open(NETLINK_NETFILTER)?
        .get(&revision_request("ipvs"))
        .map(drop)
}

fn revision_request(match_name: &str) -> Request {
    // `struct nfgenmsg`: family, version, resource.
    let mut writer = Writer(vec![libc::AF_INET as u8, 0, 0, 0]);
    writer
        .string(NFTA_COMPAT_NAME, match_name)
        .be32(NFTA_COMPAT_REV, 0)
        .be32(NFTA_COMPAT_TYPE, MATCH);
    Request {
        kind: GET_REVISION,
        flags: 0,
        body: writer.0,
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    fn is_loaded() -> bool {
        let modules = std::fs::read_to_string("/proc/modules").unwrap_or_default();
        modules.lines().any(|l| l.starts_with("ip_vs "))
    }

    #[test]
    #[ignore = "takes a module out of the kernel: for the lanes with a stock kernel"]
    fn the_module_comes_without_its_familys_name() {
        let users = mesh::ipvs::Scheduler::ALL.map(|scheduler| format!("ip_vs_{scheduler}"));
        let users = users.iter().map(String::as_str);
        let all = ["-r", "xt_ipvs"].into_iter().chain(users).chain(["ip_vs"]);
        let modprobe = std::fs::read_to_string("/proc/sys/kernel/modprobe").unwrap_or_default();
        assert!(is_loaded(), "this test needs ip_vs as a loaded module");
        let done = Command::new(modprobe.trim()).args(all).status().unwrap();
        assert!(done.success() && !is_loaded());
        load().unwrap();
        assert!(is_loaded());
    }
}
