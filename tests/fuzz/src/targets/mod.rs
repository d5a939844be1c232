//! The fuzz targets of the cores, the daemon and its clients.

mod api;
mod armor;
mod cni;
mod daemon;
mod devices;
mod dns;
mod docker_http;
mod docker_json;
mod encryption;
mod exec;
mod gossip;
mod host_files;
mod https_and_images;
mod https_traffic;
mod image_transfer;
mod labels;
mod neighbours;
mod node_state;
mod problems;
mod programs;
mod raft;
mod raft_log;
mod records;
mod rpc;
mod rules;
mod stack_file;
mod stack_request;
mod state;
mod template;
mod trace;

pub use raft::raft_kinds;

pub use daemon::FuzzTarget;

pub fn all() -> Vec<FuzzTarget> {
    let mut out = vec![
        FuzzTarget {
            name: "raft-messages",
            seeds: raft::seeds,
            open: raft::open,
        },
        FuzzTarget {
            name: "log-segment",
            seeds: raft_log::seeds,
            open: raft_log::open,
        },
        FuzzTarget {
            name: "log-snapshot",
            seeds: raft_log::snapshot_seeds,
            open: raft_log::open_snapshot,
        },
        FuzzTarget {
            name: "state-snapshot",
            seeds: state::snapshot_seeds,
            open: state::open_snapshot,
        },
        FuzzTarget {
            name: "state-commands",
            seeds: state::seeds,
            open: state::open,
        },
        FuzzTarget {
            name: "membership",
            seeds: gossip::swim_seeds,
            open: gossip::open_swim,
        },
        FuzzTarget {
            name: "row-stream",
            seeds: gossip::seeds,
            open: gossip::open,
        },
        FuzzTarget {
            name: "sealed-packet",
            seeds: gossip::sealed_seeds,
            open: gossip::open_sealed,
        },
        FuzzTarget {
            name: "dns-query",
            seeds: dns::seeds,
            open: dns::open,
        },
        FuzzTarget {
            name: "dns-upstream",
            seeds: dns::upstream_seeds,
            open: dns::open_upstream,
        },
        FuzzTarget {
            name: "dns-outline",
            seeds: dns::outline_seeds,
            open: dns::open_outline,
        },
        FuzzTarget {
            name: "exec-stream",
            seeds: exec::seeds,
            open: exec::open,
        },
        FuzzTarget {
            name: "cni",
            seeds: cni::seeds,
            open: cni::open,
        },
        FuzzTarget {
            name: "trace",
            seeds: trace::seeds,
            open: trace::open,
        },
        FuzzTarget {
            name: "neighbours",
            seeds: neighbours::seeds,
            open: neighbours::open,
        },
        FuzzTarget {
            name: "encryption",
            seeds: encryption::seeds,
            open: encryption::open,
        },
        FuzzTarget {
            name: "api-json",
            seeds: api::seeds,
            open: api::open,
        },
        FuzzTarget {
            name: "api-text",
            seeds: api::text_seeds,
            open: api::open_text,
        },
        FuzzTarget {
            name: "template",
            seeds: template::seeds,
            open: template::open,
        },
        FuzzTarget {
            name: "host-files",
            seeds: host_files::seeds,
            open: host_files::open,
        },
        FuzzTarget {
            name: "docker-request",
            seeds: docker_http::request_seeds,
            open: docker_http::open_requests,
        },
        FuzzTarget {
            name: "docker-response",
            seeds: docker_http::response_seeds,
            open: docker_http::open_response,
        },
        FuzzTarget {
            name: "docker-json",
            seeds: docker_json::seeds,
            open: docker_json::open,
        },
        FuzzTarget {
            name: "stack-file",
            seeds: stack_file::seeds,
            open: stack_file::open,
        },
        FuzzTarget {
            name: "devices",
            seeds: devices::seeds,
            open: devices::open,
        },
        FuzzTarget {
            name: "https-and-images",
            seeds: https_and_images::seeds,
            open: https_and_images::open,
        },
        FuzzTarget {
            name: "https-traffic",
            seeds: https_traffic::seeds,
            open: https_traffic::open,
        },
        FuzzTarget {
            name: "image-transfer",
            seeds: image_transfer::seeds,
            open: image_transfer::open,
        },
        FuzzTarget {
            name: "policy",
            seeds: rules::seeds,
            open: rules::open,
        },
        FuzzTarget {
            name: "labels",
            seeds: labels::seeds,
            open: labels::open,
        },
        FuzzTarget {
            name: "stored-records",
            seeds: records::seeds,
            open: records::open,
        },
        FuzzTarget {
            name: "stack-request",
            seeds: stack_request::seeds,
            open: stack_request::open,
        },
        FuzzTarget {
            name: "problems",
            seeds: problems::seeds,
            open: problems::open,
        },
        FuzzTarget {
            name: "new-hosts",
            seeds: netctl::provision::fuzz::seeds,
            open: netctl::provision::fuzz::read,
        },
        FuzzTarget {
            name: "compose-project",
            seeds: stack_file::project_seeds,
            open: stack_file::open_project,
        },
        FuzzTarget {
            name: "netctl",
            seeds: programs::netctl_seeds,
            open: netctl::fuzz::open,
        },
        FuzzTarget {
            name: "netd-run",
            seeds: programs::runner_seeds,
            open: netd_run::fuzz::open,
        },
    ];
    out.extend(daemon::all());
    out
}

/// Concatenates pieces, each with a two-byte length prefix.
fn join(pieces: &[Vec<u8>]) -> Vec<u8> {
    let mut out = Vec::new();
    for p in pieces {
        out.extend_from_slice(&u16::try_from(p.len()).unwrap_or(u16::MAX).to_be_bytes());
        out.extend_from_slice(p.get(..usize::from(u16::MAX)).unwrap_or(p));
    }
    out
}

/// Reverses [`join`]. Any remainder is the last piece.
fn pieces(mut from: &[u8]) -> Vec<&[u8]> {
    let mut out = Vec::new();
    while let Some((len, rest)) = from.split_first_chunk::<2>() {
        let (piece, rest) = rest.split_at(usize::from(u16::from_be_bytes(*len)).min(rest.len()));
        out.push(piece);
        from = rest;
    }
    out
}

/// Unwraps a result that cannot fail for the examples.
fn sure<T, E: std::fmt::Debug>(made: Result<T, E>) -> T {
    made.unwrap_or_else(|e| panic!("an example cannot be made: {e:?}"))
}
