//! `netctl trace`: has netd follow one connection through the cluster, and prints a row for each *hop*,
//! that is, each step on its way.
//!
//! The first failed hop becomes the command's error.

use std::{net::Ipv6Addr, str::FromStr, time::Duration};

use clap::Args;
use model::{
    ApiError, Code, Proto,
    api::{Hop, HopState, Trace, TraceRequest},
};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    context::{Context, parse_duration},
    output::{self, Cell, Column, Format, Table, Tone, cell, column, wide},
};

/// Longer than a trace in which each step waits for a silent node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The time that netd gets to refuse a trace, before the user is asked to connect.
const PROMPT_DELAY: Duration = Duration::from_millis(300);

const EXAMPLES: &str = "\
Examples:
  netctl trace web.1 db:5432            from a task to a service
  netctl trace web.1 dns:53/udp -6
  netctl trace n2 web -o wide           from a host to its published port, with the tables that were read
  netctl trace outside n1:80            another node plays the client
  netctl trace 203.0.113.7 n1:80        waits for this client's next connection";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TraceArgs {
    /// A task, a service, a node, the word outside, or the address of a client to wait for.
    from: String,
    /// A DNS name, a task, a node or an address. The port is optional if the destination has only one.
    #[arg(value_name = "TO[:PORT][/udp]")]
    to: Destination,
    /// Use the IPv6 address of a name.
    #[arg(short = '6', long)]
    ipv6: bool,
    /// How long to wait for the answer (default 2s), or for a client (default and maximum 20s).
    #[arg(long, value_parser = parse_duration, value_name = "TIME")]
    timeout: Option<Duration>,
}

/// The argument `HOST[:PORT][/PROTO]`. An IPv6 address needs brackets only before a port.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Destination {
    host: String,
    port: Option<u16>,
    proto: Option<Proto>,
}

impl FromStr for Destination {
    type Err = BadArgument;

    fn from_str(text: &str) -> Result<Destination, BadArgument> {
        let (rest, proto) = if let Some((rest, suffix)) = text.rsplit_once('/')
            && let Ok(proto) = suffix.parse()
        {
            (rest, Some(proto))
        } else {
            (text, None)
        };

        // The last colon of a bare IPv6 address does not start a port.
        let (host, port) = match rest.rsplit_once(':') {
            Some((host, port)) if !rest.ends_with(']') && rest.parse::<Ipv6Addr>().is_err() => {
                let number = port
                    .parse()
                    .map_err(|_| BadArgument::with_advice(port, "is no port", "write web:80 or web:53/udp"))?;
                (host, Some(number))
            }
            _ => (rest, None),
        };

        let host = host.trim_matches(['[', ']']).to_owned();
        if host.is_empty() {
            return Err(BadArgument::NoDestination);
        }
        Ok(Destination { host, port, proto })
    }
}

pub(crate) async fn run(cx: &Context, args: TraceArgs) -> CommandResult {
    let request = TraceRequest {
        from: args.from,
        to: args.to.host,
        port: args.to.port,
        proto: args.to.proto,
        ipv6: args.ipv6,
        timeout_ms: args.timeout.map(|time| time.as_millis() as u64),
    };
    let client = cx.client.clone().with_timeout(REQUEST_TIMEOUT);
    let mut response = std::pin::pin!(client.post("/v1/trace", &request));
    let trace: Trace = match tokio::time::timeout(PROMPT_DELAY, &mut response).await {
        Ok(result) => result?,
        Err(_) => {
            if request.from.parse::<std::net::IpAddr>().is_ok() {
                output::stderr(&format!(
                    "note: unless {} is a task, connect from there now\n",
                    request.from
                ));
            }
            response.await?
        }
    };

    match cx.out.format {
        Format::Json => cx.out.print_object("", &trace)?,
        _ => cx.out.print_table(&table(&trace), &[])?,
    }
    match trace.hops.iter().find(|hop| hop.state == HopState::Failed) {
        Some(hop) => Err(hop_error(hop)),
        None => Ok(()),
    }
}

fn hop_label(hop: &Hop) -> String {
    if hop.policy {
        return "policy".to_owned();
    }
    if hop.egress {
        return "egress".to_owned();
    }
    format!("{:?}", hop.kind).to_lowercase()
}

fn table(trace: &Trace) -> Table {
    const COLUMNS: &[Column] = &[
        column("HOP"),
        column("NODE"),
        column("STATE"),
        column("DETAIL"),
        wide("EVIDENCE"),
    ];
    let mut table = Table::new(COLUMNS);
    for hop in &trace.hops {
        let state = match hop.state {
            HopState::Ok => Cell::toned("ok", Tone::Good),
            HopState::Unknown => Cell::toned("unknown", Tone::Warn),
            HopState::Failed => Cell::toned("FAILED", Tone::Bad),
        };
        // Prefer the short reason, which a terminal will not truncate. The error repeats the whole cause.
        let detail = hop.reason.as_ref().unwrap_or(&hop.detail);
        table.row(
            hop_label(hop),
            vec![
                cell(hop_label(hop)),
                cell(&hop.node),
                state,
                cell(detail),
                cell(hop.evidence.join(", ")),
            ],
            hop,
        );
    }
    table
}

fn hop_error(hop: &Hop) -> ApiError {
    let mut lines = vec![hop.detail.clone()];
    if !hop.policy {
        lines.extend_from_slice(&hop.evidence);
    }
    ApiError::new(Code::Degraded, lines.join("\n  "), hop.hint.clone().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations() {
        for (text, host, port, proto) in [
            ("web", "web", None, None),
            ("web/udp", "web", None, Some(Proto::Udp)),
            ("n2/web.1:53/udp", "n2/web.1", Some(53), Some(Proto::Udp)),
            ("n2/web.1", "n2/web.1", None, None),
            ("fd18::80", "fd18::80", None, None),
            ("[fd18::1]", "fd18::1", None, None),
            ("[fd18::1]:80/tcp", "fd18::1", Some(80), Some(Proto::Tcp)),
        ] {
            assert_eq!(
                text.parse(),
                Ok(Destination {
                    host: host.to_owned(),
                    port,
                    proto
                })
            );
        }
        for text in ["", ":80", "web:", "web:65536", "web:80/icmp"] {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
    }
}
