//! The reference plug-in `bandwidth` after netd-cni.

use anyhow::ensure;
use lab::Podman;
use serde_json::json;
use tests::{all_answered, create_app_network, in_cluster, no_problems, status};

use crate::cni::plugin::{Container, LIMIT};

#[test]
#[ignore = "lane docker"]
fn bandwidth_finds_the_veth_and_status_warns_of_its_limit() {
    in_cluster("cni-chain", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        let program = Podman::V4.folder().join("root/usr/lib/cni/bandwidth");
        Container::new(n1, "peer")?.call("ADD")?;
        for direction in ["ingress", "egress"] {
            let container = Container::new(n1, direction)?
                .key("cniVersion", json!("1.0.0"))
                .env("CNI_PATH=/opt/cni/bin")
                .mapping(&[("", 8080)]);
            let bandwidth = container
                .chained(&program, container.call("ADD")?.json()?)
                .key(&format!("{direction}Rate"), json!(8_000_000))
                .key(&format!("{direction}Burst"), json!(800_000));
            bandwidth.call("ADD")?;
            bandwidth.call("CHECK")?;
            container.call("CHECK")?;
            n1.serve_in_netns(direction, direction, &["lab-tool", "serve"])?;
            all_answered(lab.client()?, None, &format!("--to {} -n 2", n1.at(8080)))?;
            let problems = status(n1)?.problems;
            let names_it =
                |problem: &String| problem.contains(direction) && problem.contains("bypasses the rate limit");
            ensure!(problems.iter().any(names_it), "{problems:?}");
            bandwidth.call("DEL")?;
            container.call("DEL")?;
        }
        no_problems(n1, LIMIT)
    });
}
