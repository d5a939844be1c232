//! The handlers of `/v1/volumes`. The controller that carries out moves is in `netd-leader`.

pub(crate) mod copies;
pub(crate) mod drain;
pub(crate) mod moves;
pub(crate) mod release;
pub(crate) mod search;
