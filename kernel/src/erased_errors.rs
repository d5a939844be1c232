//! Finds the remedy of an error of this package after `Box<dyn Error>` or anyhow has erased its type.

use std::error::Error;

use model::{
    error::chain,
    problem::{Explain, Problem},
};

use crate::{
    bpf::BpfError,
    firewall::FirewallError,
    ipvs::IpvsError,
    netlink::NetlinkError,
    netns::{NetnsError, ProcessError},
    rtnl::RtnlError,
    sockdiag::{SockDiagError, handover::HandoverError},
    sysctl::SysctlError,
};

/// Like [`Explain::explain`], for an error of any type. The remedy is that of the outermost error of this package
/// among it and its sources.
pub fn explain(error: &(dyn Error + 'static)) -> Problem {
    let remedy = std::iter::successors(Some(error), |error| Error::source(*error)).find_map(find_remedy);
    Problem::new(chain(error), remedy.unwrap_or_default())
}

fn find_remedy(error: &(dyn Error + 'static)) -> Option<String> {
    fn remedy_as<E: Explain + 'static>(error: &(dyn Error + 'static)) -> Option<String> {
        error.downcast_ref::<E>()?.remedy()
    }

    remedy_as::<BpfError>(error)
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
}
