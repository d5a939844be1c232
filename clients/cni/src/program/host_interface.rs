//! Finds the host's end of a container's veth, which chained plug-ins expect in the result of ADD.

use std::fs;

use crate::cni::HostInterface;
use model::EndpointId;

/// Searches the host's devices for the endpoint's veth. Returns `None` on the IPVS data path, where that end is in the
/// network's own namespace.
///
/// The prefix and the alias are those of docs/design/datapaths.md, "Names of things in the kernel".
pub(crate) fn find(id: &EndpointId) -> Option<HostInterface> {
    let alias = format!("netd:ep:{id}");
    fs::read_dir("/sys/class/net").ok()?.flatten().find_map(|device| {
        let read = |file| Some(fs::read_to_string(device.path().join(file)).ok()?.trim_end().to_owned());
        let name = device.file_name().into_string().ok()?;
        if !name.starts_with("nv") || read("ifalias")? != alias {
            return None;
        }
        read("address").map(|mac| HostInterface { name, mac })
    })
}
