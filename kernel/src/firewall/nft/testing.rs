//! Test helpers that create foreign tables, and damage or read netd's.

use mesh::lower::ipvs::rules::{Rules, nft::ObservedNftTable};

use super::{
    Nft,
    batch::{self, Part, open, transact},
    encode,
    message::{TABLE, kind, request},
    probe,
    read::{self, Unmarked},
};
use crate::{
    firewall::FirewallError,
    netlink::{Request, Socket},
    netns::{self, Netns},
};

/// `NLM_F_CREATE`, `NLM_F_ACK`.
const CREATE: u16 = 0x400 | 4;

fn commit(socket: &mut Socket, requests: &[Request]) {
    let parts = || requests.iter().map(|r| Part::new(r.clone(), "a test's message"));
    transact::<FirewallError>(socket, |_, _| Ok(parts().collect())).unwrap();
}

fn send(ns: &Netns, requests: Vec<Request>) {
    netns::run_in(ns, || commit(&mut open().unwrap(), &requests)).unwrap();
}

/// Sends a rule with an expression that no kernel has, as if it needed `option`.
pub(in crate::firewall) fn unknown_expression(chain: &str, option: &'static str) -> FirewallError {
    let rule = request(kind::NEW_RULE, CREATE, |w| {
        w.string(1, TABLE).string(2, chain).nest(4, |w| {
            w.nest(1, |w| {
                w.string(1, "nosuch");
            });
        });
    });
    let result = transact(&mut open().unwrap(), |_, _| {
        let mut part = Part::new(rule.clone(), "a rule");
        part.option = option;
        Ok(vec![encode::new_table(TABLE), part, encode::delete_table(TABLE)])
    });
    result.unwrap_err()
}

pub(in crate::firewall) fn generation_of(ns: &Netns) -> u32 {
    netns::run_in(ns, || batch::generation(&mut open().unwrap()).unwrap()).unwrap()
}

/// Somebody's table, with a chain.
pub(in crate::firewall) fn foreign(ns: &Netns, table: &str, chain: Option<&str>) {
    let mut all = vec![request(kind::NEW_TABLE, CREATE, |w| {
        w.string(1, table);
    })];
    all.extend(chain.map(|chain| {
        request(kind::NEW_CHAIN, CREATE, |w| {
            w.string(1, table).string(3, chain);
        })
    }));
    send(ns, all);
}

/// Creates a table `firewalld` that drops forwarded packets. It is write-protected while the returned socket is open.
pub(in crate::firewall) fn owned(ns: &Netns) -> Socket {
    netns::run_in(ns, || {
        let mut socket = open().unwrap();
        let table = request(kind::NEW_TABLE, CREATE, |w| {
            // NFTA_TABLE_FLAGS: NFT_TABLE_F_OWNER.
            w.string(1, "firewalld").be32(2, 2);
        });
        let chain = request(kind::NEW_CHAIN, CREATE, |w| {
            w.string(1, "firewalld").string(3, "filter_FORWARD").nest(4, |w| {
                w.be32(1, 2).be32(2, 0);
            });
            w.be32(5, 0).string(7, "filter");
        });
        commit(&mut socket, &[table, chain]);
        socket
    })
    .unwrap()
}

pub(in crate::firewall) fn has_table(ns: &Netns, table: &str) -> bool {
    netns::run_in(ns, || {
        let get = request(kind::GET_TABLE, 0, |w| {
            w.string(1, table);
        });
        open().unwrap().get(&get).is_ok()
    })
    .unwrap()
}

/// Ways to tamper with netd's table.
#[derive(Debug, Clone, Copy)]
pub(in crate::firewall) enum Damage {
    Rules,
    Elements,
    Table,
    Chain,
}

pub(in crate::firewall) fn damage(ns: &Netns, what: Damage) {
    let message = match what {
        Damage::Rules => request(kind::DEL_RULE, 4, |w| {
            w.string(1, TABLE).string(2, "filter-forward");
        }),
        Damage::Elements => request(kind::DEL_ELEMENT, 4, |w| {
            w.string(1, TABLE).string(2, "ports4");
        }),
        Damage::Table => request(kind::DEL_TABLE, 4, |w| {
            w.string(1, TABLE);
        }),
        Damage::Chain => request(kind::NEW_CHAIN, CREATE, |w| {
            w.string(1, TABLE).string(3, "theirs");
        }),
    };
    send(ns, vec![message]);
}

impl Nft {
    /// Sends a full rebuild whose last message fails.
    pub(in crate::firewall) fn cut_short(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        transact(&mut self.socket, |_, _| {
            let mut parts = encode::rebuild(&mesh::lower::ipvs::rules::nft::table(rules));
            parts.push(probe::abort());
            Ok(parts)
        })
    }
}

/// The table of the calling thread's namespace, if nothing changed while it was read.
pub(in crate::firewall) fn stable_look() -> Option<ObservedNftTable> {
    let mut socket = open().unwrap();
    let before = batch::generation(&mut socket).unwrap();
    batch::settle(&mut socket, before);
    let seen = read::table(&mut socket, Unmarked::Refuse).ok().flatten();
    (batch::generation(&mut socket).unwrap() == before)
        .then_some(seen)
        .flatten()
}
