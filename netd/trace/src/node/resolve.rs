//! Resolves a name where the client would. A task's query is a real one, so the kernel or netd may answer it.

use std::{
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
};

use dns::{extended_error, rcode, stub};
use model::{ApiError, Code, EndpointId};
use netd_agent::{Agent, dns_server};

use super::{namespace::Namespace, send::exchange};
use crate::step::{NAME_WAIT, Resolved};

const DNS_PORT: u16 = 53;
/// The response code of success (RFC 1035 4.1.1).
const NOERROR: u8 = 0;

/// Resolves `name` with the host's resolver.
pub(super) async fn on_host(name: &str, ipv6: bool) -> Resolved {
    match tokio::time::timeout(NAME_WAIT, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(addresses)) => Resolved::Records(
            addresses
                .map(|address| address.ip())
                .filter(|address| address.is_ipv6() == ipv6)
                .collect(),
        ),
        Ok(Err(e)) => Resolved::Failed(format!("the host cannot resolve {name}: {e}")),
        Err(_) => Resolved::Failed(format!(
            "the host's resolvers gave no answer for {name} within {NAME_WAIT:?}"
        )),
    }
}

/// Sends a query to netd's resolver from within a task. A failed query is `Resolved::Failed`, and no error.
pub(super) async fn in_task(agent: &Agent, task: EndpointId, name: &str, ipv6: bool) -> Result<Resolved, ApiError> {
    let kind = if ipv6 { stub::AAAA } else { stub::A };
    let invalid = || ApiError::new(Code::Invalid, format!("{name:?} is no DNS name"), "netctl service ls");
    let query = stub::encode_query(rand::random(), name, kind).ok_or_else(invalid)?;
    let server = SocketAddr::from((dns_server::ADDRESS, DNS_PORT));
    let with_edns = extended_error::enable(&query);
    let ask = move || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        Ok(exchange(&socket, server, &with_edns, NAME_WAIT))
    };

    let answer = Namespace::of_client(agent, Some(task.clone()))?.socket(ask).await?;
    let has_network_error = answer.as_deref().is_ok_and(extended_error::has_network_error);

    let failure = match answer.map(|answer| stub::parse_response(&query, &answer, kind)) {
        _ if has_network_error => "a denial, because a resolver does not respond".to_owned(),
        Ok(Some((NOERROR | rcode::NXDOMAIN, records))) => {
            let addresses = records
                .iter()
                .filter_map(|text| text.trim_matches(['[', ']']).parse().ok());
            return Ok(Resolved::Records(addresses.collect()));
        }
        Ok(Some((rcode::SERVFAIL, _))) => "SERVFAIL".to_owned(),
        Ok(Some((code, _))) => format!("the response code {code}"),
        Ok(None) => "a malformed answer".to_owned(),
        Err(e) if e.kind() == ErrorKind::WouldBlock => format!("no answer within {NAME_WAIT:?}"),
        Err(e) => return Ok(Resolved::Failed(format!("{task} cannot query {server}: {e}"))),
    };

    let upstream = upstream_servers(agent, &task).join(", ");
    Ok(Resolved::Failed(format!(
        "the query for {name} got {failure}; netd forwards foreign names to {upstream}"
    )))
}

/// The servers that the task's `--dns` names.
pub(super) fn own_servers(agent: &Agent, task: &EndpointId) -> Vec<IpAddr> {
    agent
        .endpoints()
        .all()
        .get(task)
        .map(|endpoint| endpoint.dns.clone())
        .unwrap_or_default()
}

/// The servers that netd forwards this task's queries to: its own, or else the host's.
fn upstream_servers(agent: &Agent, task: &EndpointId) -> Vec<String> {
    let mut servers = own_servers(agent, task);
    if servers.is_empty() {
        servers.extend(
            dns_server::read_resolv_conf(&agent.config.dns.resolv_conf)
                .servers
                .iter()
                .map(SocketAddr::ip),
        );
    }
    servers.iter().map(ToString::to_string).collect()
}
