//! What the families of generic netlink share.

use super::{Answer, Attrs, Request, Writer};

/// `GENL_ID_CTRL` of linux/genetlink.h.
const CONTROL: u16 = 0x10;
/// `CTRL_CMD_GETFAMILY`.
const GET_FAMILY: u8 = 3;
/// Version of the controller's messages.
const CONTROL_VERSION: u8 = 1;
/// `CTRL_ATTR_FAMILY_ID`.
const FAMILY_ID: u16 = 1;
/// `CTRL_ATTR_FAMILY_NAME`.
const FAMILY_NAME: u16 = 2;
/// Size of `struct genlmsghdr`: command, version, two reserved bytes.
const HEADER: usize = 4;

pub(crate) fn get_family(name: &str) -> Request {
    request(CONTROL, GET_FAMILY, CONTROL_VERSION, |w| {
        w.string(FAMILY_NAME, name);
    })
}

pub(crate) fn family_id(answer: &Answer) -> Option<u16> {
    attrs(answer).u16(FAMILY_ID)
}

/// The attributes after `struct genlmsghdr`.
pub(crate) fn attrs(answer: &Answer) -> Attrs<'_> {
    Attrs(answer.body.get(HEADER..).unwrap_or_default())
}

pub(crate) fn request(kind: u16, command: u8, version: u8, build: impl FnOnce(&mut Writer)) -> Request {
    let mut w = Writer(vec![command, version, 0, 0]);
    build(&mut w);
    Request {
        kind,
        flags: 0,
        body: w.0,
    }
}
