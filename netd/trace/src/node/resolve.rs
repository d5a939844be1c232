//! Resolves a name where the client would. A task's query is a real one, so the kernel or netd may answer it.

use std::{
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr, UdpSocket},
};

use dns::{rcode, stub};
use model::{ApiError, Code, EndpointId};
use netd_agent::{Agent, dns_server};

use super::{namespace::Namespace, send::exchange};
use crate::step::{NAME_WAIT, Resolved};

pub(super) async fn on_host(name: &str, ipv6: bool) -> Resolved {
    match tokio::time::timeout(NAME_WAIT, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(all)) => Resolved::Records(all.map(|a| a.ip()).filter(|a| a.is_ipv6() == ipv6).collect()),
        Ok(Err(e)) => Resolved::Failed(format!("the host cannot resolve {name}: {e}")),
        Err(_) => Resolved::Failed(format!(
            "the host's resolvers gave no answer for {name} within {NAME_WAIT:?}"
        )),
    }
}

pub(super) async fn in_task(agent: &Agent, task: EndpointId, name: &str, ipv6: bool) -> Result<Resolved, ApiError> {
    let kind = if ipv6 { stub::AAAA } else { stub::A };
    let invalid = || ApiError::new(Code::Invalid, format!("{name:?} is no DNS name"), "netctl service ls");
    let query = stub::query(rand::random(), name, kind).ok_or_else(invalid)?;
    let server = SocketAddr::from((dns_server::ADDRESS, 53));
    let ask = move || {
        let answer = exchange(&UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?, server, &query, NAME_WAIT);
        Ok(answer.map(|answer| stub::records(&query, &answer, kind)))
    };
    let what = match Namespace::of_client(agent, Some(task.clone()))?.socket(ask).await? {
        Ok(Some((0 | rcode::NXDOMAIN, records))) => {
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
    let upstream = upstream(agent, &task).join(", ");
    Ok(Resolved::Failed(format!(
        "the query for {name} got {what}; netd forwards foreign names to {upstream}"
    )))
}

fn upstream(agent: &Agent, task: &EndpointId) -> Vec<String> {
    let mut servers = agent
        .endpoints()
        .all()
        .get(task)
        .map(|e| e.dns.clone())
        .unwrap_or_default();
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
