//! Flags for a service's traffic: balancing, source addresses, allowed clients and idle timeouts.

use std::str::FromStr;

use clap::Args;
use ipnet::IpNet;
use model::{
    ApiError, Code, ServiceSpec,
    spec::{Lb, Locality, SourceIp, Sticky, Timeouts},
};

use super::duplicate_flag_error;
use crate::{bad_argument::BadArgument, context::parse_duration};

#[derive(Debug, Args)]
#[command(next_help_heading = "Load balancing")]
pub(super) struct TrafficFlags {
    #[arg(long, value_name = "SCHEDULER", help = lb_help())]
    lb: Option<Lb>,
    /// Keep new connections on their node, or among the nodes with the same value of a label, while a ready task is
    /// there; may be repeated, the nearest first; default: none.
    #[arg(long, value_name = "node|label:NAME|none")]
    prefer: Vec<String>,
    /// Keep each client address with one task, until the client has been idle for TIME (3h); default: none.
    #[arg(long, value_name = "source-ip[=TIME]|none")]
    sticky: Option<Stickiness>,
    /// Source address that tasks see on published ports: the client's (preserve) or the ingress node's (masquerade);
    /// default: preserve.
    #[arg(long, value_name = "preserve|masquerade")]
    source_ip: Option<SourceIp>,
    /// Allow only clients from this subnet or address to reach the published ports; may be repeated; default: all.
    /// Checked when a connection starts. A node's connections to itself and tasks on the service's networks are exempt.
    ///
    /// You can also separate several subnets with commas.
    #[arg(long, value_name = "CIDR|all", value_delimiter = ',')]
    allow_from: Vec<Source>,
    /// Let the tasks reach this address in 169.254.0.0/16, such as a cloud's service for credentials, or this other
    /// address of a cloud's metadata; may be repeated; default: none.
    #[arg(long, value_name = "IP|none")]
    allow_link_local: Vec<String>,
    /// Let other tasks route through these tasks or their VIP, and let these send from addresses outside the cluster,
    /// as a VPN or a router does.
    ///
    /// With =false, the nodes stop carrying forwarded packets, but forwarding stays on inside running tasks.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    gateway: Option<bool>,
    /// Let the connections to the outside leave from a floating address or from one node's own, or send them to a
    /// service with --gateway; default: none, so that each leaves from its task's node.
    ///
    /// Give one address for each family, separated by a comma. While the way is unavailable, or a family has no
    /// address, connections are refused. A change restarts no task.
    #[arg(long, value_name = "ADDRESS|SERVICE|none")]
    egress: Vec<String>,
    /// How long idle connections are tracked: tcp=TIME (default 2h4m), tcp-fin=TIME (after the first FIN; 2m) or
    /// udp=TIME (5m); =usual restores a default.
    ///
    /// With IPVS, net.netfilter.nf_conntrack_udp_timeout_stream caps the UDP timeout. A network uses the
    /// longest timeouts among its services; see netctl network inspect.
    #[arg(long, value_name = "tcp=2h,udp=5m", value_delimiter = ',')]
    idle_timeout: Vec<Timeout>,
}

fn lb_help() -> String {
    let values = Lb::ALL.map(|lb| format!("{lb} ({})", lb.summary())).join(", ");
    format!(
        "How new connections are spread over the tasks: {values}; default: {}. The label {} sets a node's weight (default 1)",
        Lb::default(),
        Lb::WEIGHT
    )
}

/// A value of `--allow-from`: `192.0.2.0/24`, `192.0.2.7` or `all`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    All,
    Net(IpNet),
}

impl FromStr for Source {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        if s == "all" {
            return Ok(Source::All);
        }

        let address = s.parse::<std::net::IpAddr>().map(IpNet::from);
        let net: IpNet = s.parse().or(address).map_err(|_| {
            BadArgument::with_advice(
                s,
                "is neither a network nor an address",
                "use --allow-from 192.0.2.0/24",
            )
        })?;
        if net.trunc() == net {
            Ok(Source::Net(net))
        } else {
            Err(BadArgument::HostBits {
                text: s.to_owned(),
                network: net.trunc(),
            })
        }
    }
}

/// The value of `--sticky`: `source-ip`, `source-ip=10m` or `none`.
#[derive(Debug, Clone, Copy)]
struct Stickiness(Option<Sticky>);

impl FromStr for Stickiness {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        Ok(Stickiness(match (s, s.strip_prefix("source-ip=")) {
            ("none", _) => None,
            ("source-ip", _) => Some(Sticky::default()),
            (_, Some(time)) => Some(Sticky {
                timeout_s: parse_seconds(time, "--sticky source-ip")?,
            }),
            _ => {
                return Err(BadArgument::with_advice(
                    s,
                    "is neither source-ip nor none",
                    "use --sticky source-ip=3h",
                ));
            }
        }))
    }
}

/// Parses the TIME of `flag=TIME`.
fn parse_seconds(time: &str, flag: &str) -> Result<u32, BadArgument> {
    let parsed = parse_duration(time)?;
    match u32::try_from(parsed.as_secs()) {
        Ok(seconds @ 1..=Timeouts::MAX) if parsed.subsec_millis() == 0 => Ok(seconds),
        _ => Err(BadArgument::with_advice(
            time,
            format!("is not whole seconds between 1 s and {} h", Timeouts::MAX / 3600),
            format!("use {flag}=2h"),
        )),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TimeoutKind {
    Tcp,
    TcpFin,
    Udp,
}

impl TimeoutKind {
    const ALL: [Self; 3] = [Self::Tcp, Self::TcpFin, Self::Udp];

    fn name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::TcpFin => "tcp-fin",
            Self::Udp => "udp",
        }
    }
}

/// A value of `--idle-timeout`, such as `tcp=15m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Timeout {
    kind: TimeoutKind,
    /// `None` restores the default.
    seconds: Option<u32>,
}

impl FromStr for Timeout {
    type Err = BadArgument;
    fn from_str(s: &str) -> Result<Self, BadArgument> {
        let (name, time) = s
            .split_once('=')
            .ok_or_else(|| BadArgument::with_advice(s, "is not KIND=TIME", "use --idle-timeout tcp=2h,udp=5m"))?;
        let Some(kind) = TimeoutKind::ALL.into_iter().find(|kind| kind.name() == name) else {
            let known = TimeoutKind::ALL.map(TimeoutKind::name).join(", ");
            return Err(BadArgument::with_advice(
                name,
                format!("is not one of {known}"),
                "use --idle-timeout tcp=2h",
            ));
        };

        if time == "usual" {
            return Ok(Timeout { kind, seconds: None });
        }
        let seconds = Some(parse_seconds(time, &format!("--idle-timeout {name}"))?);
        Ok(Timeout { kind, seconds })
    }
}

impl TrafficFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        spec.lb = self.lb.unwrap_or(spec.lb);
        spec.gateway = self.gateway.unwrap_or(spec.gateway);
        if !self.egress.is_empty() {
            let text = self.egress.join(",");
            // An unset variable in a script must not open the default way.
            if text.trim().is_empty() {
                let hint = "name an address or a service, or use --egress none";
                return Err(ApiError::new(Code::Invalid, "--egress is empty", hint));
            }
            spec.egress = model::spec::Egress::parse_or_none(&text)?;
        }
        if !self.allow_link_local.is_empty() {
            let addresses = model::link_local::parse(&self.allow_link_local.join(",")).map_err(|why| {
                ApiError::new(
                    Code::Invalid,
                    format!("--allow-link-local: {why}"),
                    format!("{}, or none", model::link_local::HINT),
                )
            })?;
            model::link_local::set(spec, &addresses);
        }

        if !self.prefer.is_empty() {
            spec.prefer = Locality::parse_list(&self.prefer.join(","))?;
        }
        spec.sticky = self.sticky.map_or(spec.sticky, |sticky| sticky.0);
        spec.source_ip = self.source_ip.unwrap_or(spec.source_ip);

        if !self.allow_from.is_empty() {
            spec.allow_from = match &*self.allow_from {
                // An empty list restricts nothing.
                [Source::All] => Default::default(),
                sources => sources.iter().map(require_subnet).collect::<Result<_, _>>()?,
            };
        }

        self.apply_idle_timeouts(&mut spec.timeouts)
    }

    fn apply_idle_timeouts(&self, timeouts: &mut Timeouts) -> Result<(), ApiError> {
        let mut given = Vec::new();
        for &Timeout { kind, seconds } in &self.idle_timeout {
            if given.contains(&kind) {
                return Err(duplicate_flag_error(&format!("--idle-timeout {}", kind.name()), "TIME"));
            }
            given.push(kind);

            match kind {
                TimeoutKind::Tcp => timeouts.tcp_s = seconds,
                TimeoutKind::TcpFin => timeouts.tcp_fin_s = seconds,
                TimeoutKind::Udp => timeouts.udp_s = seconds,
            }
        }
        Ok(())
    }
}

fn require_subnet(source: &Source) -> Result<IpNet, ApiError> {
    match source {
        Source::Net(subnet) => Ok(*subnet),
        Source::All => Err(ApiError::new(
            Code::Invalid,
            "--allow-from all cannot be combined with other sources",
            "use either --allow-from all or a list of networks",
        )),
    }
}
