//! A worker's rule in DOCKER-USER that names Swarm's bridge, and so misses its port.
//! Each command says so, and its advice restores the guard.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::eventually;
use tests::{all_answered, by_ipvs, create_app_network, create_web, in_lab, managers::fresh, tally};

const SOON: Duration = Duration::from_secs(30);

#[test]
fn init_and_join_name_the_data_path() {
    in_lab("announced", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        n1.start_netd()?;
        n2.start_netd()?;

        let announcement = if by_ipvs() {
            "is IPVS: datapath.mode is ipvs"
        } else {
            "is eBPF: datapath.mode is ebpf"
        };
        for said in [n1.init_cluster()?, n2.join(n1, &n1.join_token()?)?.ok()?] {
            ensure!(said.stderr.contains(announcement), "{said:?}");
        }
        Ok(())
    });
}

#[test]
fn a_bypassed_rule_is_shown_with_its_replacement() {
    assert!(!by_ipvs(), "only a node with eBPF reports its rules");
    in_lab("bypass", 2, |lab| {
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        lab.form_cluster_with("")?;
        create_app_network(n1)?;
        create_web(lab, "app", 1)?;
        let rules = "iptables -N DOCKER-USER || true; iptables -I FORWARD -j DOCKER-USER
            iptables -I DOCKER-USER -o docker_gwbridge -p tcp --dport 8080 ! -s $1 -j DROP";
        n2.script(rules, &[&client.v4().to_string()])?;
        eventually("the leader to know the rule", SOON, || {
            Ok(fresh(n1, "/v1/cluster/bypassed-rules")?.contains("DOCKER-USER"))
        })?;

        let advice = "netctl service update web --allow-from SUBNET";
        let other_port = n1.netctl("service publish web 9090:80")?.ok()?;
        ensure!(!other_port.all().contains("--allow-from"), "{other_port:?}");
        for (node, line) in [
            (n1, "service publish web 8080:80"),
            (n1, "status"),
            (n2, "status"),
            (n1, "doctor"),
        ] {
            let said = node.netctl(line)?.all();
            ensure!(
                said.contains("8080/tcp on n2") && said.contains(advice) && said.contains("docker_gwbridge"),
                "{line}: {said}"
            );
        }
        let knock = format!("--to {} -n 2 --timeout-ms 2000", n2.at(8080));
        all_answered(lab.switch(), None, &knock).context("the rule holds after all")?;
        n1.sh(&advice.replace("SUBNET", &format!("{}/32", client.v4())))?.ok()?;
        all_answered(client, None, &knock)?;
        ensure!(tally(lab.switch(), None, &knock)?.ok() == 0, "a stranger still gets in");
        ensure!(!n1.netctl("status")?.all().contains("--allow-from"));
        Ok(())
    });
}
