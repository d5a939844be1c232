//! Logs in to the hosts of `netctl setup`, and reads their state and that of the cluster. Changes nothing.

use model::{
    ApiError, Code,
    api::{AddressView, DoctorReport},
};
use netd_client::Client;

use super::plan::Observation;
use crate::provision::{
    cluster::Cluster, host::Host, login::log_in, options::Options, shell::Shell, user::User, verify::REPORT_TIMEOUT,
};

/// Returns the state, and a shell for the first host and for each further one. A host that refused the login has none.
pub(super) async fn observe(
    client: &Client,
    options: &Options,
    user: &mut dyn User,
) -> Result<(Observation, Vec<Option<Shell>>), ApiError> {
    let (first_shell, first_host) = observe_first_host(client, options, user).await?;
    let mut observed = Observation {
        first_host,
        further_hosts: Vec::new(),
        cluster: None,
        addresses: Vec::new(),
        findings: Vec::new(),
    };

    if observed.first_host.is_member() {
        let cluster = Cluster::observe(client).await?;
        if !options.destinations().is_empty() {
            cluster.check_reachable()?;
        }
        let addresses: Vec<AddressView> = client.get("/v1/addresses").await?;
        observed.addresses = addresses.iter().map(|view| view.address).collect();
        observed.cluster = Some(cluster);
    } else if observed.first_host.status.is_some() {
        user.progress(&format!("{}: check the host ...", observed.first_host.name));
        let patient_client = client.clone().with_timeout(REPORT_TIMEOUT);
        observed.findings = patient_client.get::<DoctorReport>("/v1/doctor").await?.findings;
    }

    let mut shells = vec![Some(first_shell)];
    for destination in options.destinations() {
        let (shell, host) = log_in(destination, options, user).await;
        // Users list all their hosts, including the one that they are on.
        if host.as_ref().is_ok_and(|host| host.is_same_as(&observed.first_host)) {
            continue;
        }
        shells.push(shell);
        observed.further_hosts.push((destination.to_string(), host));
    }
    Ok((observed, shells))
}

/// Opens a shell on the host of the netd that `client` talks to. It is root's unless that host needs no step.
async fn observe_first_host(
    client: &Client,
    options: &Options,
    user: &mut dyn User,
) -> Result<(Shell, Host), ApiError> {
    let Some(mut shell) = Shell::on_host_of(client.target(), "this host").await? else {
        return Err(ApiError::new(
            Code::Invalid,
            format!(
                "setup prepares the host that netd runs on, and cannot tell which host {} leads to",
                client.target()
            ),
            "run it on that host without --socket and NETD_SOCKET, or use --socket ssh://root@HOST",
        ));
    };

    let mut host = Host::observe(&mut shell).await?;
    let needs_docker_setup = !options.no_docker && host.lacks_docker_setup();
    if !host.is_member() || needs_docker_setup {
        shell.become_root(user).await?;
        // Root sees more, such as the membership in a swarm.
        host = Host::observe(&mut shell).await?;
    }
    Ok((shell, host))
}
