//! Prepares a new cluster in memory, for `netctl cluster init`: its id, its secrets, the founding manager's
//! certificate, and the first log entries.

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use cluster::{
    settings::NewCluster,
    state::{Command, InitCluster, NewNode, Secret, wall_clock},
};
use ipnet::{IpNet, Ipv6Net};
use model::{
    ApiError, NetworkSpec, NodeId,
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::Role,
};
use netd_identity::{ClusterSecrets, Credentials, Csr, NodeKey, Subject, UnlockKey};
use netd_util::clock::unix_ms;

/// What the founding manager needs to create its log.
pub struct FirstCommand {
    /// The first entries of the log. No part of the node starts before all are applied, so an encrypted cluster never
    /// opens the plain tunnel, whose port WireGuard needs.
    pub commands: Vec<Command>,
    /// The key that unlocks the managers' disks, if the setting `autolock` is on.
    pub unlock: Option<UnlockKey>,
}

/// Prepares a new cluster without writing anything. `avoid` lists the subnets that its networks must not overlap.
pub fn prepare_cluster(
    hostname: &str,
    key: &NodeKey,
    rpc: SocketAddr,
    NewCluster { mut settings, fields }: NewCluster,
    avoid: BTreeSet<IpNet>,
) -> Result<(Credentials, FirstCommand), ApiError> {
    let id: [u8; 16] = netd_identity::random()?;
    let cluster = data_encoding::HEXLOWER.encode(&id);
    let mut secrets = ClusterSecrets::create(&cluster)?;
    if settings.autolock {
        secrets.unlock = Some(UnlockKey::create()?);
    }

    // The log gives ids from 1 on, so the founder's is known.
    let node = NodeId(1);
    let subject = Subject {
        cluster: cluster.clone(),
        node,
        role: Role::Manager,
    };
    let lifetime = Duration::from_millis(settings.cert_expiry_ms);
    let issued = secrets.ca.sign(&Csr::parse(&key.csr(hostname)?)?, &subject, lifetime)?;
    let credentials = Credentials {
        cluster: cluster.clone(),
        node,
        role: Role::Manager,
        certificate: issued.certificate,
        ca: issued.ca,
        issuer: issued.issuer,
        gossip: secrets.gossip.keys().to_vec(),
        managers: vec![rpc.to_string()],
    };

    if settings.default_addr_pool6.is_none() {
        settings.default_addr_pool6 = Some(random_ula()?);
    }
    cluster::state::check_settings(&settings)?;

    let command = InitCluster {
        cluster,
        node: NewNode {
            hostname: hostname.to_owned(),
            role: Role::Manager,
            key: key.public().to_vec(),
            rpc: Some(rpc.to_string()),
        },
        settings,
        default_network: NetworkSpec::default(),
        avoid: avoid.into_iter().collect(),
        secrets: secrets
            .to_map()?
            .into_iter()
            .filter_map(|(name, value)| Some((name, Secret(value?))))
            .chain([wall_clock(unix_ms())])
            .collect(),
    };
    let mut commands = vec![Command::InitCluster(command)];
    if fields != ClusterFields::default() {
        let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields));
        commands.push(Command::SetFields { patch, command: None });
    }
    let unlock = secrets.unlock;
    Ok((credentials, FirstCommand { commands, unlock }))
}

/// A random /48 of fd00::/8 (RFC 4193 3.2).
fn random_ula() -> Result<Ipv6Net, ApiError> {
    let global_id: [u8; 5] = netd_identity::random()?;
    let mut octets = [0u8; 16];
    octets[0] = 0xfd;
    octets[1..6].copy_from_slice(&global_id);
    Ipv6Net::new(octets.into(), 48).map_err(|e| ApiError::internal("the ULA prefix", e))
}
