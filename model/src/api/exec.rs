//! Running a command in a task: the request, and the frames that follow it.

use std::{collections::BTreeMap, io};

use serde::{Deserialize, Serialize};

use crate::{ApiError, Code};

/// The value of the header `Upgrade`.
pub const EXEC_PROTOCOL: &str = "netd-exec";

/// `POST /v1/tasks/ID/exec`: a command to run in a task. The name of a service as ID picks one of its running tasks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Exec {
    /// Program and arguments.
    pub command: Vec<String>,
    /// Whether the client sends standard input.
    #[serde(default)]
    pub stdin: bool,
    /// Gives the command a terminal of this size. All its output then arrives as standard output.
    pub tty: Option<TerminalSize>,
    /// `USER[:GROUP]`, by name or number. Default: the task's.
    pub user: Option<String>,
    /// Variables to add to the task's environment.
    #[serde(default)]
    pub env: BTreeMap<String, String>,
    /// Absolute working directory. Default: the task's.
    pub workdir: Option<String>,
}

impl Exec {
    /// Refuses values that no runner can use.
    pub fn check(&self) -> Result<(), ApiError> {
        let invalid = |message: String, hint| Err(ApiError::new(Code::Invalid, message, hint));
        if self.command.first().is_none_or(String::is_empty) {
            return invalid("the command is empty".into(), "name a program, such as sh");
        }
        if let Some(dir) = self.workdir.as_ref().filter(|dir| !dir.starts_with('/')) {
            return invalid(
                format!("the working directory {dir:?} is not absolute"),
                "begin it with /",
            );
        }
        if let Some(name) = self.env.keys().find(|name| name.is_empty() || name.contains('=')) {
            return invalid(format!("{name:?} is not the name of a variable"), "write NAME=VALUE");
        }
        let env = self.env.keys().chain(self.env.values());
        let mut texts = self.command.iter().chain(&self.user).chain(&self.workdir).chain(env);
        if texts.any(|text| text.contains('\0')) {
            return invalid(
                "a value contains a NUL byte".into(),
                "send binary data on standard input",
            );
        }
        Ok(())
    }
}

/// The size of a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TerminalSize {
    /// Height in characters.
    pub rows: u16,
    /// Width in characters.
    pub columns: u16,
}

/// A message between client and runner. Its head is Docker's: the type, three zeros, a big-endian length.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExecFrame {
    /// An empty one ends the input.
    Stdin(Vec<u8>),
    Stdout(Vec<u8>),
    Stderr(Vec<u8>),
    /// The last frame, if the runner cannot get an exit status.
    Error(String),
    /// The last frame: the exit status, or 128 plus a signal.
    Exit(u8),
    Resize(TerminalSize),
    /// Has no effect. Types of later releases decode to this.
    Ping,
}

impl ExecFrame {
    /// In bytes.
    pub const MAX_PAYLOAD: usize = 64 << 10;

    pub fn encode(&self) -> Vec<u8> {
        let frame = |kind, payload: &[u8]| {
            let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
            [&[kind, 0, 0, 0], &length.to_be_bytes(), payload].concat()
        };
        match self {
            ExecFrame::Stdin(bytes) => frame(0, bytes),
            ExecFrame::Stdout(bytes) => frame(1, bytes),
            ExecFrame::Stderr(bytes) => frame(2, bytes),
            ExecFrame::Error(message) => frame(3, message.as_bytes()),
            ExecFrame::Exit(status) => frame(4, &[*status]),
            ExecFrame::Resize(size) => frame(5, [size.rows, size.columns].map(u16::to_be_bytes).as_flattened()),
            ExecFrame::Ping => frame(6, &[]),
        }
    }

    /// Returns a frame's type and the length of its payload.
    pub fn decode_head(head: [u8; 8]) -> io::Result<(u8, usize)> {
        let [kind, _, _, _, length @ ..] = head;
        match u32::from_be_bytes(length) as usize {
            length @ ..=Self::MAX_PAYLOAD => Ok((kind, length)),
            length => Err(malformed(kind, length)),
        }
    }

    pub fn decode(kind: u8, payload: Vec<u8>) -> io::Result<ExecFrame> {
        let length = payload.len();
        Ok(match (kind, payload.as_slice()) {
            (0, _) => ExecFrame::Stdin(payload),
            (1, _) => ExecFrame::Stdout(payload),
            (2, _) => ExecFrame::Stderr(payload),
            (3, _) => ExecFrame::Error(String::from_utf8(payload).map_err(|_| malformed(kind, length))?),
            (4, &[status]) => ExecFrame::Exit(status),
            (5, &[a, b, c, d]) => ExecFrame::Resize(TerminalSize {
                rows: u16::from_be_bytes([a, b]),
                columns: u16::from_be_bytes([c, d]),
            }),
            (4 | 5, _) => return Err(malformed(kind, length)),
            _ => ExecFrame::Ping,
        })
    }
}

fn malformed(kind: u8, length: usize) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("a frame of type {kind} with {length} bytes is malformed"),
    )
}
