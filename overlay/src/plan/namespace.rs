//! Plans a namespace's sysctls, addresses, neighbours, filters, routes and rules.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{Planner, Stage};
use crate::{
    objects::{FilterPosition, Ns, ObservedNamespace, WantedNamespace},
    step::OverlayStep,
    tc_filter::{Classifier, FilterAction, Match, PROGRAM_HANDLE},
};

impl Planner<'_> {
    /// Plans everything in a namespace except its devices.
    pub(super) fn space(&mut self, ns: &Ns, wanted: &WantedNamespace, seen: &ObservedNamespace) {
        let (set, add) = match ns {
            Ns::Host => (Stage::Host, Stage::Lead),
            Ns::Sandbox(_) => (Stage::Sandboxes, Stage::LeadInside),
            Ns::Task(_) => (Stage::Tasks, Stage::Tasks),
        };
        let named = |set: &BTreeSet<(Ns, String)>| {
            set.range((ns.clone(), String::new())..)
                .take_while(|(n, _)| n == ns)
                .map(|(_, l)| l.clone())
                .collect::<BTreeSet<String>>()
        };
        let (fresh, dropped, condemned) = (named(&self.fresh), named(&self.dropped), named(&self.condemned));
        let (unknown, forgetful) = (named(&self.unknown), named(&self.forgetful));
        // A recreated device starts empty, and a removed one takes its objects with it.
        let stays = |link: &String| !fresh.contains(link) && !condemned.contains(link) && !unknown.contains(link);
        let usable = |link: &String| !dropped.contains(link) && !unknown.contains(link);
        let at = || ns.clone();
        let mut steps: Vec<(Stage, OverlayStep)> = Vec::new();

        for (key, sysctl) in &wanted.sysctls {
            let step = OverlayStep::SetSysctl {
                ns: at(),
                key: key.clone(),
                value: sysctl.value.to_owned(),
            };
            let device = step.link().map(str::to_owned);
            // An uplink that was unplugged has no settings to write.
            let exists = |d: &String| fresh.contains(d) || seen.links.contains_key(d);
            if device.as_ref().is_some_and(|d| !usable(d) || !exists(d)) {
                continue;
            }
            let now = seen.sysctls.get(key).filter(|_| device.as_ref().is_none_or(stays));
            let due = match sysctl.only_from {
                Some(from) => now.is_some_and(|v| v == from),
                None => now.is_none_or(|v| v != sysctl.value),
            };
            if due {
                steps.push((set, step));
            }
        }

        let wanted_addresses: BTreeSet<_> = wanted.addresses.iter().filter(|(l, _)| usable(l)).collect();
        let seen_addresses: BTreeSet<_> = seen.addresses.iter().filter(|(l, _)| stays(l)).collect();
        for (link, net) in wanted_addresses.difference(&seen_addresses) {
            steps.push((
                add,
                OverlayStep::AddAddress {
                    ns: at(),
                    link: link.clone(),
                    net: *net,
                },
            ));
        }
        for (link, net) in seen_addresses.difference(&wanted_addresses) {
            steps.push((
                Stage::Remove,
                OverlayStep::DeleteAddress {
                    ns: at(),
                    link: link.clone(),
                    net: *net,
                },
            ));
        }

        for (key @ (link, address), mac) in &wanted.neighbours {
            let there = seen.neighbours.get(key) == Some(mac) && stays(link) && !forgetful.contains(link);
            if usable(link) && !there {
                steps.push((
                    add,
                    OverlayStep::SetNeighbour {
                        ns: at(),
                        link: link.clone(),
                        address: *address,
                        mac: *mac,
                    },
                ));
            }
        }
        for key @ (link, address) in seen.neighbours.keys() {
            let unwanted = !wanted.neighbours.contains_key(key) || !usable(link);
            if unwanted && stays(link) && !forgetful.contains(link) {
                steps.push((
                    Stage::Remove,
                    OverlayStep::DeleteNeighbour {
                        ns: at(),
                        link: link.clone(),
                        address: *address,
                    },
                ));
            }
        }

        for ((link, mac), to) in wanted.fdb.iter().filter(|((l, _), _)| usable(l)) {
            if !stays(link) || !seen.fdb.contains(&(link.clone(), *mac, *to)) {
                let step = OverlayStep::SetFdb {
                    ns: at(),
                    link: link.clone(),
                    mac: *mac,
                    to: *to,
                };
                steps.push((add, step));
            }
        }
        for (link, mac, to) in seen.fdb.iter().filter(|(l, ..)| stays(l)) {
            if !usable(link) || wanted.fdb.get(&(link.clone(), *mac)) != Some(to) {
                let step = OverlayStep::DeleteFdb {
                    ns: at(),
                    link: link.clone(),
                    mac: *mac,
                    to: *to,
                };
                steps.push((Stage::Remove, step));
            }
        }

        // A redirect filter holds its target's ifindex, which changes when that device is recreated.
        let leads = |c: &Classifier, holds: &dyn Fn(&String) -> bool| c.verdict.device().is_none_or(|d| holds(&d));
        let mut held: BTreeSet<(&String, &Classifier)> = BTreeSet::new();
        let priorities: BTreeMap<_, _> = wanted
            .classifiers
            .iter()
            .map(|(link, c)| ((link, c.hook, c.priority), c))
            .collect();
        let mut obsolete: Vec<&FilterPosition> = Vec::new();
        let delete = |position: &FilterPosition| OverlayStep::DeleteClassifier {
            ns: at(),
            position: position.clone(),
        };
        for (position, classifier) in seen.classifiers.iter().filter(|(p, _)| stays(&p.link)) {
            let good = classifier.as_ref().is_some_and(|c| {
                usable(&position.link)
                    && leads(c, &stays)
                    && wanted.classifiers.contains(&(position.link.clone(), *c))
                    && held.insert((&position.link, c))
            });
            if good {
                continue;
            }
            let is_program = |c: &Classifier| matches!(c.on, Match::Program { .. });
            let is_replaceable = usable(&position.link)
                && position.handle == PROGRAM_HANDLE
                && classifier.as_ref().is_some_and(is_program);
            match priorities.get(&(&position.link, position.hook, position.priority)) {
                Some(successor) if is_replaceable && is_program(successor) => {}
                // The filter of a block works on until its single addresses have theirs.
                Some(successor) if classifier.is_some_and(|c| pass_side_by_side(&c, successor)) => {
                    obsolete.push(position)
                }
                Some(_) => steps.push((set, delete(position))),
                None => obsolete.push(position),
            }
        }
        // Filters at other priorities work on until the new ones exist. Tasks' veths go before the tunnel, and a final
        // drop-all filter before those that let packets past it.
        obsolete.sort_by_key(|p| (&p.link, Reverse(p.priority)));
        steps.extend(obsolete.into_iter().map(|position| (Stage::Remove, delete(position))));
        let mut hooked: BTreeSet<&String> = seen.clsact.iter().filter(|l| stays(l)).collect();
        // Install the final drop-all filter first.
        let can = |link: &String, c: &Classifier| usable(link) && leads(c, &usable);
        for (link, classifier) in wanted.classifiers.iter().rev().filter(|(l, c)| can(l, c)) {
            if hooked.insert(link) {
                let step = OverlayStep::AddClsact {
                    ns: at(),
                    link: link.clone(),
                };
                steps.push((set, step));
            }
            if !held.contains(&(link, classifier)) {
                let step = OverlayStep::AddClassifier {
                    ns: at(),
                    link: link.clone(),
                    classifier: *classifier,
                };
                steps.push((set, step));
            }
        }

        for (key, route) in wanted.routes.iter().filter(|(_, r)| usable(&r.link)) {
            let now = seen.routes.get(key).filter(|r| stays(&r.link));
            if now != Some(route) {
                // netd's old route may still use a device that is removed only at the end.
                let replace = seen.routes.contains_key(key);
                steps.push((
                    add,
                    OverlayStep::AddRoute {
                        ns: at(),
                        key: key.clone(),
                        route: route.clone(),
                        replace,
                    },
                ));
            }
        }
        for (key, route) in seen.routes.iter().filter(|(_, r)| stays(&r.link)) {
            if wanted.routes.get(key).is_none_or(|r| !usable(&r.link)) {
                steps.push((
                    Stage::Remove,
                    OverlayStep::DeleteRoute {
                        ns: at(),
                        key: key.clone(),
                        route: route.clone(),
                    },
                ));
            }
        }

        for rule in wanted.rules.difference(&seen.rules) {
            steps.push((
                add,
                OverlayStep::AddRule {
                    ns: at(),
                    rule: rule.clone(),
                },
            ));
        }
        // A rule goes before the exceptions that precede it.
        for rule in seen.rules.iter().rev().filter(|rule| !wanted.rules.contains(rule)) {
            steps.push((
                Stage::Remove,
                OverlayStep::DeleteRule {
                    ns: at(),
                    rule: rule.clone(),
                },
            ));
        }
        self.staged.extend(steps);
    }
}

/// Whether both pass a member's sources of one family, so that one priority can hold both.
fn pass_side_by_side(a: &Classifier, b: &Classifier) -> bool {
    let is_ipv4 = |c: &Classifier| match (c.on, c.verdict) {
        (
            Match::Frame {
                mac: Some(_),
                source: Some(source),
                ..
            },
            FilterAction::Pass,
        ) => Some(source.addr().is_ipv4()),
        _ => None,
    };
    is_ipv4(a).is_some() && is_ipv4(a) == is_ipv4(b)
}
