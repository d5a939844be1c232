//! `netctl exec` in a container of another node.

use tests::exec::{check_all, create_web};

#[test]
#[ignore = "lane docker"]
fn a_command_runs_in_a_container() {
    tests::in_cluster("docker-exec", 2, |lab| {
        lab.trust_workers()?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_docker()?;
        n1.run(&["netd-run", "setup-docker"])?.ok()?;
        create_web(n1, n1, "--image lab:1")?;
        check_all(n2, n1)
    });
}
