//! The pure core of membership and gossip.

pub mod facts;
pub mod membership;
pub mod nat;
pub mod node;
pub mod outage;
pub mod rows;
pub mod seal;
pub mod testing;
pub mod verdict;
