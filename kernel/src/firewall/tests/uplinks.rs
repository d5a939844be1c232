//! A node with two uplinks, whose policy rules send packets out by the one that has their source.

use nix::sys::socket::{setsockopt, sockopt::BindToDevice};

use super::{world::*, *};
use crate::rtnl::{
    PolicyRule, Route,
    request::{add_route, add_rule},
};

const TABLE: u32 = 7;
const MARK: u32 = 0x6c00_0000 | TABLE;

#[test]
fn a_reply_leaves_by_the_uplink_that_was_asked() {
    for kind in kinds() {
        let w = world(&format!("fw-uplinks-{kind}"));
        wire((&w.node, "up1"), (&w.outsider, "eth1"));
        set_up(&w.node, "up1", &["198.18.1.1/24", "fd18:1::1/64"], &[]);
        set_up(&w.node, "up0", &[], &["198.18.0.9", "fd18::9"]);
        let far = ["198.18.1.9/24", "fd18:1::9/64", "203.0.113.9/32", "fd99::9/128"];
        set_up(&w.outsider, "eth1", &far, &[]);
        let mut rtnl = w.node.rtnl().unwrap();
        let index = rtnl.link("up1").unwrap().unwrap().index;
        let families = [
            ("0.0.0.0/0", "198.18.1.9", "198.18.1.1", "10.128.0.2", "203.0.113.9"),
            ("::/0", "fd18:1::9", "fd18:1::1", "fd00:80::2", "fd99::9"),
        ];
        for (all, via, ..) in families {
            let route = Route {
                table: TABLE,
                to: all.parse().unwrap(),
                via: Some(ip(via)),
                index,
                source: None,
                onlink: true,
                protocol: 4,
                metric: 0,
                mtu: None,
                kind: Default::default(),
            };
            let rule = PolicyRule {
                from: all.parse().unwrap(),
                mark: (MARK, u32::MAX),
                own: false,
                udp_port: None,
                suppress: Default::default(),
                blackhole_iif: None,
                table: TABLE,
                priority: 1100,
                protocol: 4,
            };
            rtnl.execute_all(&[add_route(&route), add_rule(&rule)]).unwrap();
        }
        let mut fw = firewall(&w.node, kind, &w.folder);
        let answers = families.map(|(_, _, node, ..)| (ip(node), MARK)).into();
        let wanted = HostRules {
            answers,
            ..host([published(Transport::Udp, 8080)])
        };
        fw.apply(&wanted.rules()).unwrap();
        assert!(!fw.apply(&wanted.rules()).unwrap(), "{kind}: as it is read back");
        for (_, _, node, vip, client) in families {
            let backend = udp(&w.network, at(vip, 80));
            let outside = udp(&w.outsider, at(client, 0));
            // It hears nothing that comes by the other uplink.
            netns::run_in(&w.outsider, || setsockopt(&outside, BindToDevice, &"eth1".into()))
                .unwrap()
                .unwrap();
            outside.send_to(b"hello", at(node, 8080)).unwrap();
            let (text, from) = take(&backend);
            assert_eq!((text.as_str(), from.ip()), ("hello", ip(client)), "{kind}");
            backend.send_to(b"back", from).unwrap();
            assert_eq!(take(&outside), ("back".into(), at(node, 8080)), "{kind}");
        }
    }
}
