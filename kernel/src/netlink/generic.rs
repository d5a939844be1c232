//! The framing of generic netlink (linux/genetlink.h), which IPVS and WireGuard use.
//!
//! A family's id is assigned when its module loads. So a client first asks the controller for it by name.

use super::{Answer, Attrs, Request, Writer};

const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
/// Version of the controller's messages.
const CONTROL_VERSION: u8 = 1;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
/// Size of `struct genlmsghdr`: command, version, two reserved bytes.
const GENL_HDRLEN: usize = 4;

/// Builds the request for the id of the family `name`.
pub(crate) fn get_family(name: &str) -> Request {
    request(GENL_ID_CTRL, CTRL_CMD_GETFAMILY, CONTROL_VERSION, |writer| {
        writer.string(CTRL_ATTR_FAMILY_NAME, name);
    })
}

/// Parses the reply to [`get_family`].
pub(crate) fn family_id(answer: &Answer) -> Option<u16> {
    attrs(answer).u16(CTRL_ATTR_FAMILY_ID)
}

/// The attributes after `struct genlmsghdr`.
pub(crate) fn attrs(answer: &Answer) -> Attrs<'_> {
    Attrs(answer.body.get(GENL_HDRLEN..).unwrap_or_default())
}

/// Builds a request to the family with the id `kind`. `build` writes its attributes.
pub(crate) fn request(kind: u16, command: u8, version: u8, build: impl FnOnce(&mut Writer)) -> Request {
    let mut writer = Writer(vec![command, version, 0, 0]);
    build(&mut writer);
    Request {
        kind,
        flags: 0,
        body: writer.0,
    }
}
