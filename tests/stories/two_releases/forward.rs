//! `netctl forward` reaches a task on a node of the other release.

use tests::forward::start;
use tests::in_lab;

use super::form;

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn each_release_forwards_to_a_task_of_the_other() {
    in_lab("old-forward", 3, |lab| {
        form(lab, &["n3"], 2)?;
        let n1 = lab.host("n1")?;
        lab.trust_workers()?;

        for (client, home, port) in [("n1", "n3", 8081), ("n3", "n1", 8082)] {
            let server = format!(
                "--network app --constraint node.hostname=={home} -- {} serve",
                n1.tool()
            );
            n1.netctl(&format!("service create on-{home} {server}"))?.ok()?;

            let client = lab.host(client)?;
            let _forward = start(client, &format!("{port}:on-{home}:80"))?;
            client.sh(&format!("curl -sS http://localhost:{port}/"))?.ok()?;
        }
        Ok(())
    });
}
