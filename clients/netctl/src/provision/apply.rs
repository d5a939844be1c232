//! Executes the steps of a [`HostPlan`], through a root shell on the host and through the manager's socket.

use std::time::Duration;

use model::{
    ApiError, Code, NodeId,
    api::{ClusterInit, ClusterInitAnswer, RoleAnswer, RoleChange},
    intent::Role,
    reasons::program_output,
};
use netd_client::Client;

use crate::provision::{
    cluster,
    host::Host,
    options::Options,
    own_files,
    package::{Format, Package},
    plan::{HostPlan, NewCluster, Step},
    release::Release,
    shell::Shell,
    user::User,
};

const INSTALL_SCRIPT: &str = concat!(include_str!("scripts/rpm_lock.sh"), include_str!("scripts/install.sh"));
const INSTALL_ARCHIVER_SCRIPT: &str = concat!(
    include_str!("scripts/rpm_lock.sh"),
    include_str!("scripts/install_archiver.sh")
);
/// Starts the units, and prints the end of netd's journal if that fails.
const START_SCRIPT: &str =
    "if ! systemctl enable --quiet --now netd netd-run; then journalctl -u netd -n 8 -o cat; exit 1; fi";
/// Runs `setup-docker` from the directory `$1` with the flag `$3`, if any, and fails if its output contains `$2`.
const SET_UP_DOCKER_SCRIPT: &str = r#"output=$("$1/netd-run" setup-docker $3); echo "$output"
case $output in *"$2"*) exit 1 ;; esac"#;
/// Starts the units behind netd's Docker socket, and prints the end of their journal if that fails.
const DOCKER_SOCKET_SCRIPT: &str = "units='netd-docker-driver netd-docker-api.socket netd-docker-api'
if ! systemctl enable --quiet --now $units; then journalctl -u 'netd-docker-*' -n 8 -o cat; exit 1; fi";
/// Passes the token on standard input. `echo` is built into the shell, so the token appears in no process list.
const JOIN_SCRIPT: &str = r#"bin=$1 token=$2; shift 2; echo "$token" | "$bin/netctl" cluster join - "$@""#;

pub(crate) struct Applier<'a> {
    pub(crate) client: &'a Client,
    /// The release to install, which is the manager's.
    pub(crate) release: Release,
    /// The time limit for joining the cluster.
    pub(crate) timeout: Duration,
}

impl Applier<'_> {
    /// Runs the plan's steps up to the first failure. Returns the host's node id, if the plan has it or the host joins.
    pub(crate) async fn apply(
        &self,
        plan: &HostPlan,
        shell: &mut Shell,
        user: &mut dyn User,
    ) -> Result<Option<NodeId>, ApiError> {
        let mut node = plan.node;
        for step in &plan.steps {
            user.progress(&format!("{}: {step} ...", plan.host));
            let result = match step {
                Step::InstallArchiver { package_manager } => {
                    shell.run(INSTALL_ARCHIVER_SCRIPT, &[package_manager]).await.map(drop)
                }
                Step::Install {
                    package,
                    prefix,
                    package_manager,
                } => {
                    self.install(shell, package.as_ref(), prefix, package_manager.as_deref())
                        .await
                }
                Step::Start => shell.run(START_SCRIPT, &[]).await.map(drop),
                Step::SetUpDocker { bin, live_restore } => set_up_docker(shell, bin, *live_restore).await,
                Step::EnableDockerSocket => shell.run(DOCKER_SOCKET_SCRIPT, &[]).await.map(drop),
                Step::CreateCluster(cluster) => self.create_cluster(cluster).await.map(|id| node = Some(id)),
                Step::Join { bin, manager, flags } => {
                    self.join(shell, bin, *manager, flags).await.map(|id| node = Some(id))
                }
                Step::Promote(id) => self.promote(*id).await,
            };
            result
                .map_err(|e| ApiError::new(e.code, format!("{}: cannot {step}: {}", plan.host, e.message), e.hint))?;
        }
        Ok(node)
    }

    /// Uploads and installs `package`, or this host's own files if it is `None`.
    async fn install(
        &self,
        shell: &mut Shell,
        package: Option<&Package>,
        prefix: &str,
        package_manager: Option<&str>,
    ) -> Result<(), ApiError> {
        if let Some(package) = package {
            let (file, size) = package.open()?;
            shell.upload(tokio::fs::File::from_std(file), size).await?;
        } else {
            let unreadable = |e| ApiError::new(Code::Invalid, format!("cannot read {e}"), "use --package");
            let archive = own_files::pack().map_err(unreadable)?;
            shell.upload(&archive[..], archive.len() as u64).await?;
        }

        let format = package.map_or(Format::Tarball, |package| package.format);
        let arguments = [
            format.extension(),
            prefix,
            &self.release.to_string(),
            package_manager.unwrap_or_default(),
        ];
        shell.run(INSTALL_SCRIPT, &arguments).await.map(drop)
    }

    async fn create_cluster(&self, cluster: &NewCluster) -> Result<NodeId, ApiError> {
        let cluster = cluster.clone();
        let request = ClusterInit {
            advertise_addr: cluster.advertise_addr,
            listen_addr: cluster.listen_addr,
            data_path_addr: cluster.data_path_addr,
            gossip_port: cluster.gossip_port,
            announce: None,
            settings: cluster.settings,
        };
        let client = self.client.clone().with_timeout(self.timeout);
        let created: ClusterInitAnswer = client.post("/v1/cluster/init", &request).await?;
        Ok(created.node)
    }

    async fn join(&self, shell: &mut Shell, bin: &str, manager: bool, flags: &[String]) -> Result<NodeId, ApiError> {
        let invitation = cluster::token(self.client, manager).await?;
        let timeout = format!("--timeout={}ms", self.timeout.as_millis());
        let mut arguments = vec![bin, &invitation.token, &invitation.addr, &timeout];
        arguments.extend(flags.iter().map(String::as_str));
        shell.run(JOIN_SCRIPT, &arguments).await.map_err(extract_flag_hints)?;

        let id = Host::observe(shell).await?.status.and_then(|status| status.me);
        id.ok_or_else(|| {
            ApiError::new(
                Code::Unavailable,
                "its netd names no cluster",
                "run `netctl status` there",
            )
        })
    }

    pub(crate) async fn promote(&self, id: NodeId) -> Result<(), ApiError> {
        let change = RoleChange {
            role: Role::Manager,
            force: false,
        };
        let path = format!("/v1/nodes/{}/role", id.in_path());
        self.client.post::<RoleAnswer>(&path, &change).await.map(drop)
    }
}

/// Registers netd's runtime with the host's Docker, and fails if the engine is down.
///
/// `setup-docker` itself succeeds then, without a test of the runtime. Only its output tells the two cases apart.
async fn set_up_docker(shell: &mut Shell, bin: &str, live_restore: bool) -> Result<(), ApiError> {
    let flag = if live_restore { "--live-restore" } else { "" };
    let arguments = [bin, program_output::DOCKER_DOES_NOT_ANSWER, flag];
    shell.run(SET_UP_DOCKER_SCRIPT, &arguments).await.map(drop)
}

/// Turns the flags that the host suggests for its `cluster join` into hints for the command that the user typed.
fn extract_flag_hints(error: ApiError) -> ApiError {
    let known = Options::default().join_values().map(|(flag, _)| flag);
    let mut message = Vec::new();
    let mut hints = Vec::new();
    for line in error.message.lines() {
        let suggestion = program_output::suggested_join_arguments(line).unwrap_or_default();
        let words = Vec::from_iter(suggestion.split(' '));
        let flags = words.windows(2).filter(|pair| known.contains(&pair[0]));
        let flags = Vec::from_iter(flags.map(|pair| pair.join(" ")));
        if flags.is_empty() {
            message.push(line);
        } else {
            hints.extend(flags);
        }
    }
    ApiError::new(error.code, message.join("\n"), hints.join("\n"))
}
