//! ZooKeeper's own encoding ("jute"), as far as it is needed: big endian, lengths of 32 bits. Pure.

/// `OpCode` of org.apache.zookeeper.ZooDefs.
pub(super) const CREATE: i32 = 1;
pub(super) const DELETE: i32 = 2;
pub(super) const GET_CHILDREN: i32 = 8;
pub(super) const PING: i32 = 11;
pub(super) const CLOSE: i32 = -11;
/// `xid` of a ping.
pub(super) const PING_XID: i32 = -2;
/// `xid` of an event. The server sends some even without a watch.
pub(super) const EVENT_XID: i32 = -1;
/// `KeeperException.Code`.
pub(super) const NO_NODE: i32 = -101;
pub(super) const NODE_EXISTS: i32 = -110;
/// `ZooDefs.Perms.ALL`.
const ALL_PERMISSIONS: i32 = 31;
/// `CreateMode`: persistent, or deleted with the session.
pub(super) const PERSISTENT: i32 = 0;
pub(super) const EPHEMERAL: i32 = 1;
/// The version that makes a delete unconditional.
pub(super) const ANY_VERSION: i32 = -1;

/// Builds a message field by field.
#[derive(Debug, Default)]
pub(super) struct JuteWriter(Vec<u8>);

impl JuteWriter {
    /// A request's header.
    pub(super) fn request(xid: i32, op: i32) -> JuteWriter {
        JuteWriter::default().int(xid).int(op)
    }

    pub(super) fn int(mut self, value: i32) -> JuteWriter {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn long(mut self, value: i64) -> JuteWriter {
        self.0.extend(value.to_be_bytes());
        self
    }

    pub(super) fn flag(mut self, value: bool) -> JuteWriter {
        self.0.push(u8::from(value));
        self
    }

    /// A buffer or a string.
    pub(super) fn bytes(mut self, value: &[u8]) -> JuteWriter {
        // Bounded by the callers: paths and addresses.
        let len = i32::try_from(value.len()).unwrap_or(i32::MAX);
        self.0.extend(len.to_be_bytes());
        self.0.extend(value);
        self
    }

    /// An ACL that allows everything. Access control is left to the registry.
    pub(super) fn open_to_all(self) -> JuteWriter {
        self.int(1).int(ALL_PERMISSIONS).bytes(b"world").bytes(b"anyone")
    }

    /// The message with its length in front.
    pub(super) fn frame(self) -> Vec<u8> {
        let len = u32::try_from(self.0.len()).unwrap_or(u32::MAX);
        [&len.to_be_bytes(), self.0.as_slice()].concat()
    }
}

/// Encodes the request for a new session.
pub(super) fn connect(timeout_ms: i32) -> Vec<u8> {
    JuteWriter::default()
        .int(0) // protocol version
        .long(0) // last zxid seen
        .int(timeout_ms)
        .long(0) // session id
        .bytes(&[0; 16]) // password
        .flag(false) // read-only
        .frame()
}

/// Reads a message. Methods return `None` if it is truncated.
#[derive(Debug)]
pub(super) struct JuteReader<'a>(pub(super) &'a [u8]);

impl<'a> JuteReader<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*head)
    }

    pub(super) fn int(&mut self) -> Option<i32> {
        self.take().map(i32::from_be_bytes)
    }

    pub(super) fn long(&mut self) -> Option<i64> {
        self.take().map(i64::from_be_bytes)
    }

    /// Reads a buffer or string. Null (length -1) reads as empty.
    pub(super) fn bytes(&mut self) -> Option<&'a [u8]> {
        let len = match self.int()? {
            -1 => 0,
            len => usize::try_from(len).ok()?,
        };
        let (head, rest) = self.0.split_at_checked(len)?;
        self.0 = rest;
        Some(head)
    }

    /// Reads a list of strings, and keeps the first `max`.
    pub(super) fn strings(&mut self, max: usize) -> Option<Vec<String>> {
        let count = usize::try_from(self.int()?).ok()?;
        let mut strings = Vec::new();
        for _ in 0..count {
            let string = String::from_utf8(self.bytes()?.to_vec()).ok()?;
            if strings.len() < max {
                strings.push(string);
            }
        }
        Some(strings)
    }
}
