//! The frame that all nf_tables messages share: type, family and comments.

use crate::netlink::{Answer, Attrs, Request, Writer};

pub(in crate::firewall) const TABLE: &str = "netd";
/// Comment of the table, by which it is known as ours.
pub(super) const TABLE_COMMENT: &str = "netd";
/// `NFNL_SUBSYS_NFTABLES`.
pub(super) const SUBSYSTEM: u16 = 10;
/// `NFPROTO_INET`, both IP families.
pub(super) const INET: u8 = 1;
/// Size of `struct nfgenmsg`, which precedes the attributes.
const NFGENMSG: usize = 4;

/// `NFT_MSG_*`.
pub(super) mod kind {
    pub(crate) const NEW_TABLE: u16 = 0;
    pub(crate) const GET_TABLE: u16 = 1;
    pub(crate) const DEL_TABLE: u16 = 2;
    pub(crate) const NEW_CHAIN: u16 = 3;
    pub(crate) const GET_CHAIN: u16 = 4;
    pub(crate) const NEW_RULE: u16 = 6;
    pub(crate) const GET_RULE: u16 = 7;
    pub(crate) const DEL_RULE: u16 = 8;
    pub(crate) const NEW_SET: u16 = 9;
    pub(crate) const GET_SET: u16 = 10;
    pub(crate) const NEW_ELEMENT: u16 = 12;
    pub(crate) const GET_ELEMENT: u16 = 13;
    pub(crate) const DEL_ELEMENT: u16 = 14;
    pub(crate) const GET_GENERATION: u16 = 16;
}

/// A message about something of family `inet`.
pub(super) fn request(kind: u16, flags: u16, build: impl FnOnce(&mut Writer)) -> Request {
    request_of(INET, kind, flags, build)
}

/// A message: `struct nfgenmsg` (family, version, resource) and attributes.
pub(super) fn request_of(family: u8, kind: u16, flags: u16, build: impl FnOnce(&mut Writer)) -> Request {
    let mut w = Writer(vec![family, 0, 0, 0]);
    build(&mut w);
    Request {
        kind: SUBSYSTEM << 8 | kind,
        flags,
        body: w.0,
    }
}

pub(in crate::firewall) fn attrs(a: &Answer) -> Attrs<'_> {
    Attrs(a.body.get(NFGENMSG..).unwrap_or_default())
}

/// A comment as nft keeps it: type 0 (`NFTNL_UDATA_TABLE_COMMENT`, `NFTNL_UDATA_RULE_COMMENT`), length, text, zero.
pub(in crate::firewall) fn comment(text: &str) -> Vec<u8> {
    let mut out = vec![0, u8::try_from(text.len() + 1).unwrap_or(u8::MAX)];
    out.extend_from_slice(text.as_bytes());
    out.push(0);
    out
}

/// Extracts the comment from nft's user data.
pub(in crate::firewall) fn comment_of(mut user_data: &[u8]) -> Option<&str> {
    while let [kind, length, rest @ ..] = user_data {
        let value = rest.get(..usize::from(*length))?;
        if *kind == 0 {
            return std::str::from_utf8(value.strip_suffix(&[0]).unwrap_or(value)).ok();
        }
        user_data = rest.get(usize::from(*length)..)?;
    }
    None
}

/// The subject of an nf_tables event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::firewall) enum MessageContext {
    /// Our table.
    Ours,
    /// Somebody else's table, chain or rule.
    Others,
    /// Anything else: elements of others' sets, the generation that comes with each change.
    Nothing,
}

/// Each message names its table in its first attribute.
pub(in crate::firewall) fn about(kind: u16, body: &[u8]) -> MessageContext {
    /// `NFT_MSG_NEWGEN`.
    const NEW_GENERATION: u16 = 15;
    if kind >> 8 != SUBSYSTEM || kind & 0xff == NEW_GENERATION {
        return MessageContext::Nothing;
    }
    let table = Attrs(body.get(NFGENMSG..).unwrap_or_default()).string(1);
    match kind & 0xff {
        _ if body.first() == Some(&INET) && table.as_deref() == Some(TABLE) => MessageContext::Ours,
        ..=kind::DEL_RULE => MessageContext::Others,
        _ => MessageContext::Nothing,
    }
}
