//! YAML as Docker's client reads it: version 1.2, with merge keys and the octal numbers of 1.1.

mod encoding;
mod lenient;
mod read;
mod scalar;
mod write;

pub(crate) use encoding::decode;
pub use read::parse;
pub(crate) use write::write;
