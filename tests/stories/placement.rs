//! Where tasks go: labels, capacities, global services, drains, previews.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::eventually;
use model::api::PlacementView;
use tests::{homes, in_cluster, inspect_node, inspect_service, list_nodes};

fn names<const N: usize>(names: [&str; N]) -> BTreeSet<String> {
    names.map(str::to_owned).into()
}

#[test]
fn tasks_go_where_they_may() {
    in_cluster("placement", 3, |lab| {
        let n1 = lab.host("n1")?;
        let tool = n1.tool();

        // Nodes report their machines' properties.
        eventually("machines in the log", Duration::from_secs(20), || {
            let nodes = list_nodes(n1)?;
            Ok(nodes
                .iter()
                .all(|n| n.machine.os == "linux" && n.machine.capacity.memory > 0))
        })?;

        // An unplaceable service reports why and exits 3. It is placed as soon as a node fits.
        let web = "--constraint node.labels.zone==a --reserve-memory 1M --reserve-cpu 0.1";
        let create = format!("service create web --replicas 2 {web} --timeout 5s -- {tool} serve --port 80");
        // A node counts as unhealthy until the leader has heard of its runner.
        eventually("a preview with all nodes", Duration::from_secs(20), || {
            let preview = n1.netctl(&create.replace("--timeout", "--dry-run --timeout"))?.ok()?;
            ensure!(preview.stderr.contains("excluded 3"), "{preview:?}");
            Ok(true)
        })?;
        ensure!(
            n1.netctl("service ls -q")?.ok()?.stdout.is_empty(),
            "a preview makes nothing"
        );
        let late = n1.netctl(&create)?;
        ensure!(late.code == 3, "{late:?}");
        ensure!(
            late.stderr.contains("constraint node.labels.zone==a excluded 3") && late.stderr.contains("try:"),
            "{late:?}"
        );
        n1.netctl("node label n2 zone=a")?.ok()?;
        eventually(
            "both on n2",
            Duration::from_secs(20),
            || Ok(homes(n1)? == names(["n2"])),
        )?;
        let n2 = inspect_node(n1, "n2")?;
        ensure!(
            n2.reserved.cpu_milli == 200 && n2.reserved.memory == 2 << 20,
            "{:?}",
            n2.reserved
        );
        let free = n2.free.context("n2 has told its capacity")?;
        ensure!(free.memory + (2 << 20) == n2.machine.capacity.memory, "{n2:?}");

        // Removing a label moves the tasks.
        n1.netctl("node label n3 zone=a")?.ok()?;
        n1.netctl("node label n2 zone-")?.ok()?;
        eventually(
            "both on n3",
            Duration::from_secs(20),
            || Ok(homes(n1)? == names(["n3"])),
        )?;
        n1.netctl("node update n3 --max-tasks 2")?.ok()?;
        let full = n1.netctl("service scale web=3 --timeout 5s")?;
        ensure!(full.code != 0 && full.stderr.contains("max-tasks 1"), "{full:?}");

        // A rebalance moves as much as it may.
        n1.netctl("service scale web=2")?.ok()?;
        n1.netctl("node label n2 zone=a")?.ok()?;
        ensure!(homes(n1)? == names(["n3"]), "a node that fits moves nothing");
        let seen: PlacementView = n1
            .netctl("service rebalance web --budget 5 --dry-run -o json")?
            .json()?;
        ensure!(seen.moved == 1, "{seen:?}");
        n1.netctl("service rebalance web --budget 5")?.ok()?;
        ensure!(homes(n1)? == names(["n2", "n3"]), "{:?}", homes(n1)?);

        // A global service follows the nodes.
        n1.netctl(&format!("service create agent --global -- {tool} serve --port 81"))?
            .ok()?;
        let agent = || -> anyhow::Result<u32> {
            let s = inspect_service(n1, "agent")?;
            Ok(s.wanted)
        };
        ensure!(agent()? == 3);
        // The agent task puts n3 at its limit, so tasks with no other place would stay on n2.
        n1.netctl("node update n3 --max-tasks 0")?.ok()?;
        n1.netctl("node drain n2")?.ok()?;
        ensure!(agent()? == 2 && homes(n1)? == names(["n3"]), "n2 is drained");
        let n2 = inspect_node(n1, "n2")?;
        ensure!(n2.tasks == 0, "{n2:?}");
        n1.netctl("node activate n2")?.ok()?;
        eventually("an agent on each node", Duration::from_secs(20), || Ok(agent()? == 3))?;

        // Invalid flags are refused.
        for (flags, word) in [
            ("--constraint node.zone==a", "nothing that a node has"),
            ("--constraint node.role", "neither == nor !="),
            ("--after bad", "cannot be after itself"),
        ] {
            let no = n1.netctl(&format!("service create bad {flags} -- {tool} serve --port 82"))?;
            ensure!(
                no.code == 2 && no.stderr.contains(word) && ["try:", "hint:"].iter().any(|w| no.stderr.contains(w)),
                "{no:?}"
            );
        }
        let no = n1.netctl("node rm n1")?;
        ensure!(
            no.code == 1 && no.stderr.contains("demote"),
            "a manager is demoted first: {no:?}"
        );
        Ok(())
    });
}
