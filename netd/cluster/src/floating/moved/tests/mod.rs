mod admission;
mod plan;
mod rivals;
