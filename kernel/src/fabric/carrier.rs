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
    rtnl::Rtnl,
};

/// Longest wait for all devices of a plan.
const LIMIT: Duration = Duration::from_secs(2);
/// Poll interval.
const AGAIN: Duration = Duration::from_millis(2);

/// Waits until the devices that a plan has brought up can send.
pub(super) fn wait(plan: &OverlayPlan) {
    let mut up: BTreeMap<&Ns, Vec<&str>> = BTreeMap::new();
    for step in &plan.steps {
        if let OverlayStep::ChangeLink { ns, name, change } = step
            && change.up
        {
            up.entry(ns).or_default().push(name);
        }
    }
    let until = Instant::now() + LIMIT;
    for (ns, names) in up {
        match ns {
            Ns::Host => running(&names, until),
            Ns::Sandbox(path) | Ns::Task(path) => {
                // A namespace that has vanished needs no wait.
                let _ = Netns::open(path).and_then(|netns| netns::visit(&netns, || running(&names, until)));
            }
        }
    }
}

/// Waits for devices of the calling thread's namespace.
fn running(names: &[&str], until: Instant) {
    let Ok(mut rtnl) = Rtnl::open() else {
        return;
    };
    for name in names {
        while let Ok(Some(link)) = rtnl.link(name)
            && link.up
            && link.carrier
            && !link.running
            && Instant::now() < until
        {
            sleep(AGAIN);
        }
    }
}
