//! Warns about container rate limits that netd's traffic bypasses.
//!
//! CNI's `bandwidth` plug-in limits a container with qdiscs on the host's end of its veth. netd's eBPF
//! programs redirect packets past those qdiscs, and the plug-in cannot detect that.

use kernel::rtnl::{Rtnl, RtnlError};
use model::{
    EndpointId,
    problem::{Cause, Explain, Problem},
};

use crate::Agent;

impl Agent {
    /// Returns a problem for each endpoint with such a limit. Blocking.
    pub fn rate_limit_problems(&self) -> Vec<Problem> {
        if self
            .endpoints()
            .all()
            .values()
            .all(|endpoint| endpoint.attachment.is_none())
        {
            return Vec::new();
        }

        match limited_endpoints() {
            Ok(ids) => ids.into_iter().map(describe_bypass).collect(),
            Err(e) => {
                vec![
                    e.explain()
                        .context("cannot read the rate limits of containers")
                        .caused_by(Cause::Kernel),
                ]
            }
        }
    }
}

fn describe_bypass(id: EndpointId) -> Problem {
    let problem = Problem::new(
        "overlay and published traffic bypasses the rate limit on its veth",
        "a qdisc inside the container, in place of the plug-in bandwidth",
    );
    problem.of_endpoint(&id).caused_by(Cause::Configuration)
}

fn limited_endpoints() -> Result<Vec<EndpointId>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    // `tbf` limits what a container receives. `ingress` diverts what it sends to a limited device.
    let devices = rtnl.devices_with_qdisc(&["tbf", "ingress"])?;
    if devices.is_empty() {
        return Ok(Vec::new());
    }

    let limited = rtnl.links()?.into_iter().filter(|link| devices.contains(&link.index));
    Ok(limited
        .filter_map(|link| overlay::names::endpoint_of(&link.alias?))
        .collect())
}
