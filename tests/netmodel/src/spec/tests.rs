//! Examples from the manual. They keep the model from agreeing with netd by predicting nothing.

use std::net::IpAddr;

use rand::SeedableRng;

use super::*;
use crate::plan::Feature::{self, *};
use crate::plan::{Features, Random, Recipe, probes, table};

/// A recipe with these settings, and a service for each list of features.
pub(crate) fn recipe(settings: &[Feature], services: &[&[Feature]]) -> Recipe {
    let with_all = |defaults, features: &[Feature]| features.iter().copied().fold(defaults, Features::with);
    let mut recipe = Recipe::default();
    recipe.settings = with_all(recipe.settings, settings);
    for (number, features) in (0..).zip(services) {
        let features = with_all(Features::of_plain_service(), features);
        recipe.services.insert(ServiceId(number), features);
    }
    recipe
}

/// Places slot 1 of `s0` on n1, of `s1` on n2, and so on. Slot 2 is on the next node.
///
/// In each subnet, `sN` has the VIP N+1, and its slot S has the address 10(N+1)+S.
fn model(recipe: &Recipe) -> Model {
    let cluster = recipe.cluster();
    let addresses = |network: NetworkId, offset: u32| {
        let subnets = cluster.networks[network].subnets;
        let at_offset = |subnet: ipnet::IpNet| match subnet.network() {
            IpAddr::V4(first) => IpAddr::V4((first.to_bits() + offset).into()),
            IpAddr::V6(first) => IpAddr::V6((first.to_bits() + u128::from(offset)).into()),
        };
        Addresses {
            v4: subnets.v4.map(at_offset),
            v6: subnets.v6.map(at_offset),
        }
    };

    let mut placement = Placement::default();
    placement
        .holders
        .extend(cluster.floating.iter().map(|address| (*address, Node(3))));
    for (&id, service) in &cluster.services {
        let number = u32::from(id.0) + 1;
        for &network in service.networks.iter().filter(|_| !service.dnsrr) {
            placement.vips.insert((id, network), addresses(network, number));
        }
        for slot in 1..=u32::from(service.replicas) {
            let networks = service.networks.iter();
            let task = Task {
                node: Node::ALL[(number + slot + 1) as usize % 3],
                addresses: networks
                    .map(|&name| (name, addresses(name, 10 * number + slot)))
                    .collect(),
            };
            placement.tasks.insert(TaskId { service: id, slot }, task);
        }
    }
    Model {
        cluster,
        placement,
        ..Model::default()
    }
}

fn task(service: u8) -> Place {
    Place::Task(TaskId {
        service: ServiceId(service),
        slot: 1,
    })
}

#[test]
fn connections_follow_the_manual() {
    const BLOCKED: &str = "nobody hears it";
    type Example<'a> = (&'a [&'a [Feature]], Place, &'a str, &'a str);
    let examples: &[Example<'_>] = &[
        (
            &[&[], &[]],
            task(0),
            "10.201.0.2:80",
            "s1.1 at port 80, from [10.201.0.11/32]",
        ),
        (&[&[], &[DualStackNetwork]], task(0), "10.202.0.21:80", BLOCKED),
        (&[&[], &[IngressPorts]], task(0), "10.201.0.2:8010", "s1.1 at port 80,"),
        (
            &[&[], &[IngressPorts]],
            task(0),
            "10.201.0.2:8011",
            "s1.1 at port 8011,",
        ),
        (
            &[&[IngressPorts]],
            Place::Internet,
            "198.18.0.23:8001",
            "at port 81, from [198.19.0.1/32]",
        ),
        (
            &[&[IngressPorts]],
            Place::Internet,
            "[fd18::c]:8000",
            "from [240.64.0.0/12]",
        ),
        (
            &[&[IngressPorts, DualStackNetwork]],
            Place::Internet,
            "[fd18::c]:8000",
            "from [fd19::1/128]",
        ),
        (
            &[&[IngressPorts, MasqueradedSource]],
            Place::Internet,
            "198.18.0.23:8000",
            "from [198.18.0.23/32]",
        ),
        (
            &[&[IngressPorts, Ipv4AllowList]],
            Place::Neighbour,
            "198.18.0.11:8000",
            BLOCKED,
        ),
        (
            &[&[IngressPorts, Ipv4AllowList]],
            Place::Internet,
            "[fd18::b]:8000",
            BLOCKED,
        ),
        (
            &[&[IngressPorts, OnLoopback]],
            Place::Neighbour,
            "198.18.0.11:8000",
            BLOCKED,
        ),
        (
            &[&[IngressPorts, OnLoopback]],
            Place::Host(Node(2)),
            "127.0.0.1:8000",
            "s0.1 at port 80,",
        ),
        (
            &[&[HostPorts]],
            Place::Neighbour,
            "198.18.0.11:8000",
            "s0.1 at port 80,",
        ),
        (&[&[HostPorts]], Place::Neighbour, "198.18.0.12:8000", BLOCKED),
        (
            &[&[PolicyInByService], &[], &[]],
            task(2),
            "10.201.0.1:80",
            "s0.1 at port 80,",
        ),
        (&[&[PolicyInByService], &[], &[]], task(2), "10.201.0.1:81", BLOCKED),
        (&[&[InternalNetwork]], task(0), "198.19.0.1:80", BLOCKED),
        (
            &[&[EgressByNodeAddress]],
            task(0),
            "198.19.0.1:80",
            "from [198.18.0.23/32]",
        ),
        (
            &[&[DualStackNetwork, EgressByIpv4AddressOnly]],
            task(0),
            "[fd19::1]:80",
            BLOCKED,
        ),
        (
            &[&[Gateway], &[EgressByGateway]],
            task(1),
            "198.19.0.1:80",
            "from [198.18.0.11/32, 198.18.0.21/32]",
        ),
    ];

    for (services, client, to, expected) in examples {
        let probe = call(*client, to);
        let outcome = model(&recipe(&[], services)).predict(&probe).outcome.to_string();
        assert!(outcome.contains(expected), "{services:?}: {probe}: {outcome}");
    }
}

#[test]
fn the_table_meets_every_kind_of_outcome_in_its_first_cluster() {
    let model = model(&table::clusters()[0]);
    let mut random = Random::seed_from_u64(0);
    let all = probes::all(&model, &mut random).into_iter();
    let cases = all.map(|probe| probes::Case::new(&model, probe)).collect();
    let chosen = probes::select(&model, cases, 500, &mut random);

    let count = |is_of_kind: fn(&Outcome) -> bool| {
        let outcomes = chosen.iter().map(|case| &case.prediction.outcome);
        outcomes.filter(|outcome| is_of_kind(outcome)).count()
    };
    assert!(count(Outcome::is_answered) > 150);
    assert!(count(|outcome| *outcome == Outcome::Blocked) > 50);
    assert!(count(|outcome| matches!(outcome, Outcome::Copied(copies) if !copies.is_empty())) > 0);
    assert!(count(|outcome| matches!(outcome, Outcome::Resolved(addresses) if !addresses.is_empty())) > 0);
}

fn call(client: Place, to: &str) -> Probe {
    Probe::Connection(Connection {
        client,
        source: Source::Any,
        to: to.parse().unwrap(),
        protocol: Protocol::Tcp,
    })
}

#[test]
fn guards_hold_at_published_ports_and_over_ipv6() {
    let services: &[&[Feature]] = &[
        &[DualStackNetwork, IngressPorts, PolicyInByService],
        &[DualStackNetwork, OpenMetadata],
        &[DualStackNetwork],
    ];
    let model = model(&recipe(&[Ban], services));

    for (client, to, passes) in [
        (task(2), "198.18.0.12:8001", false),
        (task(2), "198.18.0.12:8000", true),
        (Place::Neighbour, "198.18.0.13:8000", false),
        (Place::Neighbour, "198.18.0.12:8000", true),
        (Place::Internet, "198.18.0.13:8000", true),
        (task(2), "[fd00:ec2::254]:80", false),
        (task(1), "[fd00:ec2::254]:80", true),
    ] {
        let probe = call(client, to);
        assert_eq!(model.predict(&probe).outcome.is_answered(), passes, "{probe}");
    }
}

#[test]
fn an_automatic_rollback_keeps_the_guards_of_both_specifications() {
    let examples: &[[&[Feature]; 3]] = &[
        [
            &[IngressPorts],
            &[IngressPorts, Ipv4AllowList],
            &[IngressPorts, Ipv4AllowList],
        ],
        [
            &[IngressPorts, OnLoopback],
            &[HostPorts, TcpAndUdpPorts],
            &[HostPorts, OnLoopback],
        ],
        [&[IngressPorts], &[IngressPorts, UdpPorts], &[]],
        [&[Gateway, PolicyOutToNodes], &[OpenMetadata], &[PolicyOutToNodes]],
        [&[EgressByNodeAddress], &[], &[EgressByNodeAddress]],
        [
            &[RuleLabelForTcp],
            &[PolicyInByService, RuleLabelForUdp],
            &[PolicyInByService, RuleLabelForUdp],
        ],
    ];

    let id = ServiceId(0);
    for example in examples {
        let [one, other, kept] = example.map(|features| recipe(&[], &[features]).cluster());
        for (old, new) in [(&one, &other), (&other, &one)] {
            assert_eq!(
                old.service_after_rollback(id, &new.services[&id]),
                kept.services[&id],
                "{example:?}"
            );
        }
    }
}

#[test]
fn only_exit_code_3_excuses_a_leak_and_only_one_that_no_running_node_can_stop() {
    let narrowed = recipe(&[], &[&[IngressPorts, Ipv4AllowList]]).cluster();
    let heard = machines::NEIGHBOUR.v4.map(|source| (task(0), source));

    // The only backend is on n1.
    for (stopped, exit, to, is_excused) in [
        (Node(1), Exit::NodeLacksChange, "198.18.0.11:8000", true),
        (Node(1), Exit::Done, "198.18.0.11:8000", false),
        (Node(1), Exit::NodeLacksChange, "198.18.0.12:8000", false),
        (Node(2), Exit::NodeLacksChange, "198.18.0.12:8000", false),
    ] {
        let mut promises = Promises::new(Model {
            stopped: Some(stopped),
            ..model(&recipe(&[], &[&[IngressPorts]]))
        });
        promises.record(&narrowed, exit);

        let probe = call(Place::Neighbour, to);
        assert_eq!(promises.limit(&probe).unwrap().outcome, Outcome::Blocked);
        assert_eq!(
            promises.excuses(&probe, heard),
            is_excused,
            "{stopped}, {exit:?}: {probe}"
        );
    }
}

#[test]
fn the_last_command_that_forbids_a_probe_decides_on_its_excuse() {
    let open = recipe(&[], &[&[IngressPorts]]);
    let narrowed = recipe(&[], &[&[IngressPorts, Ipv4AllowList]]).cluster();
    let heard = machines::NEIGHBOUR.v4.map(|source| (task(0), source));
    let probe = call(Place::Neighbour, "198.18.0.11:8000");

    for (last_exit, is_excused) in [(Exit::Done, false), (Exit::NodeLacksChange, true)] {
        let mut promises = Promises::new(Model {
            stopped: Some(Node(1)),
            ..model(&open)
        });
        promises.record(&narrowed, Exit::NodeLacksChange);
        promises.record(&open.cluster(), Exit::Done);
        promises.record(&narrowed, last_exit);

        assert_eq!(promises.excuses(&probe, heard), is_excused, "{last_exit:?}");
    }
}
