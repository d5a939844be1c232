//! An outline that follows a change equals one that is made anew.

use super::*;

/// Service `n`, with one feature for each bit. Port 80 may conflict with another service's.
fn varied(n: u8, bits: u16) -> WantedService {
    let has = |bit: u16| bits >> bit & 1 == 1;
    let ports = [
        format!("{n}00:80"),
        format!("{n}01:53/udp,mode=host"),
        "80:80".to_owned(),
    ];
    let ports = (0..).zip(&ports).filter(|(bit, _)| has(*bit));
    let ports = Vec::from_iter(ports.map(|(bit, text)| (text.as_str(), 10 * u32::from(n) + u32::from(bit))));
    let backends = (3..).zip([backend(n, APP, 1), backend(n + 10, APP, 2), backend(n + 20, DB, 1)]);
    let mut s = service(&ports, backends.filter_map(|(bit, b)| has(bit).then_some(b)));
    if has(6) {
        s = on_db(s);
    }
    for (net, vip) in &mut s.vips {
        vip.v4 = (vip.v4.to_bits() + u32::from(n)).into();
        vip.v6 = vip.v6.map(|ip| (ip.to_bits() + u128::from(n)).into());
        s.vip_marks.insert(*net, n.into());
    }
    s.traffic.sticky = has(7).then_some(model::spec::Sticky { timeout_s: 60 });
    let first = 1000 * u16::from(n);
    s.ranges.extend(has(8).then_some(crate::MeshRange {
        first,
        last: first + 9,
        proto: Proto::Sctp,
        host: false,
        on: None,
    }));
    s.traffic.timeouts.udp_s = (bits >> 13 == 7).then_some(5000);
    s
}

proptest::proptest! {
    #[test]
    fn an_outline_with_a_replaced_service_equals_a_new_one(other: u16, before: Option<u16>, after: Option<u16>) {
        let alone = |bits: Option<u16>| lower(&wanted(bits.map(|bits| varied(2, bits))));
        let both = |bits: Option<u16>| lower(&wanted([varied(1, other)].into_iter().chain(bits.map(|bits| varied(2, bits))))).outline();
        if let Some(replaced) = both(before).replace(&alone(before), &alone(after)) {
            proptest::prop_assert_eq!(replaced, both(after));
        }
    }
}

#[test]
fn a_published_service_with_a_local_task_comes_and_goes_alone() {
    let [first, second] = [1, 2].map(|n| varied(n, 0b1_1011));
    let (one, two) = (
        lower(&wanted([first.clone()])).outline(),
        lower(&wanted([first, second.clone()])).outline(),
    );
    let (none, new) = (Lowered::default(), lower(&wanted([second])));
    assert_eq!(one.clone().replace(&none, &new).as_ref(), Some(&two));
    assert_eq!(two.replace(&new, &none), Some(one));
}
