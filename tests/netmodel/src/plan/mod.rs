//! Chooses the clusters and the probes of a run. Everything here is pure, and a seed decides every choice.

mod action;
pub mod commands;
mod feature;
mod layout;
pub mod probes;
mod recipe;
mod simplify;
pub mod table;
pub mod tour;
pub mod walk;

pub use action::{Action, Signal};
pub use feature::{Feature, Features};
pub use recipe::{GATEWAY, Recipe, SERVICES};
pub use simplify::Simplification;

pub type Random = rand::rngs::SmallRng;
