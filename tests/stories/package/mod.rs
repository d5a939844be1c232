//! The packages and their units, on hosts that boot Debian with systemd.
//!
//! `NETD_PACKAGE_DIR` names ready packages. `NETD_OLD_BIN_DIR` names the previous release's programs for the older package.
//!
//! These hosts can write only the sysctls of their network namespace, see only their own cgroups, and load no modules.
//! So only the lane `host` tests the packaged sysctls and modules, and the limits of tasks under systemd.

mod debian;
mod life_cycle;
mod release;
mod rpm_host;
mod units;
mod upgrade_check;

use lab::Host;
use tests::{create_app_network, running};

const INSTALL: &str = "dpkg -i /packages/netd_*.deb";
/// The flags of `cluster init`. These hosts keep the packaged configuration, and may lack WireGuard.
const UNENCRYPTED: &str = "--set encryption=off";
/// The script with which `netctl node add` installs a package.
const INSTALL_SCRIPT: &str = concat!(
    include_str!("../../../clients/netctl/src/provision/scripts/rpm_lock.sh"),
    include_str!("../../../clients/netctl/src/provision/scripts/install.sh")
);

/// Starts the service `web`, and publishes its port 80.
fn publish_web(manager: &Host, replicas: usize) -> anyhow::Result<()> {
    create_app_network(manager)?;
    let create =
        format!("service create web --network app --replicas {replicas} -- /opt/lab-tool serve --port 80 --task one");
    manager.netctl(&create)?.ok()?;
    running(manager, replicas)?;
    manager.netctl("service publish web 80")?.ok().map(drop)
}
