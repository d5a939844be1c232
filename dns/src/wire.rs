//! DNS wire format (RFC 1035 4, RFC 6891): parses queries and writes replies.
//!
//! Queries come from tasks and are untrusted, so every read is bounds-checked. Parsing allocates nothing, and
//! replies are written into a buffer that the caller reuses.

pub(crate) use ebpf_abi::names::UDP_MAX;

/// Determines the maximum size of a reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    /// 512 octets, or what the client says it takes. For the cluster's names, at most [`UDP_MAX`].
    Udp,
    /// 65,535 octets.
    Tcp,
}

/// Response codes (RFC 1035 4.1.1, RFC 6891 6.1.3).
pub mod rcode {
    pub const NOERROR: u8 = 0;
    pub const FORMERR: u8 = 1;
    pub const SERVFAIL: u8 = 2;
    pub const NXDOMAIN: u8 = 3;
    pub const NOTIMP: u8 = 4;
    pub const REFUSED: u8 = 5;
    /// The query's version of EDNS is unknown.
    pub const BADVERS: u8 = 16;
}

/// Record types, as registered with IANA.
pub(crate) mod rtype {
    pub(crate) const A: u16 = 1;
    pub(crate) const NS: u16 = 2;
    pub(crate) const SOA: u16 = 6;
    pub(crate) const PTR: u16 = 12;
    pub(crate) const MX: u16 = 15;
    pub(crate) const AAAA: u16 = 28;
    pub(crate) const SRV: u16 = 33;
    pub(crate) const OPT: u16 = 41;
    pub(crate) const DS: u16 = 43;
    pub(crate) const DNSKEY: u16 = 48;
    pub(crate) const TKEY: u16 = 249;
    pub(crate) const ANY: u16 = 255;
}

pub(crate) const CLASS_IN: u16 = 1;
pub(crate) const HEADER_LEN: usize = 12;
/// Octets of an OPT record without options.
pub(crate) const OPT_LEN: usize = 11;
/// Longest name, octets (RFC 1035 3.1).
pub(crate) const NAME_MAX: usize = 255;
pub(crate) const MAX_LABEL_LEN: u8 = 63;
/// Each label takes at least two octets.
pub(crate) const MAX_LABELS: usize = NAME_MAX / 2;
/// The two high bits that turn a label's length octet into the start of a compression pointer.
pub(crate) const POINTER_TAG: u8 = 0xc0;
/// Octets of a record between its owner and its data: type, class, TTL and length.
const RECORD_FIELDS_LEN: usize = 10;
/// The size of a UDP message that every client accepts (RFC 1035 4.2.1).
const UDP_MIN: u16 = 512;
/// The section counts of a message that has one question and no records.
pub(crate) const ONE_QUESTION: [u16; 4] = [1, 0, 0, 0];
/// DNSSEC OK, in the last 16 bits of OPT's TTL field.
const DO: u16 = 0x8000;

/// Masks for the header's flags (RFC 1035 4.1.1; AD and CD are from RFC 4035).
pub(crate) mod flag {
    pub(crate) const QR: u16 = 0x8000;
    pub(crate) const OPCODE: u16 = 0x7800;
    pub(crate) const AA: u16 = 0x0400;
    pub(crate) const TC: u16 = 0x0200;
    pub(crate) const RD: u16 = 0x0100;
    pub(crate) const RA: u16 = 0x0080;
    pub(crate) const AD: u16 = 0x0020;
    pub(crate) const CD: u16 = 0x0010;
    pub(crate) const RCODE: u16 = 0x000f;
}

/// The header of a message.
pub(crate) struct Header {
    pub(crate) id: u16,
    pub(crate) flags: u16,
    /// The number of questions, answers, authority records and additional records.
    pub(crate) counts: [u16; 4],
}

impl Header {
    pub(crate) fn rcode(&self) -> u8 {
        (self.flags & flag::RCODE) as u8
    }
}

/// The fields of a resource record that follow its owner's name.
pub(crate) struct RecordFields<'m> {
    pub(crate) rtype: u16,
    pub(crate) class: u16,
    pub(crate) ttl: u32,
    pub(crate) data: &'m [u8],
}

/// A bounds-checked cursor over a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader<'m> {
    message: &'m [u8],
    pub(crate) offset: usize,
}

impl<'m> Reader<'m> {
    pub(crate) fn new(message: &'m [u8], offset: usize) -> Self {
        Reader { message, offset }
    }

    pub(crate) fn take(&mut self, len: usize) -> Option<&'m [u8]> {
        let end = self.offset.checked_add(len)?;
        let part = self.message.get(self.offset..end)?;
        self.offset = end;
        Some(part)
    }

    pub(crate) fn u8(&mut self) -> Option<u8> {
        self.take(1)?.first().copied()
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(self.take(2)?.try_into().ok()?))
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.take(4)?.try_into().ok()?))
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.offset >= self.message.len()
    }

    pub(crate) fn header(&mut self) -> Option<Header> {
        Some(Header {
            id: self.u16()?,
            flags: self.u16()?,
            counts: [self.u16()?, self.u16()?, self.u16()?, self.u16()?],
        })
    }

    /// Reads the rest of a record whose owner's name has been read.
    pub(crate) fn record_fields(&mut self) -> Option<RecordFields<'m>> {
        let rtype = self.u16()?;
        let class = self.u16()?;
        let ttl = self.u32()?;
        let len = self.u16()?;
        let data = self.take(len.into())?;
        Some(RecordFields {
            rtype,
            class,
            ttl,
            data,
        })
    }

    /// Skips a name that may end in a compression pointer.
    pub(crate) fn skip_name(&mut self) -> Option<()> {
        loop {
            match self.u8()? {
                0 => return Some(()),
                len @ 1..=MAX_LABEL_LEN => {
                    self.take(len.into())?;
                }
                POINTER_TAG.. => {
                    // The pointer's second octet ends the name.
                    self.u8()?;
                    return Some(());
                }
                _ => return None,
            }
        }
    }
}

/// A lower-case name in wire form, with the offsets of its labels.
#[derive(Clone, Copy)]
pub(crate) struct QName {
    wire: [u8; NAME_MAX],
    len: usize,
    /// Where each label's length octet is.
    starts: [u8; MAX_LABELS + 1],
    labels: usize,
}

impl QName {
    /// Reads an uncompressed name: nothing precedes the question that a pointer could name.
    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let mut name = QName {
            wire: [0; NAME_MAX],
            len: 0,
            starts: [0; MAX_LABELS + 1],
            labels: 0,
        };
        loop {
            let len = reader.u8()?;
            if len > MAX_LABEL_LEN {
                return None;
            }

            let from = name.len;
            // The root's octet has to fit as well.
            let body = name.wire.get_mut(from..from + 1 + usize::from(len))?;
            let (head, rest) = body.split_first_mut()?;
            *head = len;
            rest.copy_from_slice(reader.take(len.into())?);
            rest.make_ascii_lowercase();
            name.len += 1 + usize::from(len);

            if len == 0 {
                return Some(name);
            }
            *name.starts.get_mut(name.labels)? = u8::try_from(from).ok()?;
            name.labels += 1;
        }
    }

    /// In wire form, lower case, with the root's octet.
    pub(crate) fn wire(&self) -> &[u8] {
        self.wire.get(..self.len).unwrap_or_default()
    }

    /// The labels from left to right.
    pub(crate) fn labels(&self) -> impl DoubleEndedIterator<Item = &[u8]> + ExactSizeIterator {
        self.starts.get(..self.labels).unwrap_or_default().iter().map(|offset| {
            let offset = usize::from(*offset);
            let len = self.wire.get(offset).copied().unwrap_or_default();
            self.wire
                .get(offset + 1..offset + 1 + usize::from(len))
                .unwrap_or_default()
        })
    }
}

/// The client's OPT record (RFC 6891).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Edns {
    /// Largest UDP message that the client accepts.
    pub(crate) size: u16,
    /// Only version 0 is supported.
    pub(crate) version: u8,
    /// It wants DNSSEC records.
    pub(crate) dnssec_ok: bool,
}

/// A query with one question.
#[derive(Clone)]
pub(crate) struct Query<'q> {
    pub(crate) id: u16,
    pub(crate) flags: u16,
    pub(crate) name: QName,
    /// The question in its original case, which the reply must echo (0x20 randomisation).
    pub(crate) question: &'q [u8],
    pub(crate) qtype: u16,
    pub(crate) qclass: u16,
    pub(crate) edns: Option<Edns>,
}

/// How to treat a message that is not a valid query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BadQuery {
    /// Not a query at all: an answer to it could start a loop.
    Drop,
    /// To be answered with this code.
    Reply { id: u16, flags: u16, rcode: u8 },
}

impl<'q> Query<'q> {
    pub(crate) fn parse(message: &'q [u8]) -> Result<Self, BadQuery> {
        let mut reader = Reader::new(message, 0);
        let Header { id, flags, counts } = reader.header().ok_or(BadQuery::Drop)?;
        if flags & flag::QR != 0 {
            return Err(BadQuery::Drop);
        }

        let reject = |rcode| BadQuery::Reply { id, flags, rcode };
        if flags & flag::OPCODE != 0 {
            return Err(reject(rcode::NOTIMP));
        }
        // A query has one question, and neither answers nor authority records.
        let [1, 0, 0, additional] = counts else {
            return Err(reject(rcode::FORMERR));
        };
        Self::parse_body(message, reader, id, flags, additional).ok_or(reject(rcode::FORMERR))
    }

    fn parse_body(message: &'q [u8], mut reader: Reader<'q>, id: u16, flags: u16, additional: u16) -> Option<Self> {
        let name = QName::read(&mut reader)?;
        let qtype = reader.u16()?;
        let qclass = reader.u16()?;
        let question = message.get(HEADER_LEN..reader.offset)?;

        let mut edns = None;
        for _ in 0..additional {
            let owner_is_root = message.get(reader.offset) == Some(&0);
            reader.skip_name()?;
            let record = reader.record_fields()?;
            if record.rtype != rtype::OPT {
                continue;
            }
            // There may be only one OPT record, and its owner must be the root (RFC 6891 6.1).
            if !owner_is_root || edns.is_some() {
                return None;
            }

            // OPT reuses the class for the UDP size, and the TTL for its version and flags.
            let [_, version, high, low] = record.ttl.to_be_bytes();
            let dnssec_ok = u16::from_be_bytes([high, low]) & DO != 0;
            edns = Some(Edns {
                size: record.class,
                version,
                dnssec_ok,
            });
        }

        reader.is_at_end().then_some(Query {
            id,
            flags,
            name,
            question,
            qtype,
            qclass,
            edns,
        })
    }

    /// Maximum size of the reply, in bytes. `udp_max` caps the size that the client has offered.
    pub(crate) fn limit(&self, transport: Transport, udp_max: u16) -> usize {
        match transport {
            Transport::Tcp => usize::from(u16::MAX),
            Transport::Udp => self
                .edns
                .map_or(UDP_MIN, |edns| edns.size.clamp(UDP_MIN, udp_max))
                .into(),
        }
    }
}

/// Appends an OPT record without options (RFC 6891 6.1.2).
pub(crate) fn write_opt(out: &mut Vec<u8>, rcode: u8, dnssec_ok: bool) {
    out.push(0); // The owner is the root.
    out.extend(rtype::OPT.to_be_bytes());
    out.extend(UDP_MAX.to_be_bytes());
    out.extend([rcode >> 4, 0]); // The high bits of the response code, and the version.
    out.extend(if dnssec_ok { DO } else { 0 }.to_be_bytes());
    out.extend([0, 0]); // The length of the options.
}

/// Writes a header over the first octets of `out`, which must be there. `rcode` above 15 goes to OPT.
pub(crate) fn set_header(out: &mut [u8], id: u16, flags: u16, rcode: u8, counts: [u16; 4]) {
    let [questions, answers, authorities, additional] = counts;
    let flags = flags | (u16::from(rcode) & flag::RCODE);
    let words = [id, flags, questions, answers, authorities, additional];
    for (to, word) in out.chunks_exact_mut(2).zip(words) {
        to.copy_from_slice(&word.to_be_bytes());
    }
}

/// Writes a reply that has nothing but a header.
pub(crate) fn write_header_only_reply(id: u16, flags: u16, rcode: u8, out: &mut Vec<u8>) {
    out.clear();
    out.resize(HEADER_LEN, 0);
    let echoed = flags & (flag::OPCODE | flag::RD | flag::CD);
    set_header(out, id, echoed | flag::QR | flag::RA, rcode, [0; 4]);
}

/// A section of a reply, by its place in the header's counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Section {
    Answer = 1,
    Authority = 2,
    Additional = 3,
}

/// Pointer to the question's name, which begins right after the header (RFC 1035 4.1.4).
pub(crate) const QUESTION_NAME: [u8; 2] = compression_pointer(HEADER_LEN as u16);

/// A compressed name that refers to the name at `offset` in the message.
pub(crate) const fn compression_pointer(offset: u16) -> [u8; 2] {
    let [high, low] = offset.to_be_bytes();
    [POINTER_TAG | high, low]
}

/// A reply being written. Sections are written in their order.
pub(crate) struct Reply<'q, 'o> {
    query: &'q Query<'q>,
    transport: Transport,
    out: &'o mut Vec<u8>,
    /// The length up to which records may be added. It leaves room for the OPT record.
    max_len: usize,
    counts: [u16; 4],
    truncated: bool,
}

impl<'q, 'o> Reply<'q, 'o> {
    pub(crate) fn new(query: &'q Query<'q>, transport: Transport, out: &'o mut Vec<u8>) -> Self {
        out.clear();
        out.resize(HEADER_LEN, 0);
        out.extend(query.question);
        let max_len = query.limit(transport, UDP_MAX) - query.edns.map_or(0, |_| OPT_LEN);
        Reply {
            query,
            transport,
            out,
            max_len,
            counts: ONE_QUESTION,
            truncated: false,
        }
    }

    /// Adds a record; `false` (and nothing written) when it does not fit. `owner` is in wire form.
    pub(crate) fn add_record(&mut self, section: Section, owner: &[u8], rtype: u16, ttl: u32, rdata: &[&[u8]]) -> bool {
        let len: usize = rdata.iter().map(|part| part.len()).sum();
        if self.out.len() + owner.len() + RECORD_FIELDS_LEN + len > self.max_len {
            self.truncated = true;
            return false;
        }

        self.out.extend(owner);
        self.out.extend(rtype.to_be_bytes());
        self.out.extend(CLASS_IN.to_be_bytes());
        self.out.extend(ttl.to_be_bytes());
        // `max_len` is at most `u16::MAX`, so the length fits.
        self.out.extend((len as u16).to_be_bytes());
        rdata.iter().for_each(|part| self.out.extend(*part));
        if let Some(count) = self.counts.get_mut(section as usize) {
            *count += 1;
        }
        true
    }

    /// Adds one record for each item of `rdatas`, until one does not fit.
    pub(crate) fn add_records(
        &mut self,
        section: Section,
        owner: &[u8],
        rtype: u16,
        ttl: u32,
        rdatas: impl Iterator<Item = impl AsRef<[u8]>>,
    ) {
        for rdata in rdatas {
            if !self.add_record(section, owner, rtype, ttl, &[rdata.as_ref()]) {
                break;
            }
        }
    }

    /// Offset of the next record.
    pub(crate) fn len(&self) -> usize {
        self.out.len()
    }

    /// Completes the reply. Sets TC over UDP if an answer or authority record did not fit. Over TCP no longer message
    /// exists, so the client gets what fits.
    ///
    /// The reply is marked as authoritative unless `code` rejects the query or reports a failure.
    pub(crate) fn finish(mut self, code: u8) {
        if let Some(edns) = self.query.edns {
            write_opt(self.out, code, edns.dnssec_ok);
            self.counts[Section::Additional as usize] += 1;
        }

        let echoed = self.query.flags & (flag::RD | flag::CD);
        let mut flags = echoed | flag::QR | flag::RA;
        if self.truncated && self.transport == Transport::Udp {
            flags |= flag::TC;
        }
        if matches!(code, rcode::NOERROR | rcode::NXDOMAIN) {
            flags |= flag::AA;
        }
        set_header(self.out, self.query.id, flags, code, self.counts);
    }

    /// Clears the truncation flag. Call it if only optional records were left out.
    pub(crate) fn clear_truncation(&mut self) {
        self.truncated = false;
    }
}
