//! Waits until new devices can send.
//!
//! A new veth pair drops packets until the kernel's linkwatch has run. That usually takes milliseconds, but up to a
//! second while many devices change. A lost first packet delays the client by a second.

use std::{
    collections::BTreeMap,
    thread::sleep,
    time::{Duration, Instant},
};

use overlay::{Ns, OverlayPlan, OverlayStep};

use crate::{
    netns::{self, Netns},
    rtnl::{Link, Rtnl},
};

/// Longest wait for all devices of a plan.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Waits until the devices that a plan has brought up can send.
pub(super) fn wait(plan: &OverlayPlan) {
    let mut brought_up: BTreeMap<&Ns, Vec<&str>> = BTreeMap::new();
    for step in &plan.steps {
        if let OverlayStep::ChangeLink { ns, name, change } = step
            && change.up
        {
            brought_up.entry(ns).or_default().push(name);
        }
    }

    let deadline = Instant::now() + TIMEOUT;
    for (ns, names) in brought_up {
        match ns {
            Ns::Host => wait_until_running(&names, deadline),
            Ns::Sandbox(path) | Ns::Task(path) => {
                // A namespace that has vanished needs no wait.
                let _ =
                    Netns::open(path).and_then(|netns| netns::visit(&netns, || wait_until_running(&names, deadline)));
            }
        }
    }
}

/// Waits for devices of the calling thread's namespace.
fn wait_until_running(names: &[&str], deadline: Instant) {
    let Ok(mut rtnl) = Rtnl::open() else {
        return;
    };
    for name in names {
        while let Ok(Some(link)) = rtnl.link(name)
            && awaits_linkwatch(&link)
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL);
        }
    }
}

/// Whether the device has a carrier, but the kernel has not marked it as running yet.
fn awaits_linkwatch(link: &Link) -> bool {
    link.up && link.carrier && !link.running
}
