//! Remembers failed steps, so that those which depend on them are skipped.

use std::collections::BTreeSet;

use overlay::{Ns, OverlayStep};

pub(super) fn deletes_link(step: &OverlayStep) -> bool {
    matches!(step, OverlayStep::DeleteLink { .. })
}

/// Namespaces and devices that could not be created or brought up. Dependent steps are skipped.
#[derive(Default)]
pub(super) struct Broken {
    devices: BTreeSet<(Ns, String)>,
    sandboxes: BTreeSet<Ns>,
}

impl Broken {
    /// Records the namespace or devices that the failure of `step` leaves unusable.
    pub(super) fn record_failure(&mut self, step: &OverlayStep) {
        match step {
            OverlayStep::CreateSandbox { path, .. } => {
                self.sandboxes.insert(Ns::Sandbox(path.clone()));
            }
            OverlayStep::CreateVxlan { name, .. } => {
                self.devices.insert((Ns::Host, name.clone()));
            }
            OverlayStep::CreateTunnel { sandbox, name, .. } => {
                self.devices.insert((Ns::Sandbox(sandbox.clone()), name.clone()));
            }
            OverlayStep::CreateVeth {
                ns, name, far, peer, ..
            } => {
                self.devices.insert((ns.clone(), name.clone()));
                self.devices.insert((far.clone(), peer.clone()));
            }
            OverlayStep::ChangeLink { ns, name, .. } => {
                self.devices.insert((ns.clone(), name.clone()));
            }
            // Without its filters a device would accept packets from any sender.
            OverlayStep::AddClsact { ns, link } | OverlayStep::AddClassifier { ns, link, .. } => {
                self.devices.insert((ns.clone(), link.clone()));
            }
            _ => {}
        }
    }

    /// Returns the name of a broken namespace or device that `step` needs, or `None` if the step may run.
    /// Deleting a device is always allowed.
    pub(super) fn failed_dependency(&self, step: &OverlayStep) -> Option<String> {
        if deletes_link(step) {
            return None;
        }

        let target = match step {
            OverlayStep::CreateTunnel { sandbox, .. } => Some(Ns::Sandbox(sandbox.clone())),
            OverlayStep::CreateVeth { far, .. } => Some(far.clone()),
            _ => None,
        };
        let sandbox = [target.as_ref(), Some(step.ns())]
            .into_iter()
            .flatten()
            .find(|ns| self.sandboxes.contains(*ns));
        if let Some(ns) = sandbox {
            return Some(ns.to_string());
        }

        let key = (step.ns().clone(), step.link()?.to_owned());
        self.devices.contains(&key).then_some(key.1)
    }
}
