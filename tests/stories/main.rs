//! The end-to-end tests: clusters of the real programs, a module for each story.
//!
//! They are one program, because linking one for each story would take longer than compiling them. `cargo xtask test`
//! runs each test in a process of its own.
#![cfg(test)]
#![allow(clippy::disallowed_methods, reason = "what is promised in seconds is measured")]

mod api_changes;
mod api_reference;
mod autolock;
mod bad_input;
mod broken_labs;
mod daemon_restarts;
mod datapath_switch;
mod discovery;
mod disk_failures;
mod dns;
mod docker_all_nodes;
mod docker_api_tasks;
mod docker_deployments;
mod docker_exec;
mod docker_failures;
mod docker_fields;
mod docker_first_cluster;
mod docker_import;
mod docker_lab;
mod docker_networks;
mod docker_overlays;
mod docker_recordings;
mod docker_scenarios;
mod docker_services;
mod docker_socket;
mod docker_stacks;
mod docker_tools;
mod docker_under_load;
mod exec;
mod external_signer;
mod global_services;
mod identity;
mod ipv6_underlay;
mod ipvs;
mod join_and_leave;
mod kernel_names;
mod managers;
mod map_sizes;
mod mesh;
mod monitoring;
mod netctl_lab;
mod node_addresses;
mod node_failures;
mod objects;
mod outside_clients;
mod overlay;
mod package;
mod page;
mod placement;
mod process_tasks;
mod published_ports;
mod quorum_recovery;
mod real_packets;
mod rolling_updates;
mod runners_and_endpoints;
mod secrets_and_jobs;
mod services;
mod settings;
mod several_networks;
mod socket_access;
mod stored_formats;
mod taken_ports;
mod task_lifecycle;
mod trace;
mod traffic_options;
mod two_datapaths;
mod two_interfaces;
mod two_releases;
mod walks;
mod watches;
mod without_managers;
