//! Encryption between nodes. The story `walks` has every kind of traffic under it.

mod faults;
mod forgeries;
mod nat;
mod networks;
mod own_tunnel;
mod scene;
mod senders;
mod switch;
mod tracking;
mod waivers;
