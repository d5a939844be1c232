//! Makes the WireGuard device match the view, and probes its peers.
//!
//! The device lives in a network namespace of its own. Pings through it show which peers are reachable; [`Probes`]
//! schedules them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::{Duration, Instant},
};

use kernel::{
    netns::NetnsId,
    wireguard::{EchoSocket, TunnelNamespace, WireguardError},
};
use model::{
    NodeId,
    encryption::Registration,
    fields::NodeFields,
    problem::{Cause, Explain, Problem},
};
use netd_identity::WireguardKeys;
use overlay::{
    inner_address,
    wireguard::{ObservedWireguard, WantedPeer, WantedWireguard, WireguardStep, plan},
};

use super::{
    probes::{Probes, Replies},
    tracking::TRIAL_PROBE_LENGTH,
};
use crate::desired::encryption::Peer;

/// Pause after a failure. A module that is loaded later raises no event.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Everything that the device's configuration depends on.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct DesiredDevice {
    pub namespace: PathBuf,
    pub state_dir: PathBuf,
    pub me: NodeId,
    /// This node's entry in the intent, with its registered key.
    pub own: NodeFields,
    pub port: u16,
    pub mtu: u32,
    pub underlay_mtu: u32,
    pub peers: BTreeMap<NodeId, Peer>,
    /// Whether to ping the peers.
    pub probe: bool,
    /// The view may be older than the device, which then keeps its peers.
    pub stale: bool,
}

impl DesiredDevice {
    /// Whether the tunnel to `peer` is the same as in `before`, so that earlier probe results stay valid.
    fn has_same_path(&self, before: &DesiredDevice, peer: &NodeId) -> bool {
        self.own.wireguard == before.own.wireguard
            && self.mtu == before.mtu
            && self.peers.get(peer) == before.peers.get(peer)
    }
}

/// The WireGuard device, and the results of its last sync.
#[derive(Default)]
pub(super) struct Device {
    last: Option<DesiredDevice>,
    /// When to compare the device even with an unchanged view.
    resync_at: Option<Instant>,
    /// The socket for pings, and the namespace that it was opened in.
    echo: Option<(NetnsId, EchoSocket)>,
    pub probes: Probes,
    /// Whether a trial probe goes with each probe.
    pub sends_trials: bool,
    /// The public key and MTU to report to the leader.
    pub registration: Option<Registration>,
    /// The time of the last handshake with each peer that has had one.
    pub handshakes: BTreeMap<NodeId, u64>,
    pub problem: Option<Problem>,
}

impl Device {
    pub(super) fn request_resync(&mut self) {
        self.resync_at = Some(Instant::now());
    }

    /// Reads replies and sends the probes that are due. Returns whether a pass is needed.
    pub(super) fn poll(&mut self) -> bool {
        if let Some(last) = &self.last {
            // The socket is missing only if it or its namespace cannot be opened. The probes then go unanswered.
            let echo = self.echo.as_ref().map(|(_, echo)| echo);
            let before = self.peer_states();
            let trials_before = self.probes.trials();

            let mut replies = Replies::default();
            for reply in echo.into_iter().flat_map(EchoSocket::replies) {
                match reply.size {
                    TRIAL_PROBE_LENGTH => replies.to_trials.insert(reply.from),
                    _ => replies.to_probes.insert(reply.from),
                };
            }
            for address in self.probes.advance(&replies, self.sends_trials, Instant::now()) {
                let Some(echo) = echo else { continue };
                // The trial goes first. It bypasses this host's NAT, and so may arrive from another address, which the
                // peer then sends to. The tracked probe corrects that at once.
                if self.sends_trials {
                    echo.send(address, TRIAL_PROBE_LENGTH);
                }
                echo.send(address, last.mtu);
            }

            if before != self.peer_states() || trials_before != self.probes.trials() {
                self.request_resync();
            }
        }
        self.resync_at.is_some_and(|resync_at| resync_at <= Instant::now())
    }

    /// The probe results that the device's configuration and the node's status depend on.
    fn peer_states(&self) -> [BTreeSet<NodeId>; 3] {
        [self.probes.reached(), self.probes.silent(), self.probes.lost()]
    }

    /// Configures the device if `desired` has changed or a resync is due. Returns the number of writes. A failure is
    /// kept in `problem`, and retried.
    pub(super) fn sync(&mut self, desired: DesiredDevice) -> u64 {
        let is_resync_due = self.poll();
        if !is_resync_due && self.last.as_ref() == Some(&desired) {
            return 0;
        }

        let mut writes = 0;
        self.problem = self
            .try_sync(&desired, &mut writes)
            .err()
            .map(|problem| problem.caused_by(Cause::Encryption));
        self.resync_at = self.problem.as_ref().map(|_| Instant::now() + RETRY_DELAY);

        self.update_probed_peers(&desired);
        self.last = Some(desired);
        // Send the first probes to new peers without waiting for the next poll.
        self.poll();
        writes
    }

    /// Starts probing new peers, and starts over for those whose tunnel has changed.
    ///
    /// Probes go on while the device has a problem. Only they tell whether it still carries packets, and gossip keeps
    /// each peer's last result until it gets another.
    fn update_probed_peers(&mut self, desired: &DesiredDevice) {
        if !desired.probe {
            self.probes = Probes::default();
            return;
        }

        let last = self.last.as_ref();
        self.probes
            .retain(|id| last.is_some_and(|last| desired.has_same_path(last, id)));
        for (id, peer) in &desired.peers {
            // Behind NAT, a probe before the peer's address is known would put off the handshake by 5 s.
            let awaits_address = desired.own.behind_nat && peer.endpoint.is_none();
            if !awaits_address {
                self.probes.add(desired.me, *id, Instant::now());
            }
        }
    }

    /// Loads or rotates the keys, and configures the device. Sets `writes` even if configuring fails midway.
    fn try_sync(&mut self, desired: &DesiredDevice, writes: &mut u64) -> Result<(), Problem> {
        let mut namespace = TunnelNamespace::open(&desired.namespace).map_err(|e| e.explain())?;
        // If the namespace was replaced, close the old socket. It would keep the old namespace alive, whose device
        // holds WireGuard's port.
        self.echo.take_if(|(id, _)| *id != namespace.id());
        // The device of an earlier run still forwards if a later step fails, so it must be probed.
        if self.echo.is_none() {
            self.echo = Some((namespace.id(), namespace.echo_socket().map_err(|e| e.explain())?));
        }

        let keys = WireguardKeys::load_and_rotate(&desired.state_dir, &desired.own).map_err(|e| {
            Problem::new(
                format!("cannot keep WireGuard's key in {}: {e}", desired.state_dir.display()),
                "df -h",
            )
        })?;
        self.registration = Some(keys.registration(desired.underlay_mtu));

        let result = self.configure(&mut namespace, desired, &keys);
        *writes = namespace.writes;
        result.map_err(|e| e.explain())
    }

    fn configure(
        &mut self,
        namespace: &mut TunnelNamespace,
        desired: &DesiredDevice,
        keys: &WireguardKeys,
    ) -> Result<(), WireguardError> {
        let device = namespace.ensure_device()?;
        let mut observed = namespace.observe(&device)?;
        let is_new = observed.peers.is_empty();
        let handshakes = desired
            .peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, observed.peers.get(&peer.key)?.last_handshake)));
        self.handshakes = handshakes.filter(|(_, time)| *time > 0).collect();

        // An outdated view must not overwrite newer peers, but it is better than none.
        let keeps_peers = desired.stale && !observed.peers.is_empty();
        if !keeps_peers {
            let mut steps = self.forget_lost_peers(desired, &mut observed);
            steps.extend(plan(&self.wanted(desired, keys), &observed));
            namespace.apply(&device, &steps, desired.port)?;
        }

        namespace.bring_up(&device, inner_address(desired.me), desired.mtu, desired.port)?;
        if is_new {
            // A new device has no sessions. Fresh probes start a handshake with every peer.
            self.probes = Probes::default();
        }
        Ok(())
    }

    /// Plans the removal of peers behind NAT that have stopped answering. Also takes them out of `observed`, so
    /// that the following plan adds them anew.
    ///
    /// WireGuard refuses a handshake that is older than the peer's last, as after a boot with the clock set back, and
    /// this node cannot begin one with a peer behind NAT. Adding the peer anew clears its handshake time. That also
    /// limits the removal to once for each session.
    fn forget_lost_peers(&self, desired: &DesiredDevice, observed: &mut ObservedWireguard) -> Vec<WireguardStep> {
        let lost = self.probes.lost();
        let behind_nat = lost
            .iter()
            .filter_map(|id| desired.peers.get(id))
            .filter(|peer| peer.endpoint.is_none());
        let keys = BTreeSet::from_iter(behind_nat.map(|peer| peer.key));
        let forgotten = observed
            .peers
            .extract_if(.., |key, peer| keys.contains(key) && peer.last_handshake > 0);
        forgotten.map(|(key, _)| WireguardStep::RemovePeer(key)).collect()
    }

    fn wanted(&self, desired: &DesiredDevice, keys: &WireguardKeys) -> WantedWireguard {
        let silent = self.probes.silent();
        let peers = desired.peers.iter().map(|(id, peer)| {
            let has_moved = self.last.as_ref().is_some_and(|last| last.peers.get(id) != Some(peer));
            let wanted = WantedPeer {
                address: inner_address(*id),
                endpoint: peer.endpoint,
                keepalive: peer.keepalive,
                answers: !has_moved && !silent.contains(id),
            };
            (peer.key, wanted)
        });
        WantedWireguard {
            private_key: keys.private_key(),
            port: desired.port,
            peers: peers.collect(),
        }
    }
}
