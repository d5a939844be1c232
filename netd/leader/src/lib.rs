//! The controllers that run on the Raft leader and need to call other nodes.
//!
//! A controller is a loop that compares the *intent*, which is the desired state in the Raft log, with what the
//! nodes report, and acts on the difference. `netd` starts each one on every node, where it waits in
//! `leading::while_leading` until that node is elected. The handlers of `netd-api` read the controllers' status.
//!
//! - [`volumes`] records which node has which volume, and moves volumes between nodes.
//! - [`https`] runs the HTTPS proxy and orders its certificates.
//! - [`images`] copies pushed images to the nodes that need them.
//! - [`addresses`] chooses the holders of the floating addresses that a job moves, and runs that job.
//! - [`task_check`] and [`network_check`] validate a service or network against the hosts before it enters the
//!   log. The API uses them for clients' requests, and the HTTPS controller for the proxy.
//! - [`stacks`] admits the deployment of a stack as a whole, and carries it out.
//! - [`admission`] has the checks of every change of a service.
//! - [`deployments`] records each stack's last deployment, so that it can be undone.
//! - [`pulls`] gets a deployment's images to the nodes before it stops any task.
//! - [`job`] runs one container to its end on a manager, for a controller that needs another program.
//!
//! Each of the first three has a module `controller` with the loop, and a module `plan` with decisions that need
//! no clock and no I/O.

pub mod addresses;
pub mod admission;
pub mod deployments;
#[cfg(test)]
mod fixtures;
pub mod https;
pub mod images;
pub mod job;
mod leading;
mod log_writes;
pub mod network_check;
pub mod pulls;
pub mod service_views;
pub mod stacks;
pub mod task_check;
pub mod volumes;
