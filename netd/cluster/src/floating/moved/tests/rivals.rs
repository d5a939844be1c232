//! Several addresses on two nodes, at a provider that translates only one address to a host.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use model::{Intent, NodeId, api::NodeHealth, floating::AddressSpec, intent::Availability};
use netd_gossip::facts::Facts;

use super::admission::{apply, cluster, mover, report_serving};
use crate::floating::{
    Eligibility, add_moved_command, holder,
    moved::{MovePlanner, MoveStep, Situation, after_success},
    record_move_command, remove_command, views,
};

const PAIR: [&str; 2] = ["203.0.113.7", "203.0.113.8"];

struct Cloud {
    intent: Intent,
    facts: Facts,
    addresses: [IpAddr; 2],
    /// The address of the last run for each node.
    translations: BTreeMap<NodeId, IpAddr>,
}

impl Cloud {
    fn with(addresses: [&str; 2], translated: bool) -> Cloud {
        let (mut intent, mut facts) = cluster();
        facts.health.insert(NodeId(2), NodeHealth::Ready);
        let addresses = addresses.map(|address| address.parse().unwrap());
        let mut mover = mover();
        mover.translated = translated;
        for address in addresses {
            apply(&mut intent, |intent| {
                add_moved_command(intent, address, &AddressSpec::default(), &mover)
            });
            report_serving(&mut facts, address, 1);
            report_serving(&mut facts, address, 2);
        }

        let mut cloud = Cloud {
            intent,
            facts,
            addresses,
            translations: BTreeMap::new(),
        };
        cloud.settle();
        cloud
    }

    /// Both addresses are settled on node 2, as an earlier release could leave them. The provider has dropped the first.
    fn with_shared_node() -> Cloud {
        let mut cloud = Cloud::with(PAIR, false);
        for mover in cloud.intent.fields.cluster.address_movers.values_mut() {
            mover.translated = true;
        }
        cloud
    }

    fn settle(&mut self) {
        let eligibility = Eligibility::new(&self.intent, &AddressSpec::default());
        for address in self.addresses.repeat(4) {
            let Some(situation) = Situation::observe(&self.intent, &self.facts, NodeId(1), address, &eligibility)
            else {
                continue;
            };
            let progress = match MovePlanner::default().next_step(Duration::ZERO, &situation) {
                Some(MoveStep::Record(progress)) => progress,
                Some(MoveStep::Start { holder, .. }) => {
                    self.translations.retain(|_, translated| *translated != address);
                    self.translations.insert(holder, address);
                    after_success(situation.progress(), holder, true)
                }
                Some(MoveStep::End(_)) | None => continue,
            };
            apply(&mut self.intent, |intent| {
                Ok(record_move_command(intent, address, progress))
            });
        }
    }

    fn holders(&self) -> [Option<u64>; 2] {
        self.addresses
            .map(|address| Some(holder(&self.intent, &self.facts, address)?.0))
    }

    fn problems(&self) -> String {
        views(&self.intent, &self.facts)
            .into_iter()
            .filter_map(|view| Some(view.problem?.to_string()))
            .collect()
    }
}

#[test]
fn only_translated_public_ipv4_addresses_avoid_each_other() {
    for (addresses, translated, holders) in [
        (PAIR, true, [2, 1]),
        (PAIR, false, [2, 2]),
        (["2001:db8::8", "2001:db8::7"], true, [2, 2]),
        ([PAIR[0], "192.0.2.77"], true, [2, 2]),
        (["192.168.77.1", "192.168.77.2"], true, [2, 2]),
    ] {
        assert_eq!(
            Cloud::with(addresses, translated).holders(),
            holders.map(Some),
            "{addresses:?}"
        );
    }
}

#[test]
fn a_failover_displaces_no_other_address() {
    let mut cloud = Cloud::with(PAIR, true);
    cloud.facts.health.insert(NodeId(2), NodeHealth::Down);
    cloud.settle();

    assert_eq!(cloud.holders(), [None, Some(1)]);
    let problems = cloud.problems();
    assert!(
        problems.contains("h1: it has the translated address 203.0.113.8"),
        "{problems}"
    );
}

#[test]
fn addresses_on_one_node_part_and_both_reach_the_provider() {
    let mut cloud = Cloud::with_shared_node();
    // The address that the provider has kept moves first, so the other needs a run although it stays.
    cloud.addresses.reverse();
    cloud.settle();

    assert_eq!(cloud.holders(), [Some(1), Some(2)]);
    assert_eq!(Vec::from_iter(cloud.translations.into_values()), cloud.addresses);
}

#[test]
fn addresses_that_cannot_part_are_a_problem_until_one_is_removed() {
    let mut cloud = Cloud::with_shared_node();
    cloud.intent.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Pause;
    cloud.settle();
    assert_eq!(cloud.problems().matches("shares its node").count(), 2);

    let [dropped, kept] = cloud.addresses;
    apply(&mut cloud.intent, |intent| remove_command(intent, kept));
    cloud.intent.nodes.get_mut(&NodeId(1)).unwrap().availability = Availability::Active;
    cloud.settle();
    assert_eq!(cloud.translations, [(NodeId(2), dropped)].into());
    assert_eq!(cloud.problems(), "");
}
