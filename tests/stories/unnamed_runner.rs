//! A runner that gives no name may know nothing of containers, and would run any task's command on the host as root.

use anyhow::ensure;
use model::api::Assignments;
use tests::{in_lab, managers::SETTLED};

#[test]
fn it_gets_plain_tasks_only() {
    in_lab("unnamed-runner", 1, |lab| {
        let n1 = lab.host("n1")?;
        n1.start_netd()?;
        n1.init_cluster()?;
        for service in ["a_b", "confined --user 7", "plain"] {
            n1.netctl(&format!("service create {service} --detach -- sleep 600"))?
                .ok()?;
        }
        for (query, expected) in [("", "a_b.1 plain.1"), ("&runner=netd-run", "a_b.1 confined.1 plain.1")] {
            let watch = format!(
                "curl -sN --unix-socket /run/netd/netd.sock 'http://netd/v1/watch?resource=assignments{query}' | grep --line-buffered plain.1"
            );
            let mut runner = n1.spawn(&format!("watch-{}", query.len()), &["sh", "-c", &watch])?;
            let assigned: Assignments = serde_json::from_str(&runner.line("{", SETTLED)?)?;
            let ids = Vec::from_iter(assigned.tasks.iter().map(|task| task.id.as_str()));
            ensure!(ids.join(" ") == expected, "{query}: {ids:?}");
        }
        Ok(())
    });
}
