//! The parts of requests and responses that all routes share: bodies, parameters, pages, errors and their schemas.

pub(crate) mod answer;
pub(crate) mod body;
pub(crate) mod labels;
pub(crate) mod node_ref;
pub(crate) mod page;
pub(crate) mod parameters;
pub(crate) mod reader;
pub(crate) mod repeatable;
pub(crate) mod signature;
pub(crate) mod upgrade;
