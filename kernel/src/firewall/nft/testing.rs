//! Test helpers that create foreign tables, and damage or read netd's.

use mesh::rules::{Rules, nft::ObservedNftTable};
use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE};

use super::{
    OwnTable,
    batch::{self, Part, open, transact},
    encode,
    message::{kind, request},
    probe,
    read::{self, Unmarked},
    uapi::*,
};
use crate::{
    firewall::FirewallError,
    netlink::{Request, Socket},
    netns::{self, Netns},
};

const TABLE: &str = OwnTable::Main.name();
const CREATE: u16 = NLM_F_CREATE | NLM_F_ACK;

fn commit(socket: &mut Socket, requests: &[Request]) {
    let parts = || {
        requests
            .iter()
            .map(|request| Part::new(request.clone(), "a test's message"))
    };
    transact::<FirewallError>(socket, |_, _| Ok(parts().collect())).unwrap();
}

fn send(ns: &Netns, requests: Vec<Request>) {
    netns::run_in(ns, || commit(&mut open().unwrap(), &requests)).unwrap();
}

/// Sends a rule with an expression that no kernel has, as if it needed `option`.
pub(in crate::firewall) fn unknown_expression(chain: &str, option: &'static str) -> FirewallError {
    let rule = request(kind::NEW_RULE, CREATE, |writer| {
        writer
            .string(NFTA_RULE_TABLE, TABLE)
            .string(NFTA_RULE_CHAIN, chain)
            .nest(NFTA_RULE_EXPRESSIONS, |writer| {
                writer.nest(NFTA_LIST_ELEM, |writer| {
                    writer.string(NFTA_EXPR_NAME, "nosuch");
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

/// Creates a table as another program would, optionally with a chain.
pub(in crate::firewall) fn foreign(ns: &Netns, table: &str, chain: Option<&str>) {
    let mut requests = vec![request(kind::NEW_TABLE, CREATE, |writer| {
        writer.string(NFTA_TABLE_NAME, table);
    })];
    requests.extend(chain.map(|chain| {
        request(kind::NEW_CHAIN, CREATE, |writer| {
            writer.string(NFTA_CHAIN_TABLE, table).string(NFTA_CHAIN_NAME, chain);
        })
    }));
    send(ns, requests);
}

/// Creates a table `firewalld` that drops forwarded packets. It is write-protected while the returned socket is open.
pub(in crate::firewall) fn owned(ns: &Netns) -> Socket {
    netns::run_in(ns, || {
        let mut socket = open().unwrap();
        let table = request(kind::NEW_TABLE, CREATE, |writer| {
            writer
                .string(NFTA_TABLE_NAME, "firewalld")
                .be32(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        });
        let chain = request(kind::NEW_CHAIN, CREATE, |writer| {
            writer
                .string(NFTA_CHAIN_TABLE, "firewalld")
                .string(NFTA_CHAIN_NAME, "filter_FORWARD")
                .nest(NFTA_CHAIN_HOOK, |writer| {
                    writer
                        .be32(NFTA_HOOK_HOOKNUM, libc::NF_INET_FORWARD.cast_unsigned())
                        .be32(NFTA_HOOK_PRIORITY, 0);
                });
            writer
                .be32(NFTA_CHAIN_POLICY, NF_DROP)
                .string(NFTA_CHAIN_TYPE, "filter");
        });
        commit(&mut socket, &[table, chain]);
        socket
    })
    .unwrap()
}

pub(in crate::firewall) fn has_table(ns: &Netns, table: &str) -> bool {
    netns::run_in(ns, || {
        let get = request(kind::GET_TABLE, 0, |writer| {
            writer.string(NFTA_TABLE_NAME, table);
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
        Damage::Rules => request(kind::DEL_RULE, NLM_F_ACK, |writer| {
            writer
                .string(NFTA_RULE_TABLE, TABLE)
                .string(NFTA_RULE_CHAIN, "filter-forward");
        }),
        Damage::Elements => request(kind::DEL_ELEMENT, NLM_F_ACK, |writer| {
            writer
                .string(NFTA_SET_ELEM_LIST_TABLE, TABLE)
                .string(NFTA_SET_ELEM_LIST_SET, "ports4");
        }),
        Damage::Table => request(kind::DEL_TABLE, NLM_F_ACK, |writer| {
            writer.string(NFTA_TABLE_NAME, TABLE);
        }),
        Damage::Chain => request(kind::NEW_CHAIN, CREATE, |writer| {
            writer.string(NFTA_CHAIN_TABLE, TABLE).string(NFTA_CHAIN_NAME, "theirs");
        }),
    };
    send(ns, vec![message]);
}

/// Sends a full rebuild of the calling thread's table, whose last message fails.
pub(in crate::firewall) fn cut_short(rules: &Rules) -> Result<bool, FirewallError> {
    transact(&mut open()?, |_, _| {
        let mut parts = encode::rebuild_table(TABLE, true, &mesh::rules::nft::build_table(rules));
        parts.push(probe::abort());
        Ok(parts)
    })
}

/// The table of the calling thread's namespace, if nothing changed while it was read.
pub(in crate::firewall) fn read_stable_table() -> Option<ObservedNftTable> {
    let mut socket = open().unwrap();
    let before = batch::generation(&mut socket).unwrap();
    batch::wait_for_commit(&mut socket, before);
    let table = read::table(&mut socket, OwnTable::Main, Unmarked::Refuse)
        .ok()
        .flatten();
    if batch::generation(&mut socket).unwrap() == before {
        table
    } else {
        None
    }
}
