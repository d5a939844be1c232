//! A job of Nomad's driver `docker` on a network of netd.

use std::{fs, time::Duration};

use anyhow::{Context, ensure};
use lab::{Host, Lab, Process, Tool, eventually};
use tests::{create_app_network, in_cluster, known, no_problems};

use super::{DIST, answered_by};
use crate::cni::plugin::{LIMIT, has_endpoints};

const START: Duration = Duration::from_secs(90);

/// `$1` has the conflist, and `$2` is Nomad. It sends CHECK only if a plug-in `bridge` reports 1.3 or later.
const INSTALL: &str = r#"
mount -t tmpfs tmpfs /opt
mkdir -p /opt/cni/bin /opt/cni/config
ln -s "$(command -v netd-cni)" /opt/cni/bin/
cp "$1/netd.conflist" /opt/cni/config/
ln -s "$2" /usr/local/bin/nomad
printf '#!/bin/sh\necho v1.3.0\n' > /opt/cni/bin/bridge
chmod +x /opt/cni/bin/bridge
"#;

/// The list of fingerprinters leaves out those that ask a cloud's metadata service, Consul or Vault.
const AGENT: &str = r#"
data_dir = "/opt/nomad"
bind_addr = "127.0.0.1"
log_level = "trace"
disable_update_check = true
disable_anonymous_signature = true
advertise {
  http = "127.0.0.1"
  rpc = "127.0.0.1"
  serf = "127.0.0.1"
}
consul {
  auto_advertise = false
  server_auto_join = false
  client_auto_join = false
}
server {
  enabled = true
  bootstrap_expect = 1
}
client {
  enabled = true
  servers = ["127.0.0.1"]
  network_interface = "eth0"
  cpu_total_compute = 2000
  options {
    "fingerprint.allowlist" = "arch,cgroup,cni,cpu,host,memory,network,nomad,plugins_cni,signal,storage"
    "driver.allowlist" = "docker"
  }
}
plugin "docker" {
  config {
    infra_image = "pause:1"
  }
}
"#;

/// The network is that of docs/reference/cni.md.
const JOB: &str = r#"
job "shop" {
  group "shop" {
    network {
      mode = "cni/app"
      port "http" {
        static = 8080
        to     = 80
      }
      cni {
        args = { NETD_SERVICE = "shop", NETD_ALIASES = "till" }
      }
    }
    task "camel" {
      driver = "docker"
      kill_timeout = "1s"
      config {
        image = "lab:1"
        args = ["lab-tool", "serve", "--task", "camel"]
      }
    }
  }
}
"#;

#[test]
#[ignore = "lane docker"]
fn the_real_nomad_runs_a_backend_and_keeps_it_while_netd_restarts() {
    in_cluster("nomad", 2, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("service create shop --network app -p 8000:80")?.ok()?;
        n1.start_docker()?;
        n1.import_image("pause:1", &[], &[r#"CMD ["sleep", "3600"]"#])?;
        n1.script(INSTALL, &[DIST, &Tool::Nomad.find()?])?;
        fs::write(n1.path_from_outside("/opt/agent.hcl"), AGENT)?;
        fs::write(n1.path_from_outside("/opt/job.hcl"), JOB)?;
        let mut agent = start_agent(n1, "nomad")?;
        agent.line("node registration complete", START)?;
        n1.sh("env -C /opt nomad job run -detach job.hcl")?.ok()?;
        agent.line("started container", START)?;
        let container = job_answers(lab)?;

        // After SIGKILL, Nomad may not have saved the group's network.
        agent.signal("SIGINT".parse()?)?;
        agent.wait(START)?;
        n1.stop_netd()?;
        let mut agent = start_agent(n1, "nomad-again")?;
        eventually("Nomad's CHECK to wait for netd", START, || {
            let script = "sleep 0.5; grep -qsz CNI_COMMAND=CHEC[K] /proc/[0-9]*/environ";
            n1.script(script, &[]).map(|_| true)
        })?;
        n1.start_netd()?;
        agent.line("passed check", START)?;
        agent.line("node registration complete", START)?;
        ensure!(
            job_answers(lab).context("after the restarts")? == container,
            "Nomad has replaced the task"
        );

        let node = n1.sh("nomad node status -self -verbose")?.ok()?.stdout;
        ensure!(node.contains("plugins.cni.version.netd-cni"), "{node}");
        n1.sh("nomad job stop -detach shop")?.ok()?;
        has_endpoints(n1, 0)?;
        no_problems(n1, LIMIT)
    });
}

fn start_agent(host: &Host, log: &str) -> anyhow::Result<Process> {
    host.spawn(
        log,
        &[
            "env",
            "-C",
            "/opt",
            "TMPDIR=/opt",
            "nomad",
            "agent",
            "-config",
            "agent.hcl",
        ],
    )
}

/// Returns the id of the task's container.
fn job_answers(lab: &Lab) -> anyhow::Result<String> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    known(lab, "shop", 1)?;
    let container = n1.docker("ps -q -f name=camel")?.ok()?.stdout;
    for name in ["shop:80", "till:80"] {
        answered_by(n1, &format!("docker exec {container}"), name, &["camel"])?;
    }
    for to in [n1.at(8080), n1.at(8080) + " --udp", n2.at(8000)] {
        answered_by(lab.client()?, "env", &to, &["camel"])?;
    }
    Ok(container)
}
