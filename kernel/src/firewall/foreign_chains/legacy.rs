//! Reads and edits foreign iptables-legacy chains through socket options, as iptables does (linux/netfilter/x_tables.h,
//! linux/netfilter_ipv4/ip_tables.h). A table is one block of entries, and jumps are offsets into it.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    time::{Duration, Instant},
};

use mesh::lower::ipvs::{Family, rules::TableName};
use model::api::PortGuard;
use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};

use super::{
    AllowedTraffic, FORWARD, INPUT, Obstacle, RequiredTraffic,
    chain_effect::{ForeignChain, ForeignRule, RuleEffect, judge},
    client_filters::Forwarding,
    condition::{self, Condition, DeviceName},
    legacy_name_of, mark_of, nft,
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
const HEAD: usize = 40;
/// Bytes of `struct xt_entry_match` and `xt_entry_target` before their data: size, name, revision.
const PART: usize = 32;
/// Size of `struct xt_comment_info`.
const COMMENT: usize = 256;
/// Size of `struct xt_counters`.
const COUNTERS: usize = 16;

/// Field offsets in `struct ipt_entry` and `struct ip6t_entry`.
struct Layout {
    /// Masks of the addresses, and of the devices' names; protocol, flags, inversion.
    address_masks: std::ops::Range<usize>,
    devices: usize,
    protocol: usize,
    flags: usize,
    inversion: usize,
    /// `target_offset`; `next_offset` follows.
    target: usize,
    /// Size of the struct; the matches follow it.
    length: usize,
}

/// `IPT_F_GOTO`, `IP6T_F_GOTO`; `IP6T_F_PROTO`.
const fn goto(family: Family) -> u8 {
    match family {
        Family::V4 => 2,
        Family::V6 => 4,
    }
}
const WITH_PROTOCOL: u8 = 1;
/// `IPT_INV_VIA_IN`, `_VIA_OUT`, `_SRCIP`, `_PROTO`.
const NOT_INPUT: u8 = 1;
const NOT_OUTPUT: u8 = 2;
const NOT_SOURCE: u8 = 8;
const NOT_PROTOCOL: u8 = 0x40;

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

/// Makes every chain allow `ways`, and adds failures to `obstacles`. Returns the number of writes.
pub(super) fn keep(ways: &RequiredTraffic, obstacles: &mut Vec<Obstacle>) -> u64 {
    let mut writes = 0;
    for family in [Family::V4, Family::V6] {
        // Querying an unused table would create it.
        if !is_used(family) {
            continue;
        }
        for hook in [INPUT, FORWARD] {
            let wanted = ways.at(hook, Some(family));
            match of_chain(family, hook, &wanted) {
                Ok(wrote) => writes += u64::from(wrote),
                Err(e) => obstacles.push(Obstacle::of_legacy(family, hook, &wanted, e)),
            }
        }
    }
    writes
}

/// The families and hooks whose chains refuse by default.
pub(super) fn refusing() -> impl Iterator<Item = (Family, u32)> {
    tables().flat_map(|table| {
        let refuses = move |hook| table.judge(hook as usize).refuses.then_some((table.family, hook));
        [INPUT, FORWARD].into_iter().filter_map(refuses)
    })
}

pub(super) fn port_guards(devices: &BTreeSet<String>) -> Vec<PortGuard> {
    let of_table = |table: LegacyTable| {
        let mut read = |start: &str| Ok::<_, Infallible>(table.forwarding_chain(start.parse().unwrap_or(usize::MAX)));
        let Ok(mut forwarding) = Forwarding::read(&table.info.hook_entry[FORWARD as usize].to_string(), &mut read);
        forwarding.close_allow_list(table.judge(FORWARD as usize).refuses);
        forwarding.guards(Some(table.family), devices, &|name| legacy_name_of(table.family, name))
    };
    tables().flat_map(of_table).collect()
}

fn tables() -> impl Iterator<Item = LegacyTable> {
    let used = [Family::V4, Family::V6].into_iter().filter(|family| is_used(*family));
    used.filter_map(|family| LegacyTable::read(raw_socket(family).ok()?.as_fd(), family).ok())
}

/// Whether the `filter` table exists.
pub(super) fn is_used(family: Family) -> bool {
    let list = match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    let names = fs::read_to_string(list).unwrap_or_default();
    names.lines().any(|t| t == TableName::Filter.as_str())
}

fn of_chain(family: Family, hook: u32, wanted: &[AllowedTraffic]) -> io::Result<bool> {
    let socket = raw_socket(family)?;
    let is_right = |table: &LegacyTable| {
        let judged = table.judge(hook as usize);
        let wanted = if judged.refuses { wanted } else { &[] };
        (judged.has(wanted), judged, wanted.to_vec())
    };
    if is_right(&LegacyTable::read(socket.as_fd(), family)?).0 {
        return Ok(false);
    }
    // The iptables programs serialise on this lock. The kernel detects a race only if the rule count changed.
    let _lock = lock()?;
    let table = LegacyTable::read(socket.as_fd(), family)?;
    let (there, judged, wanted) = is_right(&table);
    if !there {
        table
            .change(hook as usize, &judged, &wanted)
            .write(socket.as_fd(), &table)?;
    }
    Ok(!there)
}

/// Takes the xtables lock, with the same timeout as the iptables programs.
fn lock() -> io::Result<Flock<File>> {
    let mut file = File::options().create(true).append(true).open(lock_path())?;
    let end = Instant::now() + Duration::from_secs(LOCK_SECONDS.into());
    loop {
        match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => return Ok(lock),
            Err((back, Errno::EWOULDBLOCK)) if Instant::now() < end => file = back,
            Err((_, e)) => return Err(e.into()),
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn u16_at(octets: &[u8], at: usize) -> Option<usize> {
    octets.get(at..)?.first_chunk().map(|b| u16::from_ne_bytes(*b).into())
}

fn put(into: &mut [u8], at: usize, octets: &[u8]) {
    into.iter_mut().skip(at).zip(octets).for_each(|(to, from)| *to = *from);
}

/// The name of a match or target.
fn name(part: &[u8]) -> &str {
    let name = part.get(2..31).unwrap_or_default();
    let name = name.split(|b| *b == 0).next().unwrap_or_default();
    std::str::from_utf8(name).unwrap_or_default()
}

/// The verdict of a standard target, whose name is empty.
fn verdict(target: &[u8]) -> Option<i32> {
    let verdict = target.get(PART..)?.first_chunk().map(|b| i32::from_ne_bytes(*b));
    verdict.filter(|_| name(target).is_empty())
}

/// The conditions in `struct ipt_ip` or `ip6t_ip6`.
fn header_conditions(layout: &Layout, entry: &[u8]) -> Option<Vec<Condition>> {
    let negations = *entry.get(layout.inversion)?;
    let is_set = |mask: &[u8]| mask.iter().any(|byte| *byte != 0);
    let (source_mask, destination_mask) = entry
        .get(layout.address_masks.clone())?
        .split_at(layout.address_masks.len() / 2);
    let device = |at: usize, negation: u8| {
        let length = entry.get(at + 32..at + 48)?.iter().filter(|byte| **byte != 0).count();
        let prefix = entry.get(at..at + length).filter(|_| length > 0)?.to_vec();
        Some(DeviceName {
            prefix,
            negated: negations & negation != 0,
        })
    };
    let mut conditions = Vec::new();
    if is_set(source_mask) {
        conditions.push(Condition::source(
            entry.get(..source_mask.len())?,
            source_mask,
            negations & NOT_SOURCE != 0,
        ));
    }
    conditions.extend(is_set(destination_mask).then_some(Condition::Unknown));
    conditions.extend(device(layout.devices, NOT_INPUT).map(Condition::Input));
    conditions.extend(device(layout.devices + 16, NOT_OUTPUT).map(Condition::Output));
    match u16_at(entry, layout.protocol)? {
        0 => {}
        _ if negations & NOT_PROTOCOL != 0 => conditions.push(Condition::Unknown),
        number => conditions.push(Condition::Protocol(number as u8)),
    }
    Some(conditions)
}

impl LegacyTable {
    fn read(socket: BorrowedFd<'_>, family: Family) -> io::Result<LegacyTable> {
        let info = info(socket, family, TableName::Filter)?;
        let all = entries(socket, family, &info)?;
        let mut entries = BTreeMap::new();
        let mut at = 0;
        while let Some(length) = all
            .get(at..)
            .and_then(|e| u16_at(e, layout(family).target + 2))
            .filter(|n| *n > 0)
        {
            let entry = all.get(at..at + length).ok_or(io::ErrorKind::InvalidData)?;
            entries.insert(at, entry.to_vec());
            at += length;
        }
        Ok(LegacyTable { family, info, entries })
    }

    fn judge(&self, hook: usize) -> ForeignChain {
        let (first, policy) = (self.info.hook_entry[hook] as usize, self.info.underflow[hook] as usize);
        let rules = |range: std::ops::Range<usize>| -> Vec<ForeignRule> {
            let of_chain = self.entries.range(range).map_while(|(at, e)| self.rule(*at, e));
            of_chain.collect()
        };
        let mut read = |start: &str| -> Result<Vec<ForeignRule>, Infallible> {
            Ok(start.parse().map(|start| rules(start..usize::MAX)).unwrap_or_default())
        };
        let drops = self.entries.get(&policy).and_then(|e| self.rule(policy, e));
        let drops = drops.is_some_and(|r| r.verdict == RuleEffect::Refuse);
        let Ok(judged) = judge(&rules(first..policy), drops, |r| r.comment.is_some(), &mut read);
        judged
    }

    /// The name and the rules of FORWARD, or of the user's chain that begins at `start`.
    fn forwarding_chain(&self, start: usize) -> (String, Vec<ForeignRule>) {
        let (name, end) = if start == self.info.hook_entry[FORWARD as usize] as usize {
            ("FORWARD", self.info.underflow[FORWARD as usize] as usize)
        } else {
            // The target of the entry before it holds the name.
            let head = self.entries.range(..start).next_back();
            let text = head.and_then(|(_, e)| e.get(u16_at(e, layout(self.family).target)? + PART..));
            let text = text.and_then(|text| std::str::from_utf8(text.split(|b| *b == 0).next()?).ok());
            (text.unwrap_or_default(), usize::MAX)
        };
        let rules = self.entries.range(start..end).map_while(|(at, e)| self.rule(*at, e));
        (name.to_owned(), rules.collect())
    }

    /// Parses an entry; returns `None` at the start of the next chain. A chain's name is the offset of its first rule.
    fn rule(&self, at: usize, entry: &[u8]) -> Option<ForeignRule> {
        let l = layout(self.family);
        let target = entry.get(u16_at(entry, l.target)?..)?;
        let flags = *entry.get(l.flags)?;
        let jump = |to: i32| match flags & goto(self.family) {
            0 => RuleEffect::Jump(to.to_string()),
            _ => RuleEffect::Goto(to.to_string()),
        };
        // XT_RETURN is -NF_REPEAT - 1; others are -NF_* - 1.
        let verdict = match verdict(target) {
            None if name(target) == "ERROR" => return None,
            None => nft::target(name(target)),
            Some(to) if usize::try_from(to) == Ok(at + entry.len()) => RuleEffect::Next,
            Some(to @ 0..) => jump(to),
            Some(-1) => RuleEffect::Refuse,
            Some(-2) => RuleEffect::Accept,
            Some(-5) => RuleEffect::Return,
            Some(_) => RuleEffect::Elsewhere,
        };
        let zero = |range: std::ops::Range<usize>| entry.get(range).is_some_and(|o| o.iter().all(|b| *b == 0));
        let mut rule = ForeignRule {
            handle: at as u64,
            always: zero(l.address_masks.clone())
                && zero(l.devices + 32..l.devices + 64)
                && zero(l.protocol..l.protocol + 2)
                && zero(l.inversion..l.inversion + 1)
                && (self.family == Family::V6 || flags & 1 == 0),
            conditions: header_conditions(&l, entry)?,
            verdict,
            comment: None,
        };
        let mut matches = entry.get(l.length..u16_at(entry, l.target)?)?;
        while let Some(length) = u16_at(matches, 0).filter(|n| *n >= PART) {
            let (one, rest) = matches.split_at_checked(length)?;
            rule.conditions.extend(condition::of_match(name(one), one.get(PART..)?));
            match name(one) {
                "comment" => {
                    let text = one.get(PART..)?.split(|b| *b == 0).next()?;
                    rule.comment = std::str::from_utf8(text).ok().and_then(mark_of);
                }
                _ => rule.always = false,
            }
            matches = rest;
        }
        Some(rule)
    }

    /// Builds a copy of the table with netd's rules replaced by `wanted`.
    fn change(&self, hook: usize, judged: &ForeignChain, wanted: &[AllowedTraffic]) -> TableReplacement {
        let first = self.info.hook_entry[hook] as usize;
        let before = match judged.after {
            // Insert before the next entry. There always is one: the policy.
            Some(at) => self
                .entries
                .range(at as usize + 1..)
                .next()
                .map_or(first, |(at, _)| *at),
            None => first,
        };
        let mut out = TableReplacement {
            hook_entry: self.info.hook_entry,
            underflow: self.info.underflow,
            ..TableReplacement::default()
        };
        // For each old offset: the new offset including rules inserted there, and the new offset of the entry itself.
        let (mut begins, mut moved) = (BTreeMap::new(), BTreeMap::new());
        for ((at, entry), index) in self.entries.iter().zip(0..) {
            begins.insert(*at, out.octets.len());
            if *at == before {
                for way in wanted {
                    out.push(&accepting(self.family, way), None);
                }
            }
            moved.insert(*at, out.octets.len());
            if !judged.ours.contains(&(*at as u64)) {
                out.push(entry, Some(index));
            }
        }
        let at = |map: &BTreeMap<usize, usize>, old: usize| map.get(&old).copied().unwrap_or(old);
        for entry in out.hook_entry.iter_mut().filter(|e| **e != u32::MAX) {
            *entry = at(&begins, *entry as usize) as u32;
        }
        for entry in out.underflow.iter_mut().filter(|e| **e != u32::MAX) {
            *entry = at(&moved, *entry as usize) as u32;
        }
        self.lead(&mut out.octets, &begins, &moved);
        out
    }

    /// Relocates jump offsets.
    fn lead(&self, octets: &mut [u8], begins: &BTreeMap<usize, usize>, moved: &BTreeMap<usize, usize>) {
        for (old, entry) in &self.entries {
            let target = u16_at(entry, layout(self.family).target).unwrap_or_default();
            let to = entry
                .get(target..)
                .and_then(verdict)
                .and_then(|to| usize::try_from(to).ok());
            let (Some(to), Some(new)) = (to, moved.get(old)) else {
                continue;
            };
            // A rule without a target leads to the next one, which may be ours.
            let map = if to == old + entry.len() { begins } else { moved };
            let to = map.get(&to).copied().unwrap_or(to) as u32;
            put(octets, new + target + PART, &to.to_ne_bytes());
        }
    }
}

#[derive(Default)]
struct TableReplacement {
    octets: Vec<u8>,
    hook_entry: [u32; 5],
    underflow: [u32; 5],
    /// Each entry's old index, used to restore its counters.
    from: Vec<Option<usize>>,
}

impl TableReplacement {
    fn push(&mut self, entry: &[u8], from: Option<usize>) {
        self.octets.extend_from_slice(entry);
        self.from.push(from);
    }

    fn write(&self, socket: BorrowedFd<'_>, old: &LegacyTable) -> io::Result<()> {
        let mut counters = vec![0u8; old.entries.len() * COUNTERS];
        // struct ipt_replace.
        let mut replace = old.info.name.to_vec();
        let numbers = [old.info.valid_hooks, self.from.len() as u32, self.octets.len() as u32];
        let count = [old.entries.len() as u32];
        let numbers = numbers
            .iter()
            .chain(&self.hook_entry)
            .chain(&self.underflow)
            .chain(&count);
        numbers.for_each(|n| replace.extend(n.to_ne_bytes()));
        replace.extend((counters.as_mut_ptr() as usize).to_ne_bytes());
        replace.extend_from_slice(&self.octets);
        // SAFETY: `replace` points at `counters`, which has room for one counter per old entry. The kernel refuses the
        // call if the table's entry count differs.
        unsafe { set(socket, old.family, SET_REPLACE, &replace) }?;
        // struct xt_counters_info: name, number, padding.
        let mut add = old.info.name.to_vec();
        add.extend((self.from.len() as u32).to_ne_bytes());
        add.extend([0; 4]);
        for from in &self.from {
            let counted = from.and_then(|i| counters.get(i * COUNTERS..(i + 1) * COUNTERS));
            add.extend_from_slice(counted.unwrap_or(&[0; COUNTERS]));
        }
        // SAFETY: `add` holds no pointers.
        unsafe { set(socket, old.family, SET_ADD_COUNTERS, &add) }
    }
}

/// Builds an ACCEPT entry.
fn accepting(family: Family, way: &AllowedTraffic) -> Vec<u8> {
    let l = layout(family);
    let mut entry = vec![0u8; l.length];
    let mut device = |at: usize, prefix: &str| {
        put(&mut entry, l.devices + at, prefix.as_bytes());
        put(&mut entry, l.devices + 32 + at, &vec![0xff; prefix.len()]);
    };
    match way {
        AllowedTraffic::From(prefix) => device(0, prefix),
        AllowedTraffic::To(prefix) => device(16, prefix),
        AllowedTraffic::Tunnel(port) => {
            put(&mut entry, l.protocol, &17u16.to_ne_bytes());
            if family == Family::V6 {
                put(&mut entry, l.flags, &[WITH_PROTOCOL]);
            }
            entry.extend(part("udp", &udp_ports(*port)));
        }
    }
    let mut comment = [0u8; COMMENT];
    put(&mut comment, 0, way.mark().as_bytes());
    entry.extend(part("comment", &comment));
    let target = entry.len() as u16;
    // -NF_ACCEPT - 1, padded.
    let accept = [(-2i32).to_ne_bytes(), [0; 4]];
    entry.extend(part("", accept.as_flattened()));
    let next = entry.len() as u16;
    put(&mut entry, l.target, &target.to_ne_bytes());
    put(&mut entry, l.target + 2, &next.to_ne_bytes());
    entry
}

/// A match or a target, of revision 0.
fn part(name: &str, data: &[u8]) -> Vec<u8> {
    let mut out = vec![0u8; PART];
    let length = (PART + data.len()) as u16;
    put(&mut out, 0, &length.to_ne_bytes());
    put(&mut out, 2, name.as_bytes());
    out.extend_from_slice(data);
    out
}

/// # Safety
///
/// Any pointer inside `value` must be valid for everything that the kernel writes through it.
unsafe fn set(socket: BorrowedFd<'_>, family: Family, option: libc::c_int, value: &[u8]) -> io::Result<()> {
    let length = value.len() as libc::socklen_t;
    // SAFETY: the kernel reads `length` bytes, the size of `value`. The caller vouches for pointers inside it.
    let answer = unsafe { libc::setsockopt(socket.as_raw_fd(), level(family), option, value.as_ptr().cast(), length) };
    match answer {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

fn entries(socket: BorrowedFd<'_>, family: Family, info: &Info) -> io::Result<Vec<u8>> {
    let mut buffer = vec![0u8; HEAD + info.size as usize];
    put(&mut buffer, 0, &info.name);
    put(&mut buffer, 32, &info.size.to_ne_bytes());
    let mut length = buffer.len() as libc::socklen_t;
    // SAFETY: the kernel reads the header and writes at most `length` bytes, the size of `buffer`.
    let answer = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level(family),
            GET_ENTRIES,
            buffer.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if answer != 0 {
        return Err(io::Error::last_os_error());
    }
    buffer.drain(..HEAD);
    Ok(buffer)
}
