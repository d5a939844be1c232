//! `/v1/policy`: who may talk to whom. The core `policy` decides.

pub(crate) mod changes;
pub(crate) mod views;
