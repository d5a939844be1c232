//! What stored data of older releases needs.

pub mod finish;
