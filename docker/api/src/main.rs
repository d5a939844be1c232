//! Docker's Engine API, with netd in Swarm's place.

fn main() {}
