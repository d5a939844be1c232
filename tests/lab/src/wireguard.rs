//! Gives a host WireGuard, from the kernel or from wireguard-go.

use std::time::Duration;

use crate::{Host, eventually};

/// The longest wait for wireguard-go to start or to end.
const TIMEOUT: Duration = Duration::from_secs(100);

/// Starts wireguard-go for netd, unless the kernel has WireGuard.
pub fn provide_wireguard(host: &Host) -> anyhow::Result<()> {
    if kernel_has_wireguard(host)? {
        return Ok(());
    }
    start_wireguard_go(host, "nw0")
}

pub fn kernel_has_wireguard(host: &Host) -> anyhow::Result<bool> {
    Ok(host.sh("unshare --net ip link add trial type wireguard")?.success())
}

/// Starts wireguard-go with `device`. First waits for the end of an earlier one, which follows the deletion of its device.
pub fn start_wireguard_go(host: &Host, device: &str) -> anyhow::Result<()> {
    let argv = ["wireguard-go", "--foreground", device];
    eventually("the former wireguard-go to end", TIMEOUT, || {
        Ok(host.processes(&argv.join(" "))?.is_empty())
    })?;
    host.keep(host.spawn(device, &argv)?)?;
    eventually("wireguard-go to listen", TIMEOUT, || {
        // `wg` deletes a socket that is bound but does not listen yet.
        let listens = host
            .sh("ss -Hx state listening")?
            .stdout
            .contains(&format!("/{device}.sock"));
        Ok(listens && host.sh(&format!("wg show {device} listen-port"))?.success())
    })?;
    Ok(())
}
