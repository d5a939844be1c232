//! The logic of forwarding a query upstream, without sockets or time.
//!
//! The upstream query has its own id and EDNS, and copies only the client's question. So clients can share answers, and
//! their options (cookie, subnet) do not leak.

use crate::table::Form;
use crate::wire::{self, Edns, HEADER, OPT_LEN, Query, Reader, Transport, flag, rcode, rtype};

/// Maximum time in the cache, in seconds, whatever the record's TTL.
pub const MAX_TTL: u32 = 3600;

/// A client's query for a foreign name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UpstreamQuery {
    id: u16,
    flags: u16,
    question: Vec<u8>,
    edns: Option<Edns>,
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
    ttls: Vec<u16>,
    counts: [u16; 3],
    flags: u16,
    ttl: u32,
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
    /// Whether the answer contains NS records.
    pub fn has_ns(&self) -> bool {
        // Before the TTL: type, class.
        let at = |ttl: &u16| usize::from(*ttl).checked_sub(4);
        let octets = rtype::NS.to_be_bytes();
        let mut types = self
            .ttls
            .iter()
            .filter_map(|ttl| self.records.get(at(ttl)?..at(ttl)? + 2));
        types.any(|t| t == octets)
    }
    /// Approximate memory use, in bytes.
    pub fn size(&self) -> usize {
        self.records.len() + 2 * self.ttls.len() + size_of::<Self>()
    }
}

/// The verdict on a message from upstream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UpstreamReply {
    /// Not the answer to our query (forged, late, garbage): keep waiting.
    Ignore,
    /// The server refused or failed: ask the next one.
    NextServer,
    /// The server may not support EDNS: retry with `ask_plain` (RFC 6891 6.2.2).
    AskPlain,
    Answer(UpstreamAnswer),
}

impl UpstreamQuery {
    /// Parses a query that `answer` said to forward. Returns `None` if it is no such query.
    pub fn parse(query: &[u8], transport: Transport) -> Option<Self> {
        let q = Query::parse(query).ok()?;
        let dnssec = q.edns.is_some_and(|e| e.dnssec_ok);
        let unchecked = q.flags & flag::CD != 0;
        let mut key = q.name.wire().to_vec();
        key.extend(q.qtype.to_be_bytes());
        key.extend(q.qclass.to_be_bytes());
        key.push(u8::from(dnssec) | u8::from(unchecked) << 1);
        Some(UpstreamQuery {
            id: q.id,
            flags: q.flags,
            question: q.question.to_vec(),
            edns: q.edns,
            limit: q.limit(transport),
            key: UpstreamKey(key),
        })
    }

    /// An NS query for the top-level domain `name`.
    pub fn top_level(name: &model::Name) -> Option<Self> {
        let mut query = vec![0; HEADER];
        wire::set_header(&mut query, 0, flag::RD, 0, [1, 0, 0, 0]);
        query.extend_from_slice(&crate::table::wire(name.as_str().as_bytes(), Form::Vip, None));
        query.extend(rtype::NS.to_be_bytes());
        query.extend(wire::CLASS_IN.to_be_bytes());
        Self::parse(&query, Transport::Tcp)
    }

    /// Separates the cache key from those of queries to other servers.
    pub fn scope_to(&mut self, servers: &[std::net::IpAddr]) {
        for server in servers {
            self.key.0.extend(format!(" {server}").bytes());
        }
    }

    /// Keeps the answer from other namespaces, where the same servers' addresses may mean other servers.
    pub fn scope_to_namespace(&mut self, id: u64) {
        self.key.0.extend(format!(" @{id}").bytes());
    }

    /// The cache key.
    pub fn key(&self) -> &UpstreamKey {
        &self.key
    }

    /// Encodes the upstream query; `id` must be unpredictable. Always sets AD (RFC 6840 5.7), because clients that want
    /// it may share the answer.
    pub fn ask(&self, id: u16) -> Vec<u8> {
        let mut out = vec![0; HEADER];
        let flags = flag::RD | flag::AD | self.flags & flag::CD;
        wire::set_header(&mut out, id, flags, 0, [1, 0, 0, 1]);
        out.extend(&self.question);
        wire::write_opt(&mut out, 0, self.dnssec_ok());
        out
    }

    /// Encodes the query without EDNS, for servers that support only RFC 1035.
    pub fn ask_plain(&self, id: u16) -> Vec<u8> {
        let mut out = vec![0; HEADER];
        wire::set_header(&mut out, id, flag::RD, 0, [1, 0, 0, 0]);
        out.extend(&self.question);
        out
    }

    /// The client wants to know whether the answer is authentic, or to check it.
    pub fn asks_for_dnssec(&self) -> bool {
        self.dnssec_ok() || self.flags & flag::AD != 0
    }

    fn dnssec_ok(&self) -> bool {
        self.edns.is_some_and(|e| e.dnssec_ok)
    }

    /// Classifies a message from the server that was queried under `id`.
    pub fn judge(&self, id: u16, message: &[u8]) -> UpstreamReply {
        let mut r = Reader::new(message, 0);
        let (Some(got), Some(flags)) = (r.u16(), r.u16()) else {
            return UpstreamReply::Ignore;
        };
        if got != id || flags & flag::QR == 0 || flags & flag::OPCODE != 0 {
            return UpstreamReply::Ignore;
        }
        let code = (flags & 0x0f) as u8;
        let failed = match code {
            rcode::NOERROR | rcode::NXDOMAIN => None,
            rcode::FORMERR | rcode::NOTIMP => Some(UpstreamReply::AskPlain),
            _ => Some(UpstreamReply::NextServer),
        };
        let Some(counts) = (|| Some([r.u16()?, r.u16()?, r.u16()?, r.u16()?]))() else {
            return UpstreamReply::Ignore;
        };
        let [questions, counts @ ..] = counts;
        // Servers that cannot read a query may leave the question out of their refusal.
        if let (0, Some(failed)) = (questions, &failed) {
            return failed.clone();
        }
        if questions != 1 || !r.take(self.question.len()).is_some_and(|q| self.same_question(q)) {
            return UpstreamReply::Ignore;
        }
        if let Some(failed) = failed {
            return failed;
        }
        UpstreamAnswer::read(message, r, flags, counts).map_or(UpstreamReply::NextServer, UpstreamReply::Answer)
    }

    /// Compares the name ignoring case, and type and class exactly. Length octets are never letters, so the name can be
    /// compared whole.
    fn same_question(&self, other: &[u8]) -> bool {
        let split = self.question.len() - 4;
        other.len() == self.question.len()
            && match (self.question.split_at_checked(split), other.split_at_checked(split)) {
                (Some((name, end)), Some((other, other_end))) => name.eq_ignore_ascii_case(other) && end == other_end,
                _ => false,
            }
    }

    /// Writes the client's reply from an answer that is `age` seconds old. Drops extra records first if it is too long.
    /// Sets TC only if requested data is missing (RFC 2181 9).
    pub fn reply(&self, answer: &UpstreamAnswer, age: u32, out: &mut Vec<u8>) {
        let used = HEADER + self.question.len() + self.edns.map_or(0, |_| OPT_LEN);
        let (records, counts) = answer.within(self.limit.saturating_sub(used));
        let mut flags = answer.flags & (flag::AA | flag::AD | flag::TC | 0x0f);
        // With DNSSEC the authority section is part of the answer: it proves what does not exist (RFC 4035 3.1.3).
        if counts[0] < answer.counts[0] || self.dnssec_ok() && counts[1] < answer.counts[1] {
            flags |= flag::TC;
        }
        // RFC 6840 5.8.
        if !self.asks_for_dnssec() {
            flags &= !flag::AD;
        }
        out.clear();
        out.resize(HEADER, 0);
        out.extend(&self.question);
        let start = out.len();
        out.extend(records);
        for at in answer
            .ttls
            .iter()
            .map(|at| usize::from(*at))
            .take_while(|at| *at < records.len())
        {
            let at = start + at;
            if let Some(Ok(field)) = out.get_mut(at..at + 4).map(<&mut [u8; 4]>::try_from) {
                *field = u32::from_be_bytes(*field).saturating_sub(age).to_be_bytes();
            }
        }
        self.finish(flags, counts, out);
    }

    /// Writes a reply that says `code` alone, e.g. SERVFAIL when nobody answered.
    pub fn fail(&self, code: u8, out: &mut Vec<u8>) {
        out.clear();
        out.resize(HEADER, 0);
        out.extend(&self.question);
        self.finish(u16::from(code & 0x0f), [0; 3], out);
    }

    fn finish(&self, flags: u16, [an, ns, ar]: [u16; 3], out: &mut Vec<u8>) {
        let flags = flags | flag::QR | flag::RA | self.flags & (flag::RD | flag::CD);
        let opt = u16::from(self.edns.is_some());
        if let Some(edns) = self.edns {
            wire::write_opt(out, 0, edns.dnssec_ok);
        }
        wire::set_header(out, self.id, flags, 0, [1, an, ns, ar + opt]);
    }
}

impl UpstreamAnswer {
    /// Returns the records that fit in `room` bytes, and the count of each section. Drops the additional section, then
    /// the authority section, then single answers. Compression pointers only point backwards, so cutting is safe.
    fn within(&self, room: usize) -> (&[u8], [u16; 3]) {
        let [answers, authorities, additional] = self.counts;
        let whole = [
            [answers, authorities, additional],
            [answers, authorities, 0],
            [answers, 0, 0],
        ];
        let parts = (0..answers).rev().map(|n| [n, 0, 0]);
        for counts in whole.into_iter().chain(parts) {
            let end = self.end(counts.iter().map(|n| usize::from(*n)).sum());
            if let Some(records) = self.records.get(..end).filter(|r| r.len() <= room) {
                return (records, counts);
            }
        }
        (&[], [0; 3])
    }

    /// Where the first `n` records end.
    fn end(&self, n: usize) -> usize {
        let Some(ttl) = n.checked_sub(1).and_then(|last| self.ttls.get(last)) else {
            return 0;
        };
        // Behind the TTL: the data's length, the data.
        let at = usize::from(*ttl) + 4;
        let len = self.records.get(at..at + 2).and_then(|l| l.try_into().ok());
        at + 2 + usize::from(len.map_or(0, u16::from_be_bytes))
    }

    /// Reads the records after the question. None: malformed, or more records than a message can hold.
    fn read(message: &[u8], mut r: Reader<'_>, flags: u16, counts: [u16; 3]) -> Option<Self> {
        let start = r.at;
        let mut end = start;
        let mut ttls = Vec::new();
        let mut kept = [0u16; 3];
        let mut least = u32::MAX;
        let mut negative = None;
        'sections: for (section, (count, kept)) in counts.into_iter().zip(&mut kept).enumerate() {
            for _ in 0..count {
                r.skip_name()?;
                let (rtype, _class) = (r.u16()?, r.u16()?);
                // Drop the records after OPT: they are only hints, and may point into it.
                if rtype == rtype::OPT {
                    break 'sections;
                }
                let at = r.at;
                let ttl = r.u32()?;
                // RFC 2181 8: the highest bit set means 0.
                let ttl = if ttl > i32::MAX as u32 { 0 } else { ttl };
                let len = r.u16()?;
                let rdata = r.take(len.into())?;
                ttls.push(u16::try_from(at - start).ok()?);
                *kept += 1;
                end = r.at;
                if section == 0 {
                    least = least.min(ttl);
                }
                if section == 1 && rtype == rtype::SOA {
                    let minimum = rdata.last_chunk::<4>().map_or(0, |m| u32::from_be_bytes(*m));
                    negative = Some(ttl.min(minimum));
                }
            }
        }
        // Do not cache negative answers without a SOA (RFC 2308 5), nor truncated answers.
        let no = flags & 0x0f == u16::from(rcode::NXDOMAIN) || kept[0] == 0;
        let ttl = if no { negative.unwrap_or(0).min(least) } else { least };
        let ttl = if flags & flag::TC != 0 { 0 } else { ttl.min(MAX_TTL) };
        Some(UpstreamAnswer {
            records: message.get(start..end)?.to_vec(),
            ttls,
            counts: kept,
            flags,
            ttl,
        })
    }
}
