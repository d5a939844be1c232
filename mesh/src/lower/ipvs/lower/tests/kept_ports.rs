//! A backend that closes the listener of a kept port keeps the connections that it has accepted.

use super::*;

/// Plans the table for tasks with these numbers, of which the `keepers` listen on the published port.
fn plan_table(proto: Proto, tasks: &[u8], keepers: &[u8], observed: &IpvsTable) -> IpvsTable {
    let backends = tasks.iter().map(|number| backend(*number, APP, 2));
    let mut broker = service(&[(&format!("9092:9094/{proto}"), 1)], backends);
    for number in keepers {
        broker
            .kept_ports
            .insert(backend(*number, APP, 2).0, [(proto, 9092)].into());
    }

    let mut lowered = lower(&wanted([broker]));
    lowered.networks.remove(&vni(APP)).unwrap().table_after(observed)
}

fn weights_at_kept_port(table: &IpvsTable) -> Vec<u32> {
    let key = ServiceKey::by_mark(MARK_BASE + VIP_MARKS / 2 + 1, Family::V4);
    let dests = table
        .services
        .get(&key)
        .into_iter()
        .flat_map(|kept| kept.dests.values());
    dests.map(|dest| dest.weight).collect()
}

#[test]
fn a_former_keeper_stays_at_weight_0_until_its_task_ends() {
    let mut table = IpvsTable::default();
    for (tasks, keepers, weights) in [
        (&[1, 2, 3][..], &[1, 2][..], &[1, 1][..]),
        (&[1, 2, 3], &[2], &[0, 1]),
        (&[1, 2, 3], &[], &[0, 0]),
        (&[1, 2, 3], &[1], &[1, 0]),
        (&[2, 3], &[], &[0]),
        (&[3], &[], &[]),
    ] {
        table = plan_table(Proto::Tcp, tasks, keepers, &table);
        assert_eq!(weights_at_kept_port(&table), weights, "{keepers:?} of {tasks:?}");
        assert_eq!(plan_table(Proto::Tcp, tasks, keepers, &table), table);
    }
}

#[test]
fn udp_flows_leave_a_former_keeper() {
    let listening = plan_table(Proto::Udp, &[1], &[1], &IpvsTable::default());
    assert_eq!(weights_at_kept_port(&listening), [1]);
    assert!(weights_at_kept_port(&plan_table(Proto::Udp, &[1], &[], &listening)).is_empty());
}

#[test]
fn an_unpublished_port_leaves_no_service() {
    let listening = plan_table(Proto::Tcp, &[1], &[1], &IpvsTable::default());
    let unpublished = &lower(&wanted([service(&[], [backend(1, APP, 2)])])).networks[&vni(APP)];
    assert_eq!(unpublished.clone().table_after(&listening), unpublished.table);
}
