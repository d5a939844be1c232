//! Random tables, views and queries: the kernel and the prepared table reply like `dns::answer`, or pass the query on.

use dns::{PreparedNames, QueryAction, Transport};
use model::spec::EndpointMode;

use super::*;

/// Few labels, so that services, networks, aliases and slots collide.
const LABELS: [&str; 6] = ["web", "app", "db", "tasks", "1", "az_0"];

/// SplitMix64.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        ((z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb) >> 32) as usize % bound
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    fn name(&mut self) -> String {
        let labels = 0..self.pick(&[1, 1, 2, 2, 2, 3]);
        labels.map(|_| self.pick(&LABELS)).collect::<Vec<_>>().join(".")
    }

    fn networks(&mut self) -> Vec<usize> {
        let (first, step) = (self.below(3), 1 + self.below(2));
        (0..=self.below(3)).map(|i| (first + i * step) % 3).collect()
    }

    fn service(&mut self, name: &str) -> (Service, Vec<EndpointRow>) {
        let networks = self.networks();
        let mut service = service(2 + self.below(200) as u32, &networks);
        if self.below(4) == 0 {
            service.spec.endpoint_mode = EndpointMode::Dnsrr;
        }
        let mut rows = Vec::new();
        for n in networks {
            let aliases = service.spec.aliases.entry(NETWORKS[n].parse().unwrap());
            aliases.or_default().add(&self.name()).unwrap();
            for slot in 1..=self.pick(&[0, 1, 2, 3, 6, 14, 15]) {
                let mut row = endpoint(n, 256 + self.below(60_000) as u32, name, slot);
                if slot < 3 {
                    row.extras.aliases.add(&self.name()).unwrap();
                }
                rows.push(row);
            }
        }
        (service, rows)
    }

    fn query(&mut self) -> Vec<u8> {
        let name = self.name();
        let mut mixed_case = |c: char| self.pick(&[c, c.to_ascii_uppercase()]);
        let name: String = name.chars().map(&mut mixed_case).collect();
        let other = self.pick(&[0, 6, 12, 15, 16, 33, 41, 43, 48, 65, 248, 249, 255, 256]);
        let mut query = query(&name, self.pick(&[1, 1, 28, 28, other]));
        (query[2], query[3]) = (self.below(8) as u8, self.below(256) as u8);
        if self.below(2) == 0 {
            query[11] = 1;
            let options = self.pick(&[0, 12, 200]);
            query.extend([
                0,
                0,
                41,
                self.below(20) as u8,
                0,
                0,
                0,
                self.below(256) as u8,
                0,
                0,
                options,
            ]);
            query.resize(query.len() + usize::from(options), 0);
        }
        let at = self.below(query.len());
        match self.below(20) {
            0 => query.truncate(at),
            1 => query.push(0),
            2 | 3 => query[at] ^= 1 << self.below(8),
            _ => {}
        }
        query
    }
}

/// Sorts the address records, whose order is random.
fn sorted(mut reply: Vec<u8>) -> Vec<u8> {
    let count = usize::from(reply[7]);
    if count > 0 {
        let start = 12 + reply[12..].iter().position(|b| *b == 0).unwrap() + 5;
        let size = 12 + usize::from(reply[start + 11]);
        let mut records: Vec<&[u8]> = reply[start..].chunks(size).take(count).collect();
        records.sort();
        let records = records.concat();
        reply[start..start + records.len()].copy_from_slice(&records);
    }
    reply
}

#[test]
fn the_kernel_and_user_space_give_the_same_answers() {
    const QUERIES: u64 = 400;
    let emulated = std::env::var("NETD_LANE").is_ok_and(|lane| lane.starts_with("kernel") || lane == "ipvs");
    let tables = if emulated { 40 } else { 250 };
    isolated(|mut program, netns| {
        let (client, listener) = (client(), bind_marked_socket(SERVER).unwrap());
        let (mut random, mut services, mut before) = (Random(1), BTreeMap::new(), KernelTable::default());
        let (mut answered, mut expected) = (0, Vec::new());
        let (mut prepared, mut prepared_answers, mut reply) = (PreparedNames::new(1), 0, Vec::new());
        for round in 0..tables {
            let name = random.pick(&LABELS);
            if name.parse::<model::Name>().is_ok() {
                services.insert(name, random.service(name));
            }
            if random.below(2) == 0 {
                services.remove(random.pick(&LABELS));
            }
            let rows: Vec<_> = services.values().flat_map(|(_, rows)| rows.clone()).collect();
            let mut now = table(services.iter().map(|(name, (s, _))| (*name, s.clone())), &rows);
            let view = view(&random.networks());
            now.networks
                .retain(|vni| view.networks.contains(vni) || random.below(4) > 0);
            now.services_only = round % 40 >= 30;
            let changes = now.changes_since(&before);
            program.apply(&changes).unwrap();
            prepared.apply(&changes);
            let whole = now.changes_since(&KernelTable::default());
            assert!(whole.len() <= now.most_entries(), "table {round}");
            assert_eq!(program.name_count(), whole.len(), "table {round}");
            assert_eq!(program.replace(whole).unwrap(), 0, "table {round}: a change was missed");
            program.attach(netns, &view).unwrap();

            let view = View {
                is_shut_in: false,
                has_way_out: false,
                networks: view.networks,
            };
            for _ in 0..QUERIES {
                let (query, spin) = (random.query(), random.below(1000) as u32);
                let action = dns::answer(&now.names, &view, &query, Transport::Udp, spin, &mut expected);
                if prepared.answer(&view, &query, spin, &mut reply) {
                    assert_eq!(reply, expected, "table {round}: {}", query.escape_ascii());
                    prepared_answers += 1;
                }
                let Some(reply) = exchange(&client, &listener, &query) else {
                    continue;
                };
                assert_eq!(action, QueryAction::Reply, "table {round}: {}", query.escape_ascii());
                assert_eq!(
                    sorted(reply),
                    sorted(expected.clone()),
                    "table {round}: {}",
                    query.escape_ascii()
                );
                answered += 1;
            }
            before = now;
        }
        println!("the kernel answered {answered} of {} queries", tables * QUERIES);
        assert!(answered > tables * QUERIES / 5, "{answered}");
        assert!(prepared_answers > answered / 4, "{prepared_answers}");
        assert_eq!(program.answers().unwrap(), answered);
    });
}
