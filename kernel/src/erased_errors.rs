//! Finds the remedy of an error of this package after `Box<dyn Error>` or anyhow has erased its type.

use std::error::Error;

use model::{
    error::chain,
    problem::{Explain, Problem},
};

use crate::{
    bpf::BpfError,
    conntrack::ConntrackError,
    firewall::FirewallError,
    ipvs::IpvsError,
    netlink::NetlinkError,
    netns::{NetnsError, ProcessError},
    rtnl::RtnlError,
    sockdiag::{SockDiagError, handover::HandoverError},
    sysctl::SysctlError,
    wireguard::WireguardError,
};

/// Like [`Explain::explain`], for an error of any type. The remedy is that of the outermost known error among it and
/// its sources. Known are the errors of this package's basic modules, but not those that only the reconciler meets.
pub fn explain(error: &(dyn Error + 'static)) -> Problem {
    let remedy = std::iter::successors(Some(error), |error| Error::source(*error)).find_map(find_remedy);
    Problem::new(chain(error), remedy.unwrap_or_default())
}

fn find_remedy(error: &(dyn Error + 'static)) -> Option<String> {
    fn remedy_as<E: Explain + 'static>(error: &(dyn Error + 'static)) -> Option<String> {
        error.downcast_ref::<E>()?.remedy()
    }

    // `io::Error::source` skips the error that was passed to `io::Error::other`.
    if let Some(payload) = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref) {
        return find_remedy(payload);
    }

    remedy_as::<BpfError>(error)
        .or_else(|| remedy_as::<ConntrackError>(error))
        .or_else(|| remedy_as::<WireguardError>(error))
        .or_else(|| remedy_as::<FirewallError>(error))
        .or_else(|| remedy_as::<HandoverError>(error))
        .or_else(|| remedy_as::<IpvsError>(error))
        .or_else(|| remedy_as::<NetlinkError>(error))
        .or_else(|| remedy_as::<NetnsError>(error))
        .or_else(|| remedy_as::<ProcessError>(error))
        .or_else(|| remedy_as::<RtnlError>(error))
        .or_else(|| remedy_as::<SockDiagError>(error))
        .or_else(|| remedy_as::<SysctlError>(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boxed_error_keeps_its_remedy_behind_its_sources() {
        let denied = std::io::Error::other("permission denied");
        let boxed: Box<dyn Error> = Box::new(NetnsError::Enter(denied));
        assert_eq!(
            explain(&*boxed).to_string(),
            "cannot enter a network namespace: permission denied; hint: run as root with CAP_SYS_ADMIN"
        );
    }

    #[test]
    fn the_remedy_is_found_inside_an_io_error() {
        let wrapped = std::io::Error::other(RtnlError::NoLink("eth9".to_owned()));
        assert_eq!(explain(&wrapped).remedies, ["ip -br link"]);
    }
}
