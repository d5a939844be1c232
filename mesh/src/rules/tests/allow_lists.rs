//! Checks who is admitted after each run of iptables, in an update that changes ports and the allow list.
//!
//! nf_tables has no such steps, since it changes the whole table in one transaction.

use std::fmt::Write as _;

use proptest::sample::subsequence;

use super::{
    change::{Held, restore},
    *,
};

const SOURCES: [&str; 3] = ["192.0.2.0/24", "192.0.2.0/25", "203.0.113.0/24"];
const CLIENTS: [&str; 4] = ["192.0.2.1", "192.0.2.200", "203.0.113.1", "198.51.100.1"];
/// Those from [`FIRST_RANGE`] on stand for ranges.
const PORTS: [u16; 4] = [80, 81, 1000, 2000];
const FIRST_RANGE: u16 = 1000;

type Tables = BTreeMap<TableName, Held>;

#[derive(Debug)]
struct Version {
    ports: Vec<u16>,
    sources: BTreeSet<IpNet>,
}

impl Version {
    fn admits(&self, client: IpAddr, port: u16) -> bool {
        self.ports.contains(&port) && (self.sources.is_empty() || self.sources.iter().any(|net| net.contains(&client)))
    }

    fn rules(&self) -> Rules {
        let mut host = HostRules::default();
        for &port in &self.ports {
            let allow = if self.sources.is_empty() {
                Allow::All
            } else {
                Allow::Only(self.sources.clone())
            };
            if port < FIRST_RANGE {
                host.published.insert(Published {
                    allow,
                    ..published(Transport::Tcp, port, port)
                });
            } else {
                host.ranges.insert(PublishedRange {
                    transport: Transport::Tcp,
                    first: port,
                    last: port + 99,
                    on: None,
                    to: ip("10.128.0.2"),
                    allow,
                    networks: BTreeSet::new(),
                    masquerade: false,
                });
            }
        }
        host.rules()
    }
}

fn any_version() -> impl Strategy<Value = Version> {
    (subsequence(PORTS.to_vec(), 0..=4), subsequence(SOURCES.to_vec(), 0..=2)).prop_map(|(ports, sources)| Version {
        ports,
        sources: nets(&sources),
    })
}

fn plan_runs(tables: &Tables, version: &Version) -> Vec<iptables::RestoreRun> {
    let mut text = String::new();
    for (table, chains) in tables {
        writeln!(text, "*{table}").unwrap();
        for (chain, rules) in chains {
            writeln!(text, ":{chain} - [0:0]").unwrap();
            for rule in rules {
                writeln!(text, "-A {chain} {rule}").unwrap();
            }
        }
    }
    iptables::change(
        Family::V4,
        &Saved::parse(&text),
        &iptables::build_tables(&version.rules()),
    )
    .unwrap()
}

/// Whether a client's SYN meets a rule with the target `verdict`.
fn reaches(chains: &Held, chain: &str, verdict: &str, client: IpAddr, port: u16) -> bool {
    for rule in &chains[chain] {
        let value_of = |flag: &str| rule.split(' ').skip_while(|word| *word != flag).nth(1);
        let is_match = value_of("-s").is_none_or(|net| net.parse::<IpNet>().unwrap().contains(&client))
            && value_of("--dport").is_none_or(|ports| ports.split(':').next() == Some(&port.to_string()))
            && value_of("--ctstate").is_none_or(|state| state == "NEW");
        match value_of("-j").filter(|_| is_match) {
            Some("RETURN") => return false,
            Some(target) if target == verdict || reaches(chains, target, verdict, client, port) => return true,
            _ => {}
        }
    }
    false
}

fn is_admitted(tables: &Tables, client: IpAddr, port: u16) -> bool {
    !reaches(&tables[&TableName::Mangle], "PREROUTING", "DROP", client, port)
        && reaches(&tables[&TableName::Nat], "PREROUTING", "DNAT", client, port)
}

fn apply_and_compare(tables: &mut Tables, runs: &[iptables::RestoreRun], versions: [&Version; 2]) {
    for run in runs {
        restore(tables.get_mut(&run.table).unwrap(), &run.input);
        for client in CLIENTS.map(ip) {
            for port in PORTS {
                let allowed = versions.map(|version| version.admits(client, port));
                assert!(
                    allowed.contains(&is_admitted(tables, client, port)),
                    "{client} at {port} after {run:?}"
                );
            }
        }
    }
}

proptest! {
    #[test]
    fn no_run_admits_or_refuses_a_client_against_both_versions(
        old in any_version(),
        new in any_version(),
        crash in any::<prop::sample::Index>(),
    ) {
        let built_in = ["PREROUTING", "FORWARD", "OUTPUT", "POSTROUTING"].map(|chain| (chain.to_owned(), Vec::new()));
        let mut tables = Tables::from(TableName::ALL.map(|table| (table, built_in.clone().into())));
        for run in plan_runs(&tables, &old) {
            restore(tables.get_mut(&run.table).unwrap(), &run.input);
        }

        let runs = plan_runs(&tables, &new);
        apply_and_compare(&mut tables, &runs[..crash.index(runs.len() + 1)], [&old, &new]);
        let rest = plan_runs(&tables, &new);
        apply_and_compare(&mut tables, &rest, [&old, &new]);
        prop_assert!(plan_runs(&tables, &new).is_empty());
    }
}
