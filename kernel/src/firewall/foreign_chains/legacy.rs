//! Reads and edits foreign iptables-legacy chains through socket options, as iptables does (linux/netfilter/x_tables.h,
//! linux/netfilter_ipv4/ip_tables.h). A table is one block of entries, and jumps are offsets into it.
//!
//! Each entry is a header, its matches and a target; matches and targets are *extensions*. The kernel can
//! only replace a whole table. So an edit copies the table, relocates its jumps, and restores its counters.
//!
//! The analysis is shared with nf_tables, and so refers to chains by strings. Here such a *chain id* is the
//! offset of the chain's first rule, in decimal.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    time::{Duration, Instant},
};

use mesh::{Family, rules::TableName};
use model::api::PortGuard;
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use super::{
    AllowedTraffic, FORWARD, INPUT, Obstacle, PREROUTING, RequiredTraffic, USER_CHAIN,
    chain_effect::{ForeignChain, ForeignRule, RuleEffect, analyze_chain, hide_catch_all},
    client_filters::Forwarding,
    condition::{self, Condition, DeviceName},
    legacy_name_of, mark_of, nft,
    redirects::{self, Redirect},
    user_chain::{FinalDrop, RuleCopy, plan_copies, selects_swarm_bridge},
};
use crate::firewall::{
    iptables::{LOCK_SECONDS, lock_path},
    nft::expression::udp_ports,
    watch::{Info, info, level, raw_socket},
};

/// `IPT_SO_SET_REPLACE`, `IPT_SO_SET_ADD_COUNTERS`; `IPT_SO_GET_ENTRIES`. Those of IPv6 are the same.
const SET_REPLACE: libc::c_int = 64;
const SET_ADD_COUNTERS: libc::c_int = 65;
const GET_ENTRIES: libc::c_int = 65;
/// Bytes of `struct ipt_get_entries` before the entries: name, size, padding.
const GET_ENTRIES_HEADER_LEN: usize = 40;
/// Bytes of `struct xt_entry_match` and `xt_entry_target` before their data: size, name, revision.
const EXTENSION_HEADER_LEN: usize = 32;
/// Size of `struct xt_comment_info`.
const COMMENT_LEN: usize = 256;
/// Size of `struct xt_counters`.
const COUNTERS_LEN: usize = 16;
const IFNAMSIZ: usize = libc::IFNAMSIZ;
/// The distance from a device's name to its mask. An entry has both names first, then both masks.
const NAME_TO_MASK: usize = 2 * IFNAMSIZ;
/// Where an extension's header has its name.
const EXTENSION_NAME: std::ops::Range<usize> = 2..31;

// Verdicts of the standard target. A value that is not negative is the offset to jump to.
const VERDICT_DROP: i32 = -libc::NF_DROP - 1;
const VERDICT_ACCEPT: i32 = -libc::NF_ACCEPT - 1;
const XT_RETURN: i32 = -libc::NF_REPEAT - 1;

/// Field offsets in `struct ipt_entry` and `struct ip6t_entry`.
struct Layout {
    /// The masks of the source and the destination address.
    address_masks: std::ops::Range<usize>,
    /// The names of the incoming and the outgoing device.
    devices: usize,
    protocol: usize,
    flags: usize,
    inversion: usize,
    /// `target_offset`; `next_offset` follows.
    target: usize,
    /// Size of the struct; the matches follow it.
    length: usize,
}

/// `IPT_F_GOTO` or `IP6T_F_GOTO`.
const fn goto_flag(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 4,
    }
}

const IPT_F_FRAG: u8 = 1;
const IP6T_F_PROTO: u8 = 1;
const IPT_INV_VIA_IN: u8 = 1;
const IPT_INV_VIA_OUT: u8 = 2;
const IPT_INV_SRCIP: u8 = 8;
const IPT_INV_PROTO: u8 = 0x40;

const fn layout(family: Family) -> Layout {
    match family {
        Family::V4 => Layout {
            address_masks: 8..16,
            devices: 16,
            protocol: 80,
            flags: 82,
            inversion: 83,
            target: 88,
            length: 112,
        },
        Family::V6 => Layout {
            address_masks: 32..64,
            devices: 64,
            protocol: 128,
            flags: 131,
            inversion: 132,
            target: 140,
            length: 168,
        },
    }
}

/// A table's entries by their offset.
struct LegacyTable {
    family: Family,
    info: Info,
    entries: BTreeMap<usize, Vec<u8>>,
}

/// A change of a table, in terms of its present offsets.
struct TableEdit {
    removed: Vec<u64>,
    /// New entries, each with the offset of the entry before which it goes.
    inserted: Vec<(usize, Vec<u8>)>,
}

/// Makes every chain allow `required`, and adds failures to `obstacles`. Returns the number of writes.
pub(super) fn ensure_accept_rules(required: &RequiredTraffic, obstacles: &mut Vec<Obstacle>) -> u64 {
    let mut writes = 0;
    for family in [Family::V4, Family::V6] {
        // Querying an unused table would create it.
        if !is_used(family, TableName::Filter) {
            continue;
        }
        let mut apply = |hook, plan: &dyn Fn(&LegacyTable) -> Option<TableEdit>| match edit_table(family, plan) {
            Ok(wrote) => writes += u64::from(wrote),
            Err(e) => obstacles.push(Obstacle::of_legacy(
                family,
                hook,
                &required.required_at(hook, Some(family)),
                e,
            )),
        };
        // The copies come first, so that they are in place before a final drop begins to hold.
        apply(FORWARD, &|table| table.plan_copies(&required.devices));
        for hook in [INPUT, FORWARD] {
            apply(hook, &|table| table.plan_accept_rules(hook, required));
        }
    }
    writes
}

/// The families and hooks whose chains refuse by default.
pub(super) fn chains_refusing_by_default() -> impl Iterator<Item = (Family, u32)> {
    read_tables(TableName::Filter).flat_map(|table| {
        let refuses = move |hook| {
            table
                .analyze_chain(hook as usize, false)
                .refuses
                .then_some((table.family, hook))
        };
        [INPUT, FORWARD].into_iter().filter_map(refuses)
    })
}

/// Lists the final drops in `DOCKER-USER`.
pub(super) fn final_drops() -> impl Iterator<Item = FinalDrop> {
    read_tables(TableName::Filter).filter_map(|table| {
        let forward = table.analyze_chain(FORWARD as usize, false);
        let user_chain = table.find_user_chain()?.to_string();
        let Ok(found) = FinalDrop::find(&forward, &user_chain, &mut |id| table.read_chain(id));
        found
    })
}

/// Returns the clients that the FORWARD chains keep from published ports.
pub(super) fn port_guards(devices: &BTreeSet<String>) -> Vec<PortGuard> {
    let mut guards = Vec::new();
    for table in read_tables(TableName::Filter) {
        let forwarding = parse_forwarding(&table);
        guards.extend(forwarding.guards(Some(table.family), devices, &|name| legacy_name_of(table.family, name)));
    }
    guards
}

/// Reads the chain FORWARD of a table that is in use, and the chains that it leads to.
pub(super) fn read_forwarding(family: Family) -> io::Result<Forwarding> {
    let table = LegacyTable::read(raw_socket(family)?.as_fd(), family, TableName::Filter)?;
    Ok(parse_forwarding(&table))
}

pub(super) fn find_redirects() -> Vec<Redirect> {
    let mut found = Vec::new();
    for table in read_tables(TableName::Nat) {
        let mut read = |id: &str| Ok::<_, Infallible>(table.forwarding_chain(chain_start(id)));
        let Ok(chains) = Forwarding::read(&chain_id(table.info.hook_entry[PREROUTING as usize]), &mut read);
        found.extend(redirects::list(&chains, |name| legacy_name_of(table.family, name)));
    }
    found
}

fn parse_forwarding(table: &LegacyTable) -> Forwarding {
    let mut read = |id: &str| Ok::<_, Infallible>(table.forwarding_chain(chain_start(id)));
    let forward = chain_id(table.info.hook_entry[FORWARD as usize]);
    let Ok(mut forwarding) = Forwarding::read(&forward, &mut read);
    forwarding.close_allow_list(table.analyze_chain(FORWARD as usize, false).refuses);
    forwarding
}

fn chain_id(start: u32) -> String {
    start.to_string()
}

/// The inverse of [`chain_id`]. Any other text yields an offset past the table's end, and so an empty chain.
fn chain_start(id: &str) -> usize {
    id.parse().unwrap_or(usize::MAX)
}

/// Reads the tables in use that have this name. Skips an unreadable one; [`ensure_accept_rules`] reports a `filter`.
fn read_tables(name: TableName) -> impl Iterator<Item = LegacyTable> {
    let used = [Family::V4, Family::V6]
        .into_iter()
        .filter(move |family| is_used(*family, name));
    used.filter_map(move |family| LegacyTable::read(raw_socket(family).ok()?.as_fd(), family, name).ok())
}

/// Whether the table exists.
pub(super) fn is_used(family: Family, name: TableName) -> bool {
    let list = match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    let names = fs::read_to_string(list).unwrap_or_default();
    names.lines().any(|table| table == name.as_str())
}

/// Applies the edit that `plan` finds for the table, if any. Returns whether it wrote.
fn edit_table(family: Family, plan: &dyn Fn(&LegacyTable) -> Option<TableEdit>) -> io::Result<bool> {
    // Most calls find nothing to change, so check without the lock first.
    let socket = raw_socket(family)?;
    if plan(&LegacyTable::read(socket.as_fd(), family, TableName::Filter)?).is_none() {
        return Ok(false);
    }

    // The iptables programs serialise on this lock. The kernel detects a race only if the rule count changed.
    let _lock = take_xtables_lock()?;
    let table = LegacyTable::read(socket.as_fd(), family, TableName::Filter)?;
    let Some(edit) = plan(&table) else {
        return Ok(false);
    };
    table.edited(&edit).write(socket.as_fd(), &table)?;
    Ok(true)
}

/// Takes the xtables lock, with the same timeout as the iptables programs.
fn take_xtables_lock() -> io::Result<Flock<File>> {
    let mut file = File::options().create(true).append(true).open(lock_path())?;
    let deadline = Instant::now() + Duration::from_secs(LOCK_SECONDS.into());
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((unlocked, Errno::EWOULDBLOCK)) if Instant::now() < deadline => file = unlocked,
            Err((_, e)) => return Err(e.into()),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Reads a field of 16 bits as a `usize`, since most of them are lengths or offsets.
fn u16_at(bytes: &[u8], offset: usize) -> Option<usize> {
    condition::u16_at(bytes, offset).map(usize::from)
}

/// Copies `bytes` to `offset`, as far as they fit.
fn write_at(into: &mut [u8], offset: usize, bytes: &[u8]) {
    into.iter_mut()
        .skip(offset)
        .zip(bytes)
        .for_each(|(to, from)| *to = *from);
}

/// The name of a match or target.
fn extension_name(extension: &[u8]) -> &str {
    c_string(extension.get(EXTENSION_NAME).unwrap_or_default()).unwrap_or_default()
}

/// Returns the text up to the first zero byte, or `None` if it is not UTF-8.
fn c_string(bytes: &[u8]) -> Option<&str> {
    std::str::from_utf8(bytes.split(|byte| *byte == 0).next()?).ok()
}

/// The verdict of a standard target, whose name is empty.
fn standard_verdict(target: &[u8]) -> Option<i32> {
    if !extension_name(target).is_empty() {
        return None;
    }
    target
        .get(EXTENSION_HEADER_LEN..)?
        .first_chunk()
        .copied()
        .map(i32::from_ne_bytes)
}

/// Parses the device name at `offset`. Returns `None` if the entry matches every device.
fn parse_device(entry: &[u8], offset: usize, negated: bool) -> Option<DeviceName> {
    let mask = entry.get(offset + NAME_TO_MASK..)?.get(..IFNAMSIZ)?;
    let length = mask.iter().filter(|byte| **byte != 0).count();
    if length == 0 {
        return None;
    }
    let prefix = entry.get(offset..offset + length)?.to_vec();
    Some(DeviceName { prefix, negated })
}

/// Whether an entry's header tests no address, device or protocol.
fn is_wildcard_header(layout: &Layout, entry: &[u8]) -> bool {
    let device_masks = layout.devices + NAME_TO_MASK;
    let fields = [
        layout.address_masks.clone(),
        device_masks..device_masks + 2 * IFNAMSIZ,
        layout.protocol..layout.protocol + 2,
        layout.inversion..layout.inversion + 1,
    ];
    fields.into_iter().all(|field| {
        entry
            .get(field)
            .is_some_and(|bytes| bytes.iter().all(|byte| *byte == 0))
    })
}

/// The conditions in `struct ipt_ip` or `ip6t_ip6`.
fn header_conditions(layout: &Layout, entry: &[u8]) -> Option<Vec<Condition>> {
    let negations = *entry.get(layout.inversion)?;
    let is_set = |mask: &[u8]| mask.iter().any(|byte| *byte != 0);
    let (source_mask, destination_mask) = entry
        .get(layout.address_masks.clone())?
        .split_at(layout.address_masks.len() / 2);
    let input = parse_device(entry, layout.devices, negations & IPT_INV_VIA_IN != 0);
    let output = parse_device(entry, layout.devices + IFNAMSIZ, negations & IPT_INV_VIA_OUT != 0);

    let mut conditions = Vec::new();
    if is_set(source_mask) {
        conditions.push(Condition::source(
            entry.get(..source_mask.len())?,
            source_mask,
            negations & IPT_INV_SRCIP != 0,
        ));
    }
    if is_set(destination_mask) {
        conditions.push(Condition::Unknown);
    }
    conditions.extend(input.map(Condition::Input));
    conditions.extend(output.map(Condition::Output));
    match u16_at(entry, layout.protocol)? {
        0 => {}
        _ if negations & IPT_INV_PROTO != 0 => conditions.push(Condition::Unknown),
        number => conditions.push(Condition::Protocol(number as u8)),
    }
    Some(conditions)
}

impl LegacyTable {
    fn read(socket: BorrowedFd<'_>, family: Family, name: TableName) -> io::Result<LegacyTable> {
        let info = info(socket, family, name)?;
        let block = read_entries(socket, family, &info)?;

        let mut entries = BTreeMap::new();
        let mut offset = 0;
        let length_field = layout(family).target + 2;
        while let Some(length @ 1..) = u16_at(&block, offset + length_field) {
            let entry = block.get(offset..offset + length).ok_or(io::ErrorKind::InvalidData)?;
            entries.insert(offset, entry.to_vec());
            offset += length;
        }
        Ok(LegacyTable { family, info, entries })
    }

    /// Parses the entries at these offsets, up to the end of their chain.
    fn rules_in(&self, offsets: std::ops::Range<usize>) -> Vec<ForeignRule> {
        self.entries
            .range(offsets)
            .map_while(|(offset, entry)| self.parse_rule(*offset, entry))
            .collect()
    }

    /// Analyses the built-in chain at `hook`.
    fn analyze_chain(&self, hook: usize, yields_to_user_chain: bool) -> ForeignChain {
        let first = self.info.hook_entry[hook] as usize;
        let policy = self.info.underflow[hook] as usize;
        let policy_rule = self
            .entries
            .get(&policy)
            .and_then(|entry| self.parse_rule(policy, entry));
        let policy_drops = policy_rule.is_some_and(|rule| rule.verdict == RuleEffect::Refuse);

        let mut read_chain = |id: &str| {
            let (name, mut rules) = self.forwarding_chain(chain_start(id));
            if yields_to_user_chain && name == USER_CHAIN {
                hide_catch_all(&mut rules);
            }
            Ok::<_, Infallible>(rules)
        };
        let Ok(analysis) = analyze_chain(
            &self.rules_in(first..policy),
            policy_drops,
            |rule| rule.comment.is_some(),
            &mut read_chain,
        );
        analysis
    }

    /// The name and the rules of the chain that begins at `start`: PREROUTING, FORWARD or one of the user's.
    fn forwarding_chain(&self, start: usize) -> (String, Vec<ForeignRule>) {
        let mut built_in = [(PREROUTING as usize, "PREROUTING"), (FORWARD as usize, "FORWARD")].into_iter();
        let begins_here =
            |hook: usize| self.info.valid_hooks & 1 << hook != 0 && self.info.hook_entry[hook] as usize == start;
        let (name, end) = if let Some((hook, name)) = built_in.find(|(hook, _)| begins_here(*hook)) {
            (name, self.info.underflow[hook] as usize)
        } else {
            // The target of the entry before it holds the name.
            let head = self.entries.range(..start).next_back();
            let text = head
                .and_then(|(_, entry)| entry.get(u16_at(entry, layout(self.family).target)? + EXTENSION_HEADER_LEN..));
            (text.and_then(c_string).unwrap_or_default(), usize::MAX)
        };
        (name.to_owned(), self.rules_in(start..end))
    }

    /// Parses an entry. Returns `None` at the start of the next chain, or if the entry is truncated.
    fn parse_rule(&self, offset: usize, entry: &[u8]) -> Option<ForeignRule> {
        let layout = layout(self.family);
        let target = entry.get(u16_at(entry, layout.target)?..)?;
        let flags = *entry.get(layout.flags)?;
        let is_goto = flags & goto_flag(self.family) != 0;
        let verdict = match standard_verdict(target) {
            // An ERROR target heads each of the user's chains, and ends the table.
            None if extension_name(target) == "ERROR" => return None,
            None => nft::target_effect(extension_name(target), target.get(EXTENSION_HEADER_LEN..)?),
            // A rule without a target is stored as a jump to the next entry.
            Some(to) if usize::try_from(to) == Ok(offset + entry.len()) => RuleEffect::Next,
            Some(to @ 0..) if is_goto => RuleEffect::Goto(chain_id(to.cast_unsigned())),
            Some(to @ 0..) => RuleEffect::Jump(chain_id(to.cast_unsigned())),
            Some(VERDICT_DROP) => RuleEffect::Refuse,
            Some(VERDICT_ACCEPT) => RuleEffect::Accept,
            Some(XT_RETURN) => RuleEffect::Return,
            Some(_) => RuleEffect::Elsewhere,
        };

        let only_fragments = self.family == Family::V4 && flags & IPT_F_FRAG != 0;
        let mut rule = ForeignRule {
            handle: offset as u64,
            always: is_wildcard_header(&layout, entry) && !only_fragments,
            conditions: header_conditions(&layout, entry)?,
            verdict,
            comment: None,
        };

        let mut matches = entry.get(layout.length..u16_at(entry, layout.target)?)?;
        while let Some(length) = u16_at(matches, 0).filter(|n| *n >= EXTENSION_HEADER_LEN) {
            let (extension, rest) = matches.split_at_checked(length)?;
            rule.conditions.extend(condition::parse_match(
                extension_name(extension),
                extension.get(EXTENSION_HEADER_LEN..)?,
            ));
            match extension_name(extension) {
                "comment" => {
                    rule.comment = c_string(extension.get(EXTENSION_HEADER_LEN..)?).and_then(mark_of);
                }
                _ => rule.always = false,
            }
            matches = rest;
        }
        Some(rule)
    }

    fn read_chain(&self, id: &str) -> Result<Vec<ForeignRule>, Infallible> {
        Ok(self.forwarding_chain(chain_start(id)).1)
    }

    /// The offset of the first rule of `DOCKER-USER`.
    fn find_user_chain(&self) -> Option<usize> {
        self.entries.iter().find_map(|(offset, entry)| {
            let target = entry.get(u16_at(entry, layout(self.family).target)?..)?;
            let name = c_string(target.get(EXTENSION_HEADER_LEN..)?)?;
            (extension_name(target) == "ERROR" && name == USER_CHAIN).then_some(offset + entry.len())
        })
    }

    /// The offset of the entry behind `rule`. There always is one, since a policy or a return ends each chain.
    fn offset_behind(&self, rule: u64) -> usize {
        rule as usize + self.entries[&(rule as usize)].len()
    }

    /// Gives the chain at `hook` the required rules if it refuses by default, and none otherwise.
    fn plan_accept_rules(&self, hook: u32, required: &RequiredTraffic) -> Option<TableEdit> {
        let wanted = required.required_at(hook, Some(self.family));
        let analysis = self.analyze_chain(hook as usize, required.yields_to_user_chain);
        let needed = analysis.needed(&wanted);
        if analysis.has(needed) {
            return None;
        }

        let first = self.info.hook_entry[hook as usize] as usize;
        let position = analysis.after.map_or(first, |rule| self.offset_behind(rule));
        let entries = needed
            .iter()
            .map(|traffic| (position, accept_entry(self.family, traffic)));
        Some(TableEdit {
            inserted: entries.collect(),
            removed: analysis.ours,
        })
    }

    /// Gives `DOCKER-USER` its copies for the devices with these `prefixes`.
    fn plan_copies(&self, prefixes: &[String]) -> Option<TableEdit> {
        let rules = self.rules_in(self.find_user_chain()?..usize::MAX);
        let content = |rule: &ForeignRule| {
            let (conditions, target) = self.split_entry(rule);
            match &rule.verdict {
                // A jump's offset changes with every edit of the table, so the chain's name stands for it.
                RuleEffect::Jump(id) | RuleEffect::Goto(id) => {
                    [conditions, self.forwarding_chain(chain_start(id)).0.into_bytes()].concat()
                }
                _ => [&conditions, target].concat(),
            }
        };
        let Ok(plan) = plan_copies(&rules, prefixes, content, &mut |id| self.read_chain(id));
        let plan = plan?;

        let copies = plan.added.iter();
        let entries = copies.map(|copy| (self.offset_behind(copy.original.handle), self.copy_entry(copy)));
        Some(TableEdit {
            inserted: entries.collect(),
            removed: plan.removed,
        })
    }

    /// Returns a rule's header with its matches, and its target. The kernel's notes and counters in the header are zero.
    fn split_entry(&self, rule: &ForeignRule) -> (Vec<u8>, &[u8]) {
        let layout = layout(self.family);
        let entry = &self.entries[&(rule.handle as usize)];
        // `parse_rule` has checked these offsets.
        let (conditions, target) = entry.split_at(u16_at(entry, layout.target).unwrap_or_default());
        let mut conditions = conditions.to_vec();
        conditions[layout.target + 4..layout.length].fill(0);
        (conditions, target)
    }

    fn copy_entry(&self, copy: &RuleCopy<'_>) -> Vec<u8> {
        let layout = layout(self.family);
        let (mut entry, target) = self.split_entry(copy.original);
        for condition in &copy.original.conditions {
            match condition {
                Condition::Input(device) if selects_swarm_bridge(device) => {
                    write_device(&mut entry, layout.devices, copy.prefix);
                }
                Condition::Output(device) if selects_swarm_bridge(device) => {
                    write_device(&mut entry, layout.devices + IFNAMSIZ, copy.prefix);
                }
                _ => {}
            }
        }
        finish_entry(&layout, entry, &copy.comment, target)
    }

    /// Builds a copy of the table with `edit` applied.
    fn edited(&self, edit: &TableEdit) -> TableReplacement {
        let mut replacement = TableReplacement {
            hook_entry: self.info.hook_entry,
            underflow: self.info.underflow,
            ..TableReplacement::default()
        };

        // For each old offset: the new offset including rules inserted there, and the new offset of the entry itself.
        let mut offsets_including_inserted = BTreeMap::new();
        let mut entry_offsets = BTreeMap::new();
        let mut jumps = Vec::new();
        for ((offset, entry), index) in self.entries.iter().zip(0..) {
            offsets_including_inserted.insert(*offset, replacement.bytes.len());
            for (_, new) in edit.inserted.iter().filter(|(before, _)| before == offset) {
                jumps.extend(self.find_jump(new, replacement.bytes.len(), None));
                replacement.push(new, None);
            }
            entry_offsets.insert(*offset, replacement.bytes.len());
            if !edit.removed.contains(&(*offset as u64)) {
                jumps.extend(self.find_jump(entry, replacement.bytes.len(), Some(*offset)));
                replacement.push(entry, Some(index));
            }
        }

        let relocate = |map: &BTreeMap<usize, usize>, old: usize| map.get(&old).copied().unwrap_or(old);
        // A chain starts at any rules that were inserted before its first entry, while its policy stays the same
        // entry. A hook that the table does not use has the offset `u32::MAX`.
        for entry in replacement.hook_entry.iter_mut().filter(|entry| **entry != u32::MAX) {
            *entry = relocate(&offsets_including_inserted, *entry as usize) as u32;
        }
        for entry in replacement.underflow.iter_mut().filter(|entry| **entry != u32::MAX) {
            *entry = relocate(&entry_offsets, *entry as usize) as u32;
        }
        for jump in jumps {
            // A rule without a target leads to the next one, which may be ours.
            let map = if jump.is_to_next {
                &offsets_including_inserted
            } else {
                &entry_offsets
            };
            let to = relocate(map, jump.to) as u32;
            write_at(&mut replacement.bytes, jump.field, &to.to_ne_bytes());
        }
        replacement
    }

    /// Finds the jump of an entry that goes to the offset `new`. `old` is its present offset, unless it is inserted.
    fn find_jump(&self, entry: &[u8], new: usize, old: Option<usize>) -> Option<Jump> {
        let target = u16_at(entry, layout(self.family).target)?;
        let to = usize::try_from(standard_verdict(entry.get(target..)?)?).ok()?;
        Some(Jump {
            field: new + target + EXTENSION_HEADER_LEN,
            to,
            is_to_next: old.is_some_and(|old| to == old + entry.len()),
        })
    }
}

/// An entry's jump, which must follow its destination to a new offset.
struct Jump {
    /// Where the new block has the destination.
    field: usize,
    /// The destination's old offset.
    to: usize,
    is_to_next: bool,
}

/// The new contents of a table, with the offsets of each built-in chain and of its policy (`underflow`).
#[derive(Default)]
struct TableReplacement {
    bytes: Vec<u8>,
    hook_entry: [u32; 5],
    underflow: [u32; 5],
    /// Each entry's old index, used to restore its counters.
    old_indices: Vec<Option<usize>>,
}

impl TableReplacement {
    fn push(&mut self, entry: &[u8], old_index: Option<usize>) {
        self.bytes.extend_from_slice(entry);
        self.old_indices.push(old_index);
    }

    /// Replaces the table `old` in the kernel, and carries its counters over.
    fn write(&self, socket: BorrowedFd<'_>, old: &LegacyTable) -> io::Result<()> {
        let mut counters = vec![0u8; old.entries.len() * COUNTERS_LEN];

        // `struct ipt_replace`: name, valid_hooks, num_entries, size, hook_entry, underflow, num_counters, the
        // address to which the kernel writes the old counters, and the entries.
        let mut replace = old.info.name.to_vec();
        replace.extend(old.info.valid_hooks.to_ne_bytes());
        replace.extend((self.old_indices.len() as u32).to_ne_bytes());
        replace.extend((self.bytes.len() as u32).to_ne_bytes());
        for offset in self.hook_entry.iter().chain(&self.underflow) {
            replace.extend(offset.to_ne_bytes());
        }
        replace.extend((old.entries.len() as u32).to_ne_bytes());
        replace.extend((counters.as_mut_ptr() as usize).to_ne_bytes());
        replace.extend_from_slice(&self.bytes);
        // SAFETY: `replace` points at `counters`, which has room for one counter per old entry. The kernel refuses the
        // call if the table's entry count differs.
        unsafe { set_option(socket, old.family, SET_REPLACE, &replace) }?;

        // struct xt_counters_info: name, number, padding.
        let mut add = old.info.name.to_vec();
        add.extend((self.old_indices.len() as u32).to_ne_bytes());
        add.extend([0; 4]);
        for old_index in &self.old_indices {
            let counted = old_index.and_then(|i| counters.get(i * COUNTERS_LEN..(i + 1) * COUNTERS_LEN));
            add.extend_from_slice(counted.unwrap_or(&[0; COUNTERS_LEN]));
        }
        // SAFETY: `add` holds no pointers.
        if let Err(error) = unsafe { set_option(socket, old.family, SET_ADD_COUNTERS, &add) } {
            // The rules are in force, and only their counters start over.
            tracing::warn!(%error, "cannot restore the counters of the iptables rules");
        }
        Ok(())
    }
}

/// Builds an ACCEPT entry.
fn accept_entry(family: Family, traffic: &AllowedTraffic) -> Vec<u8> {
    let layout = layout(family);
    let mut entry = vec![0u8; layout.length];
    match traffic {
        AllowedTraffic::From(prefix) => write_device(&mut entry, layout.devices, prefix),
        AllowedTraffic::To(prefix) => write_device(&mut entry, layout.devices + IFNAMSIZ, prefix),
        AllowedTraffic::Tunnel(port) => {
            write_at(&mut entry, layout.protocol, &(libc::IPPROTO_UDP as u16).to_ne_bytes());
            if family == Family::V6 {
                write_at(&mut entry, layout.flags, &[IP6T_F_PROTO]);
            }
            entry.extend(encode_extension("udp", &udp_ports(*port)));
        }
    }

    // The standard target, padded to 8 bytes.
    let accept = [VERDICT_ACCEPT.to_ne_bytes(), [0; 4]];
    finish_entry(
        &layout,
        entry,
        &traffic.mark(),
        &encode_extension("", accept.as_flattened()),
    )
}

/// Makes the device name at `offset` match all names with `prefix`.
fn write_device(entry: &mut [u8], offset: usize, prefix: &str) {
    for (field, bytes) in [
        (offset, prefix.as_bytes()),
        (offset + NAME_TO_MASK, &vec![0xff; prefix.len()]),
    ] {
        write_at(entry, field, &[0; IFNAMSIZ]);
        write_at(entry, field, bytes);
    }
}

/// Appends a comment and the encoded `target` to an entry's header and matches.
fn finish_entry(layout: &Layout, mut entry: Vec<u8>, mark: &str, target: &[u8]) -> Vec<u8> {
    let mut comment = [0u8; COMMENT_LEN];
    write_at(&mut comment, 0, mark.as_bytes());
    entry.extend(encode_extension("comment", &comment));

    let target_offset = entry.len() as u16;
    entry.extend_from_slice(target);
    let next = entry.len() as u16;
    write_at(&mut entry, layout.target, &target_offset.to_ne_bytes());
    write_at(&mut entry, layout.target + 2, &next.to_ne_bytes());
    entry
}

/// A match or a target, of revision 0.
fn encode_extension(name: &str, data: &[u8]) -> Vec<u8> {
    let mut extension = vec![0u8; EXTENSION_HEADER_LEN];
    let length = (EXTENSION_HEADER_LEN + data.len()) as u16;
    write_at(&mut extension, 0, &length.to_ne_bytes());
    write_at(&mut extension, EXTENSION_NAME.start, name.as_bytes());
    extension.extend_from_slice(data);
    extension
}

/// # Safety
///
/// Any pointer inside `value` must be valid for everything that the kernel writes through it.
unsafe fn set_option(socket: BorrowedFd<'_>, family: Family, option: libc::c_int, value: &[u8]) -> io::Result<()> {
    let length = value.len() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, the size of `value`. The caller vouches for pointers inside it.
    let result = unsafe { libc::setsockopt(socket.as_raw_fd(), level(family), option, value.as_ptr().cast(), length) };
    match result {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn read_entries(socket: BorrowedFd<'_>, family: Family, info: &Info) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0u8; GET_ENTRIES_HEADER_LEN + info.size as usize];
    write_at(&mut buffer, 0, &info.name);
    write_at(&mut buffer, info.name.len(), &info.size.to_ne_bytes());
    let mut length = buffer.len() as libc::socklen_t;
    // SAFETY: the kernel reads the header and writes at most `length` bytes, the size of `buffer`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level(family),
            GET_ENTRIES,
            buffer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    buffer.drain(..GET_ENTRIES_HEADER_LEN);
    Ok(buffer)
}
