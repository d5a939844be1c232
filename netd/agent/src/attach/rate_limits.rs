//! Reports the rate limits that CNI's plug-in `bandwidth` sets on the host's end of a veth. The eBPF programs redirect
//! packets past the qdiscs there, and the plug-in cannot know that.

use kernel::rtnl::{Rtnl, RtnlError};
use model::{EndpointId, hint};

use crate::Agent;

impl Agent {
    pub fn rate_limit_problems(&self) -> Vec<String> {
        if self.endpoints().all().values().all(|e| e.attachment.is_none()) {
            return Vec::new();
        }
        let describe = |id| {
            let message = format!("endpoint {id}: overlay and published traffic bypasses the rate limit on its veth");
            hint::inline(
                &message,
                "a qdisc inside the container, in place of the plug-in bandwidth",
            )
        };
        match limited_endpoints() {
            Ok(ids) => ids.into_iter().map(describe).collect(),
            Err(e) => vec![format!("cannot read the rate limits of containers: {e}")],
        }
    }
}

fn limited_endpoints() -> Result<Vec<EndpointId>, RtnlError> {
    let mut rtnl = Rtnl::open()?;
    // The first limits what a container receives. The second diverts what it sends to a limited device.
    let devices = rtnl.devices_with_qdisc(&["tbf", "ingress"])?;
    if devices.is_empty() {
        return Ok(Vec::new());
    }
    let limited = rtnl.links()?.into_iter().filter(|link| devices.contains(&link.index));
    Ok(limited
        .filter_map(|link| overlay::names::endpoint_of(&link.alias?))
        .collect())
}
