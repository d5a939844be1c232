//! Reads the links, addresses, routes, filters and sysctls of one namespace.
//!
//! All links are reported. Of the other objects only netd's are: a device's alias, or the protocol number
//! of a route, neighbour or rule, marks them. In a task, the other addresses and routes are listed apart.

use std::collections::BTreeMap;

use ebpf_abi::ipvs::role;
use overlay::{
    FilterPosition, ForeignRoute, MaskedMark, Match, ObservedLink, ObservedNamespace, Route, RouteKey, RouteKind, Rule,
    Tunnel, WantedNamespace, names,
};

use crate::{
    rtnl::{self, Link, PROTOCOL, Rtnl, RtnlError, tc::ObservedFilter},
    sysctl::{SysctlError, Sysctls},
};

/// Bounds the memory for a task that runs a routing daemon.
const MAX_FOREIGN_ROUTES: usize = 256;

/// Reads the current values of the wanted sysctls in the calling thread's namespace.
pub(super) fn read_sysctls(
    wanted: &WantedNamespace,
    skip_device: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, String>, SysctlError> {
    let mut values = BTreeMap::new();
    let mut sysctls = Sysctls::default();
    for key in wanted.sysctls.keys() {
        if overlay::device_of_sysctl(key).is_some_and(&skip_device) {
            continue;
        }
        if let Some(value) = sysctls.read(key)? {
            values.insert(key.clone(), value);
        }
    }
    Ok(values)
}

pub(super) fn to_observed_link(link: &Link) -> ObservedLink {
    // The eBPF data path has one external VXLAN device. IPVS has a tunnel for each network, whose socket is in
    // another namespace.
    let vxlan = link.vxlan.filter(|vxlan| vxlan.external && !vxlan.learning);
    let tunnel = link.vxlan.filter(|vxlan| !vxlan.external && link.lower_elsewhere);
    let trusts_senders = tunnel.is_some_and(|vxlan| !vxlan.learning);
    let tunnel = tunnel.and_then(|vxlan| {
        Some(Tunnel {
            vni: vxlan.vni.try_into().ok()?,
            port: vxlan.port,
            local: vxlan.local?,
        })
    });
    let is_veth = link.kind.as_deref() == Some("veth");

    ObservedLink {
        index: link.index,
        alias: link.alias.clone(),
        kind: link.kind.clone(),
        vxlan_port: vxlan.map(|vxlan| vxlan.port),
        tunnel,
        trusts_senders,
        peer_in: Default::default(),
        peer: if is_veth { link.lower } else { None },
        mac: link.mac,
        mtu: link.mtu,
        up: link.up,
        generates_addresses: link.generates_addresses,
        is_grouped: link.group == names::DEVICE_GROUP,
    }
}

/// Reads the FDB entries and tc filters of netd's devices.
pub(super) fn read_forwarding(rtnl: &mut Rtnl, observed: &mut ObservedNamespace) -> Result<(), RtnlError> {
    let our_devices = |kind: &str| -> BTreeMap<u32, String> {
        observed
            .links
            .iter()
            .filter(|(_, link)| names::is_ours(link.alias.as_deref()) && link.kind.as_deref() == Some(kind))
            .map(|(name, link)| (link.index, name.clone()))
            .collect()
    };
    let tunnels = our_devices("vxlan");
    let veths = our_devices("veth");
    for entry in rtnl.fdb()? {
        observed.fdb.extend(
            tunnels
                .get(&entry.index)
                .map(|link| (link.clone(), entry.mac, entry.to)),
        );
    }

    let device = |index: u32| tunnels.get(&index).or_else(|| veths.get(&index)).cloned();
    let with_clsact = rtnl.clsact_devices()?;
    for (index, link) in tunnels.clone().into_iter().chain(veths.clone()) {
        if !with_clsact.contains(&index) {
            continue;
        }
        observed.clsact.insert(link.clone());
        observed.classifiers.extend(
            rtnl.classifiers(index, &device)?
                .into_iter()
                .map(|filter| (filter_position(&link, &filter), filter.classifier)),
        );
    }
    Ok(())
}

fn filter_position(link: &str, filter: &ObservedFilter) -> FilterPosition {
    FilterPosition {
        link: link.to_owned(),
        hook: filter.hook,
        priority: filter.priority,
        handle: filter.handle,
    }
}

/// Like [`read_objects`], and also reads netd's filters on the veths to sandboxes, and on VPN devices, which are virtual
/// devices without a MAC.
pub(super) fn read_host(rtnl: &mut Rtnl) -> Result<ObservedNamespace, RtnlError> {
    let mut observed = read_objects(rtnl)?;
    let leads_to_sandbox = |link: &ObservedLink| link.alias.as_deref().is_some_and(names::is_sandbox_alias);
    let devices = Vec::from_iter(
        observed
            .links
            .iter()
            .filter(|(_, link)| leads_to_sandbox(link) || (link.mac.is_none() && link.kind.is_some())),
    );
    if devices.is_empty() {
        return Ok(observed);
    }

    let with_clsact = rtnl.clsact_devices()?;
    for (name, link) in devices
        .into_iter()
        .filter(|(_, link)| with_clsact.contains(&link.index))
    {
        observed.clsact.insert(name.clone());
        for filter in rtnl.classifiers(link.index, &|_| None)? {
            let on = filter.classifier.map(|classifier| classifier.on);
            if leads_to_sandbox(link) || matches!(on, Some(Match::Program { role: role::STAMP, .. })) {
                observed
                    .classifiers
                    .insert(filter_position(name, &filter), filter.classifier);
            }
        }
    }
    Ok(observed)
}

/// Reads everything except sysctls and the objects specific to sandboxes.
pub(super) fn read_objects(rtnl: &mut Rtnl) -> Result<ObservedNamespace, RtnlError> {
    let addresses = rtnl.addresses()?;
    let routes = rtnl.routes_of_any_kind()?;
    read_marked_objects(rtnl, &addresses, &routes)
}

/// Like [`read_objects`], and also lists the addresses and routes that the task or its runtime has added.
pub(super) fn read_task_objects(rtnl: &mut Rtnl) -> Result<ObservedNamespace, RtnlError> {
    let addresses = rtnl.addresses()?;
    let mut routes = rtnl.routes_of_any_kind()?;
    let mut observed = read_marked_objects(rtnl, &addresses, &routes)?;
    let link_names = BTreeMap::from_iter(observed.links.iter().map(|(name, link)| (link.index, name.clone())));

    observed.foreign_addresses = addresses
        .iter()
        .filter_map(|address| Some((link_names.get(&address.index)?.clone(), address.net)))
        .filter(|address| !observed.addresses.contains(address))
        .collect();

    routes.retain(|route| route.protocol != PROTOCOL && route.kind != rtnl::RouteKind::Local);
    routes.sort_by_key(|route| route.to.prefix_len());
    for route in routes.iter().take(MAX_FOREIGN_ROUTES) {
        observed.foreign_routes.push(ForeignRoute {
            key: RouteKey {
                table: route.table,
                to: route.to,
            },
            link: link_names.get(&route.index).cloned(),
            via: route.via,
            metric: route.metric,
        });
    }
    Ok(observed)
}

/// Picks netd's own from `addresses` and `routes`, and reads the links, neighbours and rules.
fn read_marked_objects(
    rtnl: &mut Rtnl,
    addresses: &[rtnl::Address],
    routes: &[rtnl::Route],
) -> Result<ObservedNamespace, RtnlError> {
    let links = rtnl.links()?;
    let link_names: BTreeMap<u32, &str> = links.iter().map(|link| (link.index, link.name.as_str())).collect();
    let name_of = |index: u32| link_names.get(&index).map(|name| (*name).to_owned());
    let ours: BTreeMap<u32, &str> = links
        .iter()
        .filter(|link| names::is_ours(link.alias.as_deref()))
        .map(|link| (link.index, link.name.as_str()))
        .collect();
    let mut observed = ObservedNamespace {
        links: links
            .iter()
            .map(|link| (link.name.clone(), to_observed_link(link)))
            .collect(),
        ..ObservedNamespace::default()
    };

    for address in addresses.iter().filter(|address| address.no_prefix_route) {
        if let Some(&link) = ours.get(&address.index) {
            observed.addresses.insert((link.to_owned(), address.net));
        }
    }
    for neighbour in rtnl
        .neighbours()?
        .into_iter()
        .filter(|neighbour| neighbour.protocol == PROTOCOL && neighbour.permanent)
    {
        observed
            .neighbours
            .extend(name_of(neighbour.index).map(|link| ((link, neighbour.address), neighbour.mac)));
    }

    for route in routes.iter().filter(|route| route.protocol == PROTOCOL) {
        let key = RouteKey {
            table: route.table,
            to: route.to,
        };
        let (kind, link) = match route.kind {
            rtnl::RouteKind::Unicast => (RouteKind::Unicast, name_of(route.index)),
            rtnl::RouteKind::Local => (RouteKind::Local, name_of(route.index)),
            rtnl::RouteKind::Unreachable => (RouteKind::Unreachable, Some("lo".to_owned())),
        };
        let Some(link) = link else { continue };
        observed.routes.insert(
            key,
            Route {
                kind,
                link,
                via: route.via,
                source: route.source,
                fallback: route.metric == names::FALLBACK_METRIC,
            },
        );
    }

    let rules = rtnl.rules()?.into_iter().filter(|rule| rule.protocol == PROTOCOL);
    observed.rules = rules.map(to_overlay_rule).collect();
    Ok(observed)
}

fn to_overlay_rule(rule: rtnl::PolicyRule) -> Rule {
    let (value, mask) = rule.mark;
    Rule {
        from: rule.from,
        mark: (mask > 0).then_some(MaskedMark { value, mask }),
        own: rule.own,
        udp_port: rule.udp_port,
        suppress: rule.suppress,
        blackhole_iif: rule.blackhole_iif,
        table: rule.table,
        priority: rule.priority,
    }
}
