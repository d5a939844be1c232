//! Small subnets and fixed addresses.

mod fixed;
mod small;
mod steps;
mod upgrade;
