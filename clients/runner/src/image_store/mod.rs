//! The two places in which this node has images: Docker's store, and netd-run's own files.

mod archives;
pub(crate) mod responses;
pub(crate) mod streams;

pub(crate) use archives::Archives;
