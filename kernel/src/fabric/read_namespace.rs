//! Reads the links, addresses, routes, filters and sysctls of one namespace.

use std::collections::BTreeMap;

use ebpf_abi::ipvs::role;
use overlay::{
    FilterPosition, MaskedMark, Match, ObservedLink, ObservedNamespace, Route, RouteKey, RouteKind, Rule, Tunnel,
    WantedNamespace, names,
};

use crate::{
    rtnl::{self, Link, PROTOCOL, Rtnl, RtnlError, tc::ObservedFilter},
    sysctl::{SysctlError, Sysctls},
};

/// Reads the current values of the wanted sysctls in the calling thread's namespace.
pub(super) fn sysctls(
    wanted: &WantedNamespace,
    passed_over: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, String>, SysctlError> {
    let (mut out, mut sysctls) = (BTreeMap::new(), Sysctls::default());
    for key in wanted
        .sysctls
        .keys()
        .filter(|k| !overlay::device_of(k).is_some_and(&passed_over))
    {
        if let Some(value) = sysctls.read(key)? {
            out.insert(key.clone(), value);
        }
    }
    Ok(out)
}

pub(super) fn seen_link(l: &Link) -> ObservedLink {
    let vxlan = l.vxlan.filter(|v| v.external && !v.learning);
    let tunnel = l.vxlan.filter(|v| !v.external && l.lower_elsewhere);
    let trusts_senders = tunnel.is_some_and(|v| !v.learning);
    let tunnel = tunnel.and_then(|v| {
        Some(Tunnel {
            vni: v.vni.try_into().ok()?,
            port: v.port,
            local: v.local?,
        })
    });
    ObservedLink {
        index: l.index,
        alias: l.alias.clone(),
        kind: l.kind.clone(),
        vxlan_port: vxlan.map(|v| v.port),
        tunnel,
        trusts_senders,
        peer_in: Default::default(),
        peer: l.lower.filter(|_| l.kind.as_deref() == Some("veth")),
        mac: l.mac,
        mtu: l.mtu,
        up: l.up,
        generates_addresses: l.generates_addresses,
    }
}

/// Reads the FDB entries and tc filters of netd's devices.
pub(super) fn forwarding(rtnl: &mut Rtnl, out: &mut ObservedNamespace) -> Result<(), RtnlError> {
    let of = |kind: &str| -> BTreeMap<u32, String> {
        out.links
            .iter()
            .filter(|(_, l)| names::is_ours(l.alias.as_deref()) && l.kind.as_deref() == Some(kind))
            .map(|(name, l)| (l.index, name.clone()))
            .collect()
    };
    let (tunnels, veths) = (of("vxlan"), of("veth"));
    for f in rtnl.fdb()? {
        out.fdb
            .extend(tunnels.get(&f.index).map(|link| (link.clone(), f.mac, f.to)));
    }
    let device = |index: u32| tunnels.get(&index).or_else(|| veths.get(&index)).cloned();
    let with_clsact = rtnl.clsact_devices()?;
    for (index, link) in tunnels.clone().into_iter().chain(veths.clone()) {
        if !with_clsact.contains(&index) {
            continue;
        }
        out.clsact.insert(link.clone());
        out.classifiers.extend(
            rtnl.classifiers(index, &device)?
                .into_iter()
                .map(|c| (position(&link, &c), c.classifier)),
        );
    }
    Ok(())
}

fn position(link: &str, filter: &ObservedFilter) -> FilterPosition {
    FilterPosition {
        link: link.to_owned(),
        hook: filter.hook,
        priority: filter.priority,
        handle: filter.handle,
    }
}

/// Like [`space`], with netd's filters at VPN devices. Those have no MAC.
pub(super) fn host(rtnl: &mut Rtnl) -> Result<ObservedNamespace, RtnlError> {
    let mut out = space(rtnl)?;
    let vpns = Vec::from_iter(out.links.iter().filter(|(_, l)| l.mac.is_none() && l.kind.is_some()));
    if vpns.is_empty() {
        return Ok(out);
    }
    let with_clsact = rtnl.clsact_devices()?;
    for (name, link) in vpns.into_iter().filter(|(_, l)| with_clsact.contains(&l.index)) {
        out.clsact.insert(name.clone());
        for filter in rtnl.classifiers(link.index, &|_| None)? {
            if let Some(Match::Program { role: role::STAMP, .. }) = filter.classifier.map(|c| c.on) {
                out.classifiers.insert(position(name, &filter), filter.classifier);
            }
        }
    }
    Ok(out)
}

/// Reads everything except sysctls and the objects specific to sandboxes.
pub(super) fn space(rtnl: &mut Rtnl) -> Result<ObservedNamespace, RtnlError> {
    let links = rtnl.links()?;
    let name: BTreeMap<u32, &str> = links.iter().map(|l| (l.index, l.name.as_str())).collect();
    let name_of = |index: u32| name.get(&index).map(|n| (*n).to_owned());
    let ours: BTreeMap<u32, &str> = links
        .iter()
        .filter(|l| names::is_ours(l.alias.as_deref()))
        .map(|l| (l.index, l.name.as_str()))
        .collect();
    let mut out = ObservedNamespace {
        links: links.iter().map(|l| (l.name.clone(), seen_link(l))).collect(),
        ..ObservedNamespace::default()
    };
    for a in rtnl.addresses()?.into_iter().filter(|a| a.no_prefix_route) {
        out.addresses
            .extend(ours.get(&a.index).map(|n| ((*n).to_owned(), a.net)));
    }
    for n in rtnl
        .neighbours()?
        .into_iter()
        .filter(|n| n.protocol == PROTOCOL && n.permanent)
    {
        out.neighbours
            .extend(name_of(n.index).map(|link| ((link, n.address), n.mac)));
    }
    for r in rtnl
        .routes_of_any_kind()?
        .into_iter()
        .filter(|r| r.protocol == PROTOCOL)
    {
        let key = RouteKey {
            table: r.table,
            to: r.to,
        };
        let (kind, link) = match r.kind {
            rtnl::RouteKind::Unicast => (RouteKind::Unicast, name_of(r.index)),
            rtnl::RouteKind::Local => (RouteKind::Local, name_of(r.index)),
            rtnl::RouteKind::Unreachable => (RouteKind::Unreachable, Some("lo".to_owned())),
        };
        out.routes.extend(link.map(|link| {
            let route = Route {
                kind,
                link,
                via: r.via,
                source: r.source,
                fallback: r.metric == names::FALLBACK_METRIC,
            };
            (key, route)
        }));
    }
    let rules = rtnl.rules()?.into_iter().filter(|r| r.protocol == PROTOCOL);
    out.rules = rules
        .map(|r| Rule {
            from: r.from,
            mark: (r.mark.1 > 0).then_some(MaskedMark {
                value: r.mark.0,
                mask: r.mark.1,
            }),
            own: r.own,
            udp_port: r.udp_port,
            blackhole_iif: r.blackhole_iif,
            table: r.table,
            priority: r.priority,
        })
        .collect();
    Ok(out)
}
