//! `db` on n2, its clients `web` and `cron` on both nodes, an endpoint without a service, and a server outside.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Attached, Host, Lab, Process};
use model::intent::Vip;

pub(super) const PEER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/policy/peer.py");
pub(super) const LIMIT: Duration = Duration::from_secs(60);

pub(super) struct Client<'a> {
    pub(super) service: &'static str,
    pub(super) host: &'a Host,
    pub(super) at: Attached,
}

/// The kind, the address, the port, and the expected `passes`, `dropped` or `refused`.
pub(super) type Probe = (&'static str, String, u16, &'static str);

impl<'a> Client<'a> {
    pub(super) fn attach(host: &'a Host, service: &'static str) -> Result<Self> {
        let at = host.attach(
            &format!("{service}-{}", host.name()),
            "app",
            Some(service).filter(|name| *name != "plain"),
        )?;
        Ok(Client { service, host, at })
    }

    pub(super) fn expect(&self, probes: &[Probe]) -> Result<()> {
        expect(self.host, Some(&self.at.netns), probes)
    }

    pub(super) fn spawn(&self, name: &str, line: &str) -> Result<Process> {
        let line = format!("nsenter --net={} {line}", self.at.netns);
        self.host.spawn(name, &Vec::from_iter(line.split(' ')))
    }
}

pub(super) fn expect(host: &Host, netns: Option<&str>, probes: &[Probe]) -> Result<()> {
    let words = String::from_iter(probes.iter().map(|probe| {
        format!(
            " {},{},{},{}",
            probe.0,
            probe.1,
            probe.2,
            if probe.3 == "dropped" { 0.7 } else { 10.0 }
        )
    }));
    let results: Vec<String> = host.sh_in(netns, &format!("python3 -S {PEER} probe{words}"))?.json()?;
    let wrong = Vec::from_iter(probes.iter().zip(&results).filter(|(probe, result)| probe.3 != *result));
    ensure!(
        results.len() == probes.len() && wrong.is_empty(),
        "from {netns:?} on {}: {wrong:?}",
        host.name()
    );
    Ok(())
}

pub(super) struct Scene<'a> {
    pub(super) lab: &'a Lab,
    pub(super) n1: &'a Host,
    pub(super) db: Client<'a>,
    pub(super) vip: Vip,
    pub(super) web: [Client<'a>; 2],
    pub(super) cron: [Client<'a>; 2],
    pub(super) plain: Client<'a>,
}

impl<'a> Scene<'a> {
    pub(super) fn new(lab: &'a Lab) -> Result<Self> {
        tests::start_resolver(lab)?;
        lab.nodes().iter().try_for_each(tests::encryption::provide_wireguard)?;
        lab.form_cluster()?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.netctl("network create app --ipv6 --subnet 10.77.0.0/16")?.ok()?;
        for service in ["db", "web", "cron --label tier=batch"] {
            n1.netctl(&format!("service create {service} --network app --replicas 0"))?
                .ok()?;
        }
        let db = Client::attach(n2, "db")?;
        n2.serve_in_netns(&db.at.netns, "db", &["python3", "-S", PEER, "serve"])?;
        n2.serve_in_netns(
            &db.at.netns,
            "load",
            &["lab-tool", "serve", "--port", "90", "--one-thread"],
        )?;
        lab.client()?.serve("outside", &["python3", "-S", PEER, "serve"])?;
        n1.netctl("service publish db 8081:81")?.ok()?;
        Ok(Scene {
            lab,
            n1,
            db,
            vip: tests::vip_of(n1, "db")?,
            web: [Client::attach(n1, "web")?, Client::attach(n2, "web")?],
            cron: [Client::attach(n1, "cron")?, Client::attach(n2, "cron")?],
            plain: Client::attach(n1, "plain")?,
        })
    }

    pub(super) fn netctl(&self, line: &str) -> Result<String> {
        Ok(self.n1.netctl(line)?.ok()?.stdout)
    }

    pub(super) fn allow(&self, rules: &[&str]) -> Result<()> {
        rules
            .iter()
            .try_for_each(|rule| self.netctl(&format!("policy allow {rule}")).map(drop))
    }

    pub(super) fn modes(&self, inward: &str, outward: &str) -> Result<()> {
        self.netctl(&format!(
            "network update app --policy-in {inward} --policy-out {outward}"
        ))
        .map(drop)
    }

    pub(super) fn to_db(&self, port: u16, result: &'static str) -> Probe {
        ("tcp", self.vip.v4.to_string(), port, result)
    }

    /// Without policy, nothing of it stays in the kernel.
    pub(super) fn clear(&self) -> Result<()> {
        self.modes("off", "off")?;
        for rule in self
            .n1
            .netctl("policy ls -o json")?
            .json::<Vec<model::api::PolicyRule>>()?
        {
            self.netctl(&format!("policy rm {}", rule.rule))?;
        }
        for web in &self.web {
            let left = web.host.sh("ls /sys/fs/bpf")?.stdout
                + &web
                    .host
                    .sh_in(Some(&web.at.netns), "tc filter show dev eth0 ingress")?
                    .ok()?
                    .stdout;
            ensure!(!left.contains("policy"), "{left}");
        }
        Ok(())
    }
}
