//! The UDP probes ("questions") that nodes send to a node whose netd is silent, and the answers of its netd-run.
//!
//! ```text
//! question: magic, node id, cluster id (up to 32 bytes), nonce
//! answer:   magic, nonce, flags (1 byte), digests of the ended tasks (4 bytes each)
//! ```
//!
//! netd-run has no key to sign with. An answer is trusted because it echoes the random nonce, which was sent only to
//! that node. A question must name the cluster, so that strangers get no answer.
//!
//! A machine on the path could forge an answer, just as it could drop the node's packets.

use model::{EndpointId, NodeId};

const QUESTION: &[u8] = b"netd?\x01";
const ANSWER: &[u8] = b"netd!\x01";
const LOCK_QUESTION: &[u8] = b"netd?\x02";
const LOCK_ANSWER: &[u8] = b"netd!\x02";

// The bits of an answer's flags.
const HAS_TASKS: u8 = 1;
const IS_LAST: u8 = 2;

/// The most tasks that an answer lists, so that it still fits a packet of the encrypted tunnel.
const MAX_ENDED: usize = 256;

pub type Nonce = [u8; 8];

/// The start of every question about a node. The nonce follows.
pub fn question_prefix(cluster: &str, node: NodeId) -> Vec<u8> {
    question_about(QUESTION, cluster, node)
}

/// The start of the question whether a node is locked. The nonce follows. Only a locked netd answers.
pub fn lock_question_prefix(cluster: &str, node: NodeId) -> Vec<u8> {
    question_about(LOCK_QUESTION, cluster, node)
}

pub fn is_lock_question(bytes: &[u8]) -> bool {
    bytes.starts_with(LOCK_QUESTION)
}

pub fn encode_lock_answer(nonce: Nonce) -> Vec<u8> {
    [LOCK_ANSWER, &nonce].concat()
}

pub fn decode_lock_answer(bytes: &[u8]) -> Option<Nonce> {
    bytes.strip_prefix(LOCK_ANSWER)?.first_chunk().copied()
}

fn question_about(kind: &[u8], cluster: &str, node: NodeId) -> Vec<u8> {
    let cluster = cluster.bytes().take(32);
    kind.iter()
        .copied()
        .chain(node.0.to_be_bytes())
        .chain(cluster)
        .collect()
}

/// Hashes a task's name, which should not cross the network in clear.
pub fn digest(task: &EndpointId) -> u32 {
    crc32c::crc32c(task.as_str().as_bytes())
}

/// The state of a node's tasks, as its netd-run sees it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Answer {
    /// Some task has a process, or a result that waits for netd.
    pub has_tasks: bool,
    /// netd-run is stopping.
    pub is_last: bool,
    /// The [`digest`] of each task without a process.
    pub ended: Vec<u32>,
}

impl Answer {
    pub fn encode(&self, nonce: Nonce) -> Vec<u8> {
        let flags = u8::from(self.has_tasks) * HAS_TASKS + u8::from(self.is_last) * IS_LAST;
        let mut bytes = [ANSWER, &nonce, &[flags]].concat();
        bytes.extend(self.ended.iter().take(MAX_ENDED).flat_map(|task| task.to_be_bytes()));
        bytes
    }

    /// Returns `None` if `bytes` is not an answer.
    pub fn decode(bytes: &[u8]) -> Option<(Nonce, Answer)> {
        let (nonce, rest) = bytes.strip_prefix(ANSWER)?.split_first_chunk()?;
        let (flags, tasks) = rest.split_first()?;
        let answer = Answer {
            has_tasks: flags & HAS_TASKS != 0,
            is_last: flags & IS_LAST != 0,
            ended: tasks.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect(),
        };
        Some((*nonce, answer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bytes_of_an_answer_stay_the_same() {
        let answer = Answer {
            has_tasks: true,
            is_last: true,
            ended: vec![0x0102_0304],
        };
        let bytes = b"netd!\x01abcdefgh\x03\x01\x02\x03\x04";
        assert_eq!(answer.encode(*b"abcdefgh"), bytes);
        assert_eq!(Answer::decode(bytes), Some((*b"abcdefgh", answer)));
        assert!((0..15).all(|length| Answer::decode(&bytes[..length]).is_none()));
    }
}
