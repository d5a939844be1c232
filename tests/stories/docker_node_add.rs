//! `netctl node add` on hosts that run netd already. The lane `host` tests the installation and sudo.

use anyhow::{Result, ensure};
use lab::Host;
use tests::{in_lab, list_nodes, ssh::allow_ssh, start_resolver};

use crate::docker_setup::has_live_restore;

/// Runs `netctl node add`, and checks its exit code and its words.
fn add(manager: &Host, arguments: &str, succeeds: bool, texts: &[&str]) -> Result<()> {
    let output = manager.netctl(&format!("node add {arguments}"))?;
    let said = output.all();
    println!("$ netctl node add {arguments}\n{said}");
    ensure!(output.success() == succeeds && !said.contains("NETD1-"), "{said}");
    for text in texts {
        ensure!(said.contains(text), "no `{text}` in:\n{said}");
    }
    Ok(())
}

#[test]
fn the_real_sshd_admits_node_add_which_continues_after_a_failure() {
    in_lab("node-add", 3, |lab| {
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        start_resolver(lab)?;
        n1.start_docker()?;
        n2.start_docker()?;
        for node in lab.nodes() {
            node.start_netd()?;
            node.start_runner()?;
        }
        n1.init_cluster()?;
        allow_ssh(n1, &lab.nodes()[1..])?;
        n2.script(
            r#"echo 'printf "system=noise\nno newline"' >/run/ssh/home/.bashrc"#,
            &[],
        )?;

        let by_ipv6 = format!("root@{}", n3.at_v6(2222));
        add(n1, &by_ipv6, false, &["Host key verification failed", "cannot log in"])?;
        let trusting = format!("{by_ipv6} --ssh-option StrictHostKeyChecking=accept-new");
        add(n1, &trusting, false, &["Docker does not run there"])?;
        n3.init_cluster()?;
        add(n1, "root@n2 root@n3", false, &["another cluster"])?;
        n3.netctl("cluster leave --force")?.ok()?;
        add(n1, "n2 --dry-run", true, &["join as a worker", "n1:\n  set up Docker"])?;
        ensure!(list_nodes(n1)?.len() == 1);

        add(
            n1,
            "n2 --gossip-port 2222",
            false,
            &["try: netctl node add n2 --gossip-port 12222"],
        )?;
        add(n1, "n2", true, &["(n2) is a worker, and ready"])?;
        ensure!(has_live_restore(n1)? && has_live_restore(n2)?);
        let managers = ["(n2) is a manager, and ready", "(n3) is a manager, and ready"];
        add(n1, "--manager --no-docker root@n2 root@n3", true, &managers)?;
        let nothing = "Plan for n2:\n  nothing to do\nPlan for n3:\n  nothing to do\n@";
        add(n1, "--manager n2 n3", true, &[nothing])
    });
}
