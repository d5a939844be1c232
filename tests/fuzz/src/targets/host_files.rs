//! The fuzz target for files that people edit: netd's configuration, resolv.conf, saved iptables rules, and a stack's `env_file`.

use std::{collections::BTreeMap, fs::File, io::Write, os::fd::AsRawFd, path::Path};

use mesh::{
    Family,
    rules::{
        TableName,
        iptables::{self, Chains, Saved},
    },
};
use nix::sys::memfd::{MFdFlags, memfd_create};

use super::{stack_file, sure};

pub(super) fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    inspect_saved_rules(&text);
    let _ = netd_config::hide_secrets(&text);

    let mut file = File::from(sure(memfd_create("input", MFdFlags::MFD_CLOEXEC)));
    sure(file.write_all(bytes));
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    let _ = netd_config::Config::load(Some(Path::new(&path)), std::iter::empty()).map_err(|e| e.to_string());
    netd_agent::dns_server::read_resolv_conf(Path::new(&path)).candidates("web");
    let _ = stack_file::parse(&[format!("services:\n  a:\n    env_file: {path}\n").as_bytes()]);
}

/// [`Saved::parse`] only splits the text into rules. These calls read their comments and targets.
fn inspect_saved_rules(text: &str) {
    let saved = Saved::parse(text);
    let _ = (saved.has_ours(), saved.forward_policy());

    let no_chains = Chains::default();
    for table in TableName::ALL {
        let _ = (saved.is_damaged(table, &no_chains), saved.looks_like(table, &no_chains));
    }

    let _ = iptables::change(Family::V4, &saved, &BTreeMap::new());
    let _ = iptables::plan_removal(Family::V4, &saved);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "[node]\nname = \"n1\"\n[cluster]\nlisten = \"[::]:2377\"\n[datapath]\nmode = \"ebpf\"\naddress = \"eth0\"\nport = 4789\n",
        "nameserver 192.0.2.1\nnameserver fe80::1%1\nsearch a.example b.\noptions ndots:2 timeout:1 # why\n",
        "\u{feff}# why\r\nA=1=2\r\nBARE\r\n",
        "*nat\n:OUTPUT ACCEPT [0:0]\n:NETD-OUT - [0:0]\n-A OUTPUT -m comment --comment \"netd: a\" -j NETD-OUT\nCOMMIT\n",
        "*mangle\n:PREROUTING ACCEPT [0:0]\n:NETD-PREROUTING - [0:0]\n\
         -A PREROUTING -m comment --comment netd -j NETD-PREROUTING\n\
         -A NETD-PREROUTING -m comment --comment \"netd: a\" -j DROP\nCOMMIT\n\
         *nat\n:NETD-OUT - [0:0]\n-A POSTROUTING -j MASQUERADE\nCOMMIT\n",
        "[node]\nname = \"me:secret@NETD1-a\"\n",
    ];
    examples.map(Vec::from).into()
}
