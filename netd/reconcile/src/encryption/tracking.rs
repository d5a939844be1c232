//! Decides whether WireGuard's own packets may skip connection tracking.
//!
//! Tracking them costs about a twentieth of an encrypted stream's CPU time. But some hosts need it: a firewall may admit
//! these packets only as replies, or translate their addresses. netd does not try to read that from other programs' rules.
//! It exempts the packets of one length, which only its *trial probes* have. If every living peer answers those, it
//! exempts all packets. The trial probes go on, and tracking returns when they fail.
//!
//! A host that needs tracking drops its peers' trial probes too, so they also keep tracking. A node behind NAT exempts
//! nothing. It gossips through the tunnel, so its peers count its failed trials even while it seems dead.

use std::{fs, io, path::PathBuf};

use model::problem::Cause;
use netd_config::Config;
use netd_support::problems::record_result;
use overlay::UntrackedWireguard;

/// The length of a trial probe's IP packet inside the tunnel.
///
/// WireGuard pads packets to a multiple of 16 bytes, and the shortest VXLAN packet has 70. So no packet of a task has
/// the same length on the wire.
pub(super) const TRIAL_PROBE_LENGTH: u32 = 64;
/// The UDP header, and the header and the tag of a WireGuard data message, in bytes.
const WIREGUARD_DATAGRAM_OVERHEAD: u16 = 8 + 16 + 16;

/// The result of the trial probes of one peer. The order goes from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Trial {
    Failed,
    /// No answer yet, and too few probes to give up.
    Pending,
    Passed,
}

/// Whether the packets of WireGuard's port are tracked.
pub(super) struct Tracking {
    /// Holds the exempt port, so that a restarted netd leaves the rules as they are. It is in the run directory, and so
    /// lasts as long as those rules: until a reboot.
    file: PathBuf,
    /// The port of which all packets are exempt.
    exempt_port: Option<u16>,
    /// The port for which the host's rules exempt at least the trial probes.
    port_in_rules: Option<u16>,
}

impl Tracking {
    pub(super) fn open(config: &Config) -> Tracking {
        Tracking::at(config.node.run_dir.join("untracked-wireguard-port"))
    }

    fn at(file: PathBuf) -> Tracking {
        // Without a readable file the packets are tracked, which works on every host.
        let exempt_port = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok());
        Tracking {
            file,
            exempt_port,
            port_in_rules: exempt_port,
        }
    }

    /// Whether trial probes on `port` prove anything. They do not while the host still tracks them.
    pub(super) fn can_try(&self, port: u16) -> bool {
        self.port_in_rules == Some(port)
    }

    /// Records the exemption that the data path has written.
    pub(super) fn note_rules(&mut self, written: Option<UntrackedWireguard>) {
        self.port_in_rules = written.map(|untracked| untracked.port);
    }

    /// Returns the packets to exempt, given the trials of the living peers.
    pub(super) fn decide(&mut self, port: u16, trials: impl IntoIterator<Item = Trial>) -> UntrackedWireguard {
        let exempts_all = match trials.into_iter().min() {
            Some(Trial::Passed) => true,
            Some(Trial::Failed) => false,
            Some(Trial::Pending) | None => self.exempt_port == Some(port),
        };
        self.set_exempt_port(exempts_all.then_some(port));

        let trial_length = TRIAL_PROBE_LENGTH as u16 + WIREGUARD_DATAGRAM_OVERHEAD;
        UntrackedWireguard {
            port,
            only_udp_length: (!exempts_all).then_some(trial_length),
        }
    }

    /// Forgets the results of all trials.
    pub(super) fn reset(&mut self) {
        self.set_exempt_port(None);
        self.port_in_rules = None;
    }

    fn set_exempt_port(&mut self, port: Option<u16>) {
        if self.exempt_port == port {
            return;
        }
        self.exempt_port = port;

        let saved = match port {
            Some(port) => {
                tracing::info!("WireGuard's packets skip connection tracking, because all peers answer without it");
                fs::write(&self.file, port.to_string())
            }
            None => {
                tracing::info!("WireGuard's packets no longer skip connection tracking");
                fs::remove_file(&self.file).or_else(|e| match e.kind() {
                    io::ErrorKind::NotFound => Ok(()),
                    _ => Err(e),
                })
            }
        };
        let hint = "traffic is not affected, but a restarted netd may rewrite two packet rules";
        record_result(Cause::Disk, &format!("write {}", self.file.display()), hint, &saved);
    }
}

#[cfg(test)]
mod tests {
    use super::{Trial::*, *};

    const PORT: u16 = 7947;

    #[test]
    fn all_packets_are_exempt_from_the_last_passed_trial_to_the_first_failed_one() {
        let file = std::env::temp_dir().join(format!("netd-untracked-port-{}", std::process::id()));
        let steps: [(u16, &[Trial], bool); 9] = [
            (PORT, &[], false),
            (PORT, &[Passed, Pending], false),
            (PORT, &[Passed, Passed], true),
            (PORT, &[Passed, Pending], true),
            (PORT, &[], true),
            (PORT, &[Passed, Pending, Failed], false),
            (PORT, &[Pending], false),
            (PORT, &[Passed], true),
            (PORT + 1, &[Pending], false),
        ];

        for (port, trials, exempts_all) in steps {
            // Each step follows a restart of netd.
            let untracked = Tracking::at(file.clone()).decide(port, trials.iter().copied());
            assert_eq!(untracked.only_udp_length.is_none(), exempts_all, "{port} {trials:?}");
        }
        assert!(!file.exists());
    }
}
