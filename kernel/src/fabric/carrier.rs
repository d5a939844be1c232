//! Waits until new devices can send, and makes sure that they receive IPv6.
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
    rtnl::{Link, Route, RouteKind, Rtnl, RtnlError, request},
};

/// Longest wait for all devices of a plan.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The lifetime of a provisional `local` route. It must expire, since it would outlast the deletion of its address.
const PROVISIONAL_ROUTE_SECONDS: u32 = 3600;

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
            Ns::Host => wait_until_running(ns, &names, deadline),
            Ns::Sandbox(path) | Ns::Task(path) => {
                // A namespace that has vanished needs no wait.
                let _ = Netns::open(path)
                    .and_then(|netns| netns::visit(&netns, || wait_until_running(ns, &names, deadline)));
            }
        }
    }
}

/// Waits for devices of the calling thread's namespace, which is `ns`.
fn wait_until_running(ns: &Ns, names: &[&str], deadline: Instant) {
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

    if matches!(ns, Ns::Task(_))
        && let Err(e) = add_missing_local_routes(&mut rtnl)
    {
        tracing::debug!(?ns, "IPv6 must wait for the kernel's own routes: {e}");
    }
}

/// Lets netd's IPv6 addresses receive packets at once.
///
/// Even without duplicate address detection, the kernel adds an address's `local` route from a work queue
/// (`addrconf_dad_work` in net/ipv6/addrconf.c). On a busy host that can take over a minute, in which a ready task would
/// drop its IPv6 clients. The provisional route has a higher metric, so the kernel's own takes over.
fn add_missing_local_routes(rtnl: &mut Rtnl) -> Result<(), RtnlError> {
    let mut addresses = rtnl.addresses()?;
    addresses.retain(|address| address.net.addr().is_ipv6() && address.no_prefix_route && !address.tentative);
    if addresses.is_empty() {
        return Ok(());
    }

    let present = rtnl.routes_of_any_kind()?;
    for address in addresses {
        let route = Route {
            kind: RouteKind::Local,
            table: libc::RT_TABLE_LOCAL.into(),
            to: address.net.addr().into(),
            via: None,
            index: address.index,
            source: None,
            onlink: false,
            // A plan would remove a route with netd's own protocol.
            protocol: libc::RTPROT_KERNEL,
            metric: 0,
            mtu: None,
        };
        if !present
            .iter()
            .any(|other| other.kind == route.kind && other.to == route.to)
        {
            rtnl.execute_all(&[request::set_expiring_route(&route, PROVISIONAL_ROUTE_SECONDS)])?;
        }
    }
    Ok(())
}

/// Whether the device has a carrier, but the kernel has not marked it as running yet.
fn awaits_linkwatch(link: &Link) -> bool {
    link.up && link.carrier && !link.running
}
