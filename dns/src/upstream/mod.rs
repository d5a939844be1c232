//! The logic of forwarding a query upstream, without sockets or time.
//!
//! The upstream query has its own id and EDNS, and copies only the client's question. So clients can share answers, and
//! their options (cookie, subnet) do not leak.
//!
//! The server parses an [`UpstreamQuery`], sends its encoding, and lets it classify what comes back. It may cache the
//! [`UpstreamAnswer`], from which each client's query writes its own reply.

pub mod systemd_stub;

use crate::table::Form;
use crate::wire::{self, Edns, HEADER_LEN, OPT_LEN, Query, Reader, Transport, flag, rcode, rtype};

/// Maximum time in the cache, in seconds, whatever the record's TTL. The host's resolver may change its mind without
/// notice, as when a VPN comes up, or somebody flushes its cache.
pub const MAX_TTL: u32 = 30;
/// The same for a *denial*, which says that the name or the type does not exist. It also limits the TTLs that clients
/// get with one, since public zones deny a name for an hour or more.
pub const MAX_DENIAL_TTL: u32 = 5;

/// The largest UDP reply with foreign records, in bytes, if the client accepts as much. It travels only over the task's
/// loopback, so it is never fragmented. Upstream servers are asked for less: see [`wire::UDP_MAX`].
const CLIENT_UDP_MAX: u16 = 4096;

/// The bytes of the type and class, which end a question and precede a record's TTL.
const TYPE_AND_CLASS_LEN: usize = 4;
const TTL_LEN: usize = 4;

/// The number of records in each section after the question, indexed by [`ANSWER`] and [`AUTHORITY`]. The
/// additional section is last.
type SectionCounts = [u16; 3];
const ANSWER: usize = 0;
const AUTHORITY: usize = 1;

/// A client's query for a name outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamQuery {
    id: u16,
    flags: u16,
    question: Vec<u8>,
    qtype: u16,
    edns: Option<Edns>,
    /// The largest reply that the client accepts, in bytes.
    limit: usize,
    key: UpstreamKey,
}

/// Cache key: lower-case name, type, class, and the DO and CD bits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct UpstreamKey(Vec<u8>);

/// An answer from upstream, without its OPT record and what followed that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamAnswer {
    /// The bytes after the question.
    records: Vec<u8>,
    /// Offsets of the TTLs in `records`.
    ttl_offsets: Vec<u16>,
    counts: SectionCounts,
    flags: u16,
    ttl: u32,
    is_referral: bool,
}

impl UpstreamAnswer {
    /// Cache lifetime in seconds; 0 means do not cache.
    pub fn ttl(&self) -> u32 {
        self.ttl
    }

    /// The answer did not fit a datagram: retry over TCP.
    pub fn truncated(&self) -> bool {
        self.flags & flag::TC != 0
    }

    /// Whether the server neither knows the name nor has looked it up. At most, it has named other servers.
    pub fn is_referral(&self) -> bool {
        self.is_referral
    }

    /// Whether the answer contains NS records.
    pub fn has_ns(&self) -> bool {
        self.ttl_offsets
            .iter()
            .filter_map(|ttl_offset| usize::from(*ttl_offset).checked_sub(TYPE_AND_CLASS_LEN))
            .any(|type_offset| Reader::new(&self.records, type_offset).u16() == Some(rtype::NS))
    }

    /// Approximate memory use, in bytes.
    pub fn size(&self) -> usize {
        self.records.len() + size_of_val(self.ttl_offsets.as_slice()) + size_of::<Self>()
    }
}

/// The verdict on a message from upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpstreamReply {
    /// Not the answer to our query (forged, late, garbage): keep waiting.
    Ignore,
    /// The server refused or failed: ask the next one.
    NextServer,
    /// The server may not support EDNS: retry without it (RFC 6891 6.2.2).
    AskPlain,
    Answer(UpstreamAnswer),
}

impl UpstreamQuery {
    /// Parses a query that `answer` said to forward. Returns `None` if it is no such query.
    pub fn parse(query: &[u8], transport: Transport) -> Option<Self> {
        let query = Query::parse(query).ok()?;
        let dnssec_ok = query.edns.is_some_and(|edns| edns.dnssec_ok);
        let checking_disabled = query.flags & flag::CD != 0;

        let mut key = query.name.wire().to_vec();
        key.extend(query.qtype.to_be_bytes());
        key.extend(query.qclass.to_be_bytes());
        key.push(u8::from(dnssec_ok) | u8::from(checking_disabled) << 1);

        Some(UpstreamQuery {
            id: query.id,
            flags: query.flags,
            question: query.question.to_vec(),
            qtype: query.qtype,
            edns: query.edns,
            limit: query.limit(transport, CLIENT_UDP_MAX),
            key: UpstreamKey(key),
        })
    }

    /// An NS query for the top-level domain `name`.
    ///
    /// Returns `None` for a name that cannot be one, such as `shop_default`.
    pub fn top_level(name: &model::Name) -> Option<Self> {
        if !crate::table::may_be_top_level_domain(name.as_str().as_bytes()) {
            return None;
        }

        let mut query = vec![0; HEADER_LEN];
        wire::set_header(&mut query, 0, flag::RD, 0, wire::ONE_QUESTION);
        query.extend_from_slice(&crate::table::encode_name(name.as_str().as_bytes(), Form::Vip, None));
        query.extend(rtype::NS.to_be_bytes());
        query.extend(wire::CLASS_IN.to_be_bytes());
        Self::parse(&query, Transport::Tcp)
    }

    /// Separates the cache key from those of queries to other servers.
    pub fn scope_to(&mut self, servers: impl Iterator<Item = std::net::IpAddr>) {
        for server in servers {
            self.key.0.extend(format!(" {server}").bytes());
        }
    }

    /// Separates the cache key from those of other namespaces, where the same addresses may mean other servers.
    pub fn scope_to_namespace(&mut self, id: u64) {
        self.key.0.extend(format!(" @{id}").bytes());
    }

    /// The cache key.
    pub fn key(&self) -> &UpstreamKey {
        &self.key
    }

    /// Encodes the upstream query; `id` must be unpredictable. Always sets AD (RFC 6840 5.7), because clients that want
    /// it may share the answer.
    pub fn encode(&self, id: u16) -> Vec<u8> {
        let mut out = vec![0; HEADER_LEN];
        let flags = flag::RD | flag::AD | (self.flags & flag::CD);
        // One question, and the OPT record in the additional section.
        wire::set_header(&mut out, id, flags, 0, [1, 0, 0, 1]);
        out.extend(&self.question);
        wire::write_opt(&mut out, 0, self.dnssec_ok());
        out
    }

    /// Encodes the query without EDNS, for servers that support only RFC 1035.
    pub fn encode_without_edns(&self, id: u16) -> Vec<u8> {
        let mut out = vec![0; HEADER_LEN];
        wire::set_header(&mut out, id, flag::RD, 0, wire::ONE_QUESTION);
        out.extend(&self.question);
        out
    }

    /// Whether the client has set AD or DO, to learn whether the answer is authentic or to validate it.
    pub fn asks_for_dnssec(&self) -> bool {
        self.dnssec_ok() || self.flags & flag::AD != 0
    }

    fn dnssec_ok(&self) -> bool {
        self.edns.is_some_and(|edns| edns.dnssec_ok)
    }

    /// Classifies a message from the server that was queried under `id`.
    pub fn classify_response(&self, id: u16, message: &[u8]) -> UpstreamReply {
        let mut reader = Reader::new(message, 0);
        let Some(header) = reader.header() else {
            return UpstreamReply::Ignore;
        };
        if header.id != id || header.flags & flag::QR == 0 || header.flags & flag::OPCODE != 0 {
            return UpstreamReply::Ignore;
        }

        let failure = match header.rcode() {
            rcode::NOERROR | rcode::NXDOMAIN => None,
            rcode::FORMERR | rcode::NOTIMP => Some(UpstreamReply::AskPlain),
            _ => Some(UpstreamReply::NextServer),
        };

        let [questions, counts @ ..] = header.counts;
        let is_for_this_query = match questions {
            // Servers that cannot read a query may leave the question out of their refusal.
            0 => failure.is_some(),
            1 => reader
                .take(self.question.len())
                .is_some_and(|question| self.same_question(question)),
            _ => false,
        };
        if !is_for_this_query {
            return UpstreamReply::Ignore;
        }
        if let Some(failure) = failure {
            return failure;
        }

        let mut answer = UpstreamAnswer::read(message, reader, self.qtype, header.flags, counts);
        if answer.is_none() && header.flags & flag::TC != 0 {
            // Some servers cut a long message at any byte. Its flag still says that TCP will do.
            answer = UpstreamAnswer::read(message, reader, self.qtype, header.flags, [0; 3]);
        }
        answer.map_or(UpstreamReply::NextServer, UpstreamReply::Answer)
    }

    /// Compares the name ignoring case, and type and class exactly. Length octets are never letters, so the name can be
    /// compared whole.
    fn same_question(&self, other: &[u8]) -> bool {
        let (name, type_and_class) = self.question.split_at(self.question.len() - TYPE_AND_CLASS_LEN);
        other
            .strip_suffix(type_and_class)
            .is_some_and(|other_name| other_name.eq_ignore_ascii_case(name))
    }

    /// Writes the client's reply from an answer that is `age` seconds old. Drops extra records first if it is too long.
    /// Sets TC only if requested data is missing (RFC 2181 9).
    pub fn reply(&self, answer: &UpstreamAnswer, age: u32, out: &mut Vec<u8>) {
        let used = HEADER_LEN + self.question.len() + self.edns.map_or(0, |_| OPT_LEN);
        let (records, counts) = answer.records_within(self.limit.saturating_sub(used));

        let mut flags = answer.flags & (flag::AA | flag::AD | flag::TC | flag::RCODE);
        // With DNSSEC the authority section is part of the answer: it proves what does not exist (RFC 4035 3.1.3).
        let lacks_proof = self.dnssec_ok() && counts[AUTHORITY] < answer.counts[AUTHORITY];
        if counts[ANSWER] < answer.counts[ANSWER] || lacks_proof {
            flags |= flag::TC;
        }
        // Only a client that has asked for AD may get it (RFC 6840 5.8).
        if !self.asks_for_dnssec() {
            flags &= !flag::AD;
        }

        out.clear();
        out.resize(HEADER_LEN, 0);
        out.extend(&self.question);
        let start = out.len();
        out.extend(records);
        change_ttls(&mut out[start..], &answer.ttl_offsets, |ttl| ttl.saturating_sub(age));
        self.finish(flags, counts, out);
    }

    /// Writes a reply that says `code` alone, e.g. SERVFAIL when nobody answered.
    pub fn reply_with_error(&self, code: u8, out: &mut Vec<u8>) {
        out.clear();
        out.resize(HEADER_LEN, 0);
        out.extend(&self.question);
        self.finish(u16::from(code) & flag::RCODE, [0; 3], out);
    }

    /// Completes a reply with its header, and with an OPT record if the client has sent one.
    fn finish(&self, flags: u16, [answers, authorities, additional]: SectionCounts, out: &mut Vec<u8>) {
        let flags = flags | flag::QR | flag::RA | (self.flags & (flag::RD | flag::CD));
        let opt = u16::from(self.edns.is_some());
        if let Some(edns) = self.edns {
            wire::write_opt(out, 0, edns.dnssec_ok);
        }
        wire::set_header(out, self.id, flags, 0, [1, answers, authorities, additional + opt]);
    }
}

/// Turns NXDOMAIN into "no such record" in a reply for a name that has addresses in the cluster. A caching client would
/// otherwise deny those addresses too (RFC 8020).
pub fn keep_name_alive(reply: &mut [u8]) {
    let Some(flags) = reply.get_mut(2..).and_then(|rest| rest.first_chunk_mut()) else {
        return;
    };
    let old = u16::from_be_bytes(*flags);
    if old & flag::RCODE == u16::from(rcode::NXDOMAIN) {
        // The changed reply is no longer the one that was validated.
        *flags = (old & !(flag::RCODE | flag::AD)).to_be_bytes();
    }
}

/// Applies `change` to the TTL at each of the ascending `offsets` that lies within `records`.
fn change_ttls(records: &mut [u8], offsets: &[u16], change: impl Fn(u32) -> u32) {
    for offset in offsets {
        let Some(ttl) = records
            .get_mut(usize::from(*offset)..)
            .and_then(|rest| rest.first_chunk_mut::<TTL_LEN>())
        else {
            break;
        };
        *ttl = change(u32::from_be_bytes(*ttl)).to_be_bytes();
    }
}

impl UpstreamAnswer {
    /// Returns the records that fit in `room` bytes, and the count of each section. Drops the additional section, then
    /// the authority section, then single answers. Compression pointers only point backwards, so cutting is safe.
    fn records_within(&self, room: usize) -> (&[u8], SectionCounts) {
        let [answers, authorities, additional] = self.counts;
        let with_all_answers = [
            [answers, authorities, additional],
            [answers, authorities, 0],
            [answers, 0, 0],
        ];
        let with_fewer_answers = (0..answers).rev().map(|count| [count, 0, 0]);

        for counts in with_all_answers.into_iter().chain(with_fewer_answers) {
            let end = self.end_of_records(counts.into_iter().map(usize::from).sum());
            if end <= room
                && let Some(records) = self.records.get(..end)
            {
                return (records, counts);
            }
        }
        (&[], [0; 3])
    }

    /// The offset at which the first `count` records end.
    fn end_of_records(&self, count: usize) -> usize {
        let Some(ttl_offset) = count.checked_sub(1).and_then(|last| self.ttl_offsets.get(last)) else {
            return 0;
        };
        // The TTL is followed by the length of the data, and then by the data.
        let mut reader = Reader::new(&self.records, usize::from(*ttl_offset) + TTL_LEN);
        let data_len = reader.u16().unwrap_or(0);
        reader.offset + usize::from(data_len)
    }

    /// Reads the records after the question. Returns `None` if they are malformed, or longer than a message can be.
    fn read(message: &[u8], mut reader: Reader<'_>, qtype: u16, flags: u16, counts: SectionCounts) -> Option<Self> {
        let start = reader.offset;
        let mut end = start;
        let mut ttl_offsets = Vec::new();
        let mut kept = SectionCounts::default();
        let mut min_answer_ttl = u32::MAX;
        let mut negative_ttl = None;
        let mut has_requested_type = false;

        'sections: for (section, count) in counts.into_iter().enumerate() {
            for _ in 0..count {
                reader.skip_name()?;
                let rtype = reader.u16()?;
                let _class = reader.u16()?;
                // Drop the records after OPT: they are only hints, and may point into it.
                if rtype == rtype::OPT {
                    break 'sections;
                }

                ttl_offsets.push(u16::try_from(reader.offset - start).ok()?);
                let ttl = reader.u32()?;
                // A TTL with the highest bit set counts as 0 (RFC 2181 8).
                let ttl = if ttl > i32::MAX as u32 { 0 } else { ttl };
                let len = reader.u16()?;
                let data = reader.take(len.into())?;
                kept[section] += 1;
                end = reader.offset;

                if section == ANSWER {
                    min_answer_ttl = min_answer_ttl.min(ttl);
                    has_requested_type |= qtype == rtype || qtype == rtype::ANY;
                } else if section == AUTHORITY && rtype == rtype::SOA {
                    // The SOA's last field, MINIMUM, limits how long a negative answer is cached.
                    let minimum = data.last_chunk().copied().map_or(0, u32::from_be_bytes);
                    negative_ttl = Some(ttl.min(minimum));
                }
            }
        }

        // A CNAME alone answers nothing. Do not cache denials without a SOA (RFC 2308 5), nor truncated answers.
        let mut records = message.get(start..end)?.to_vec();
        let mut ttl = min_answer_ttl.min(MAX_TTL);
        if flags & flag::RCODE == u16::from(rcode::NXDOMAIN) || !has_requested_type {
            ttl = ttl.min(negative_ttl.unwrap_or(0)).min(MAX_DENIAL_TTL);
            change_ttls(&mut records, &ttl_offsets, |ttl| ttl.min(MAX_DENIAL_TTL));
        }
        if flags & flag::TC != 0 {
            ttl = 0;
        }

        let has_verdict = flags & (flag::AA | flag::RA | flag::RCODE) != 0 || negative_ttl.is_some();
        Some(UpstreamAnswer {
            is_referral: kept[ANSWER] == 0 && !has_verdict,
            records,
            ttl_offsets,
            counts: kept,
            flags,
            ttl,
        })
    }
}
