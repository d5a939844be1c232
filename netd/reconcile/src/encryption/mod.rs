//! This node's part in encryption between nodes.
//!
//! The leader turns encryption on and off in phases. Each node sets up its WireGuard [`device`], checks with [`probes`]
//! that its peers answer, and reports the result, on which the leader bases the next [`phase`].
//!
//! The phase alone decides which tunnel the data path uses. A failure here loses packets, and never makes them plain.
//!
//! `overlay/src/protection.rs` explains the devices, and `cluster::encryption` the phases and keys. netd has no
//! WireGuard of its own, because traffic must outlive netd.
//!
//! Gossip stays outside WireGuard, since one lost handshake costs 5 s, which is longer than the detection of a death.
//! Nodes behind NAT are the exception (`netd_gossip::nat`).

mod device;
mod phase;
mod probes;
mod tracking;

use std::{collections::BTreeSet, path::PathBuf, time::Instant};

use cluster::encryption::{EncryptionReport, describe_unreached};
use device::{DesiredDevice, Device};
use kernel::{
    Extent,
    wireguard::{self, WireguardError},
};
use model::{Intent, NodeId, encryption::EncryptionPhase, problem::Problem};
use netd_agent::datapath::EncryptionStatus;
use netd_config::Config;
use netd_gossip::{
    facts::{self, Facts},
    nat,
};
use overlay::{Protection, UntrackedWireguard};
use phase::SavedPhase;
use tracking::Tracking;

use crate::{
    desired::encryption::{TunnelMtu, peers},
    kernel_cache::{Expiry, Recheck, Rechecks},
    outcome::PassOutcome,
    pass_inputs::PassInputs,
};

/// Silent peers that the status names.
const MAX_LISTED: usize = 3;

pub(crate) struct Encryption {
    namespace: PathBuf,
    saved: SavedPhase,
    tracking: Tracking,
    /// `None` while encryption is off.
    device: Option<Device>,
    /// Changes of WireGuard raise no event.
    recheck: Expiry,
}

impl Encryption {
    pub(crate) fn open(config: &Config, rechecks: &Rechecks) -> Encryption {
        Encryption {
            namespace: config.tunnel_namespace(),
            saved: SavedPhase::open(&config.node.state_dir),
            tracking: Tracking::open(config),
            device: None,
            recheck: rechecks.new_expiry(&[Recheck::Routine]),
        }
    }

    /// Probes the peers soon, because a packet filter of this host has changed.
    pub(crate) fn probe_soon(&mut self) {
        if let Some(device) = &mut self.device {
            device.probes.hasten(Instant::now());
        }
    }

    /// Takes the exemption from conntrack that the data path has written. Trial probes begin only then.
    pub(crate) fn note_host_rules(&mut self, written: Option<UntrackedWireguard>) {
        self.tracking.note_rules(written);
        let Some(device) = &mut self.device else { return };
        let has_sent_trials = std::mem::replace(&mut device.sends_trials, written.is_some());
        if device.sends_trials && !has_sent_trials {
            self.probe_soon();
        }
    }

    /// Advances the probes. Returns whether a pass is needed.
    pub(crate) fn poll(&mut self) -> bool {
        self.device.as_mut().is_some_and(Device::poll)
    }

    /// Removes WireGuard. Call after the data path has deleted its encrypted devices. Returns the number of writes.
    pub(crate) fn remove(&mut self) -> Result<u64, WireguardError> {
        self.device = None;
        self.tracking.reset();
        wireguard::remove(&self.namespace)
    }

    /// Syncs WireGuard and records its status in `outcome`. Runs before the data path's pass, and returns the settings
    /// of the tunnel that the data path must build.
    pub(crate) fn pass(&mut self, pass: &PassInputs<'_>, outcome: &mut PassOutcome) -> Protection {
        let PassInputs {
            inputs, intent, facts, ..
        } = pass;
        outcome.problems.extend(self.saved.save(intent).err());
        // An outdated intent must not take the node back to an earlier phase, so a newer saved one wins.
        let newer_phase = self.saved.newer_than(intent);
        let phase = newer_phase.unwrap_or(intent.fields.cluster.encryption_phase);
        if phase == EncryptionPhase::Off {
            return Protection::default();
        }

        let me = inputs.me;
        let port = intent.fields.encryption_port();
        let underlay_mtu = pass.host.underlay_mtu;
        let mtu = TunnelMtu::new(intent, underlay_mtu);
        let probe = phase.receives_encrypted();
        let device = self.device.get_or_insert_default();
        if self.recheck.take_due() {
            device.request_resync();
        }
        device.sends_trials = self.tracking.can_try(port);
        outcome.writes += device.sync(DesiredDevice {
            namespace: self.namespace.clone(),
            state_dir: inputs.config.node.state_dir.clone(),
            me,
            own: intent.fields.node(me),
            port,
            mtu: mtu.of_device(),
            underlay_mtu,
            peers: peers(intent, facts, me),
            probe,
            stale: pass.extent == Extent::Additions || newer_phase.is_some(),
        });

        let Findings { problems, apart } = describe_problems(device, intent, facts, me);
        outcome.lasting_problems.extend(apart);
        // While tasks use the plain tunnel, a node without WireGuard still applies every other change.
        if device.problem.is_some() && phase.sends_encrypted() {
            outcome.problems.extend(problems);
        } else {
            outcome.lasting_problems.extend(problems);
        }

        let reached = device.probes.reached();
        let first_unreached = if probe {
            find_unreached(intent, me, phase, &reached)
        } else {
            None
        };
        let report = EncryptionReport {
            phase,
            port,
            registration: device.registration,
            device_problem: device.problem.clone(),
            pass_problem: None,
            unreached: first_unreached,
        };
        outcome.encryption = Some(EncryptionStatus {
            report,
            fragmented: probe && mtu.fragmented,
            reached,
            silent: device.probes.silent(),
            handshakes: device.handshakes.clone(),
        });

        // A peer behind NAT gossips through the tunnel, so the exemption itself may be why it seems dead.
        let is_behind_nat = |id| intent.fields.node(id).behind_nat;
        device
            .probes
            .excuse_from_trials(|id| !facts::is_forwarding(facts, id) && !is_behind_nat(id));
        // A node behind NAT begins all its sessions, so its firewall has no reason to open the port.
        let untracked = (!is_behind_nat(me)).then(|| self.tracking.decide(port, device.probes.trials().into_values()));

        Protection {
            phase,
            untracked,
            wireguard_port: Some(port),
            namespace: self.namespace.clone(),
            mtu: probe.then_some(mtu.of_tasks),
            ..Protection::default()
        }
    }
}

/// Returns the first node that should answer this node's probes, but is not among those `reached`.
fn find_unreached(intent: &Intent, me: NodeId, phase: EncryptionPhase, reached: &BTreeSet<NodeId>) -> Option<NodeId> {
    for (id, node) in intent.nodes.iter() {
        // A node that is down counts only while the cluster is switching between the tunnels.
        let is_excused = node.down && phase == EncryptionPhase::On;
        if is_excused || *id == me || reached.contains(id) {
            continue;
        }
        // Two nodes behind NAT are not expected to reach each other.
        if !nat::are_both_behind_nat(intent, me, *id) {
            return Some(*id);
        }
    }
    None
}

/// Problems for the node's status.
struct Findings {
    /// The device's failure, and the living peers that do not answer.
    problems: Vec<Problem>,
    /// The peers whose silence is expected, because both nodes are behind NAT.
    apart: Vec<Problem>,
}

fn describe_problems(device: &Device, intent: &Intent, facts: &Facts, me: NodeId) -> Findings {
    let name = |id: NodeId| intent.nodes.get(&id).map_or("this node", |node| node.hostname.as_str());
    let silent = device
        .probes
        .silent()
        .into_iter()
        // The device's own problem explains the silence better than a closed port.
        .filter(|id| facts::is_forwarding(facts, *id) && device.problem.is_none());
    let (apart, silent): (Vec<_>, Vec<_>) = silent.partition(|id| nat::are_both_behind_nat(intent, me, *id));

    let silent = silent
        .into_iter()
        .map(|id| describe_unreached(name(me), name(id), intent.fields.encryption_port()));
    let apart = apart
        .into_iter()
        .map(|id| nat::describe_unreachable_pair(name(me), name(id)));
    Findings {
        problems: device.problem.iter().cloned().chain(silent.take(MAX_LISTED)).collect(),
        apart: apart.take(MAX_LISTED).collect(),
    }
}
