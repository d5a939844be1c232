//! haproxy in front of netd's proxy, in the four ways in which balancers and CDNs pass requests on.

use std::fs;

use anyhow::{Result, ensure};
use lab::{Lab, Tool, eventually};
use tests::https::{Pebble, self_signed, set_names};

use super::{
    QUARTER, SOON, cluster, expect_answer, ok,
    routes::create_echo,
    under_load::{lost_nothing, start},
};

/// Further addresses of the lab's client, on which haproxy runs. The service admits the visitor.
const VISITOR: &str = "198.18.0.201";
const STRANGER: &str = "198.18.0.202";

const PREAMBLE: &str = "
defaults
  timeout connect 5s
  timeout client 30s
  timeout server 30s
  option httpchk GET /.well-known/netd-health
  option log-health-checks
  log stdout format raw local0 notice
";

struct Arrangement {
    /// The first label of the name that is ordered through it.
    name: &'static str,
    /// haproxy's configuration. `NODE` stands for the node's address, and `PEM` for haproxy's own certificate.
    config: &'static str,
    /// Whether netd can learn the client's address.
    names_client: bool,
}

const ARRANGEMENTS: [Arrangement; 4] = [
    Arrangement {
        name: "tcp",
        config: "
listen plain
  bind :80
  server n1 NODE:80 check
listen tls
  bind :443
  server n1 NODE:443 check check-ssl verify none
",
        names_client: false,
    },
    Arrangement {
        name: "proxy-protocol",
        config: "
listen plain
  bind :80
  server n1 NODE:80 check send-proxy
listen tls
  bind :443
  server n1 NODE:443 check check-ssl verify none send-proxy-v2
",
        names_client: true,
    },
    Arrangement {
        name: "ends-tls",
        config: "
listen both
  mode http
  bind :80
  bind :443 ssl crt PEM
  option forwardfor
  http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
  server n1 NODE:80 check
",
        names_client: true,
    },
    Arrangement {
        name: "sends-tls",
        config: "
listen both
  mode http
  bind :80
  bind :443 ssl crt PEM
  option forwardfor
  http-request redirect prefix https://%[req.hdr(host),field(1,:)] unless { ssl_fc }
  server n1 NODE:443 check ssl verify none sni req.hdr(host),field(1,:)
",
        names_client: true,
    },
];

/// `own` is haproxy's certificate, as [`self_signed`] returns it.
fn try_arrangement(lab: &Lab, pebble: &Pebble, own: &str, arrangement: &Arrangement) -> Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let config = format!("{PREAMBLE}{}", arrangement.config)
        .replace("NODE", &n1.v4().to_string())
        .replace("PEM", &format!("{own}.both"));
    let path = format!("{own}.{}", arrangement.name);
    fs::write(&path, config)?;
    let mut haproxy = client.spawn(arrangement.name, &[&Tool::Haproxy.find()?, "-db", "-f", &path])?;
    haproxy.line("Layer7 check passed", SOON)?;

    // Clients trust pebble, whose certificates netd has, and haproxy's own certificate.
    let roots = format!("{own}.roots");
    fs::write(
        &roots,
        [fs::read(&pebble.root)?, fs::read(format!("{own}.pem"))?].concat(),
    )?;

    // The CA's challenge passes haproxy too, and the new name makes Caddy reload under the load.
    let load = start(lab, &roots, "light-load")?;
    ok(
        n1,
        &format!("service publish guarded https://{}.test=8080", arrangement.name),
    )?;
    lost_nothing(arrangement.name, load)?;

    let url = format!("https://{}.test", arrangement.name);
    expect_answer(
        lab,
        &roots,
        &format!("-i http://{}.test", arrangement.name),
        "ocation: https://",
    )?;
    if arrangement.names_client {
        let as_visitor = format!("--interface {VISITOR} -H X-Forwarded-For:{STRANGER} {url}");
        expect_answer(lab, &roots, &as_visitor, &format!("<x-forwarded-for: {VISITOR}>"))?;
        expect_answer(lab, &roots, &as_visitor, "<x-forwarded-proto: https>")?;
        let as_stranger = format!("-i --interface {STRANGER} -H X-Forwarded-For:{VISITOR} {url}");
        expect_answer(lab, &roots, &as_stranger, " 403")?;
    } else {
        expect_answer(lab, &roots, &format!("-i --interface {VISITOR} {url}"), " 403")?;
    }

    ensure!(!haproxy.output().contains("failed"), "{}", haproxy.output());
    haproxy.signal(nix::sys::signal::Signal::SIGTERM)?;
    haproxy.wait(SOON).map(drop)
}

fn only_listed_proxies_are_believed(lab: &Lab, pebble: &Pebble) -> Result<()> {
    let node = lab.host("n1")?.v4();
    let direct = format!("-i --interface {STRANGER} --connect-to ::{node}:");
    for (words, wanted) in [
        (format!("-H X-Forwarded-For:{VISITOR} https://tcp.test"), " 403"),
        ("-H X-Forwarded-Proto:https http://tcp.test".to_owned(), " 308"),
        ("--haproxy-protocol http://tcp.test".to_owned(), " 400"),
    ] {
        expect_answer(lab, &pebble.root, &format!("{direct} {words}"), wanted)?;
    }
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_serves_behind_the_real_haproxy() {
    tests::in_lab("https-front", 1, |lab| {
        let (n1, client, pebble) = (lab.host("n1")?, lab.client()?, cluster(lab, QUARTER)?);
        let names = ARRANGEMENTS.map(|arrangement| format!("{}.test", arrangement.name));
        let own = self_signed(client, "haproxy", &format!("DNS:shop.test,DNS:{}", names.join(",DNS:")))?;
        client.script(
            "cat $1.pem $1.key >$1.both; ip address add $2 dev lo; ip address add $3 dev lo",
            &[&own, VISITOR, STRANGER],
        )?;

        set_names(client, &format!("{} shop.test", n1.v4()))?;
        ok(n1, "service publish web https://shop.test")?;
        create_echo(n1, "guarded", "")?;
        ok(n1, &format!("service update guarded --allow-from {VISITOR}/32"))?;
        set_names(client, &format!("{} shop.test {}", client.v4(), names.join(" ")))?;

        for arrangement in &ARRANGEMENTS {
            if arrangement.names_client {
                ok(n1, &format!("cluster update trusted-proxies={}", client.v4()))?;
                let probe = format!("--haproxy-protocol http://{}/.well-known/netd-health", n1.v4());
                eventually("the setting", SOON, || {
                    expect_answer(lab, &pebble.root, &probe, "ok").map(|()| true)
                })?;
            }
            try_arrangement(lab, &pebble, &own, arrangement)?;
        }
        only_listed_proxies_are_believed(lab, &pebble)
    });
}
