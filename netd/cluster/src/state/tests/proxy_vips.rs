//! A service in the endpoint mode dnsrr gets VIPs for the HTTPS proxy.

use model::{
    Release,
    spec::{EndpointMode, HttpsRoute},
};

use super::*;

#[test]
fn a_route_gives_a_dnsrr_service_a_vip_that_stays() {
    // Tasks that keep their addresses make the network allocate from a ledger instead of a pool.
    for keep_ips in [false, true] {
        let mut log = Log::without_format(1);
        set_format(&mut log, Release(0, 4));
        log.ok(network("app", subnet("10.77.0.0/16")));
        let mut spec = model::ServiceSpec {
            networks: vec![name("app")],
            endpoint_mode: EndpointMode::Dnsrr,
            command: vec!["serve".into()],
            ..Default::default()
        };
        spec.keep_ips = keep_ips;
        for service in ["web", "plain"] {
            log.ok(Command::CreateService {
                name: name(service),
                spec: spec.clone(),
            });
        }

        log.edit("web", |spec| {
            spec.https.insert("shop.test".into(), HttpsRoute::new(80, None));
        });
        assert!(log.service("web").vips.is_empty(), "release 0.4 would allocate none");

        set_format(&mut log, Release(0, 5));
        let generation = log.service("web").generation;
        log.ok(scale("web", 2));
        log.ok(scale("plain", 2));
        let vips = log.service("web").vips.clone();
        assert_eq!(vips.len(), 1, "{keep_ips}");
        assert!(log.service("plain").vips.is_empty());

        log.edit("web", |spec| spec.https.clear());
        log.ok(scale("web", 3));
        assert_eq!(log.service("web").vips, vips, "{keep_ips}");
        assert_eq!(log.service("web").generation, generation, "no task is replaced");
    }
}
