//! Policy from the labels of a stack file, for containers.

use std::time::Duration;

use anyhow::{Result, ensure};

const STACK: &str = r#"
version: "3.8"
x-server: &server
  image: lab:1
  init: true
  command: [httpd, -f, -p, "80", -h, /etc]
services:
  db: {<<: *server, deploy: {labels: {netd.allow.from: "web:80"}}}
  web: *server
  blog: *server
networks:
  default: {labels: {netd.policy.in: audit}}
"#;

#[test]
fn a_stack_file_closes_its_network() {
    tests::in_lab("policy-stack", 1, |lab| {
        tests::containers::form_docker_cluster(lab, false)?;
        let n1 = lab.host("n1")?;
        let deploy = |text: &str| {
            let file = n1.folder().join("stack.yml");
            std::fs::write(&file, text)?;
            n1.netctl(&format!(
                "stack deploy --resolve-image never -c {} shop",
                file.display()
            ))
        };
        let reaches = |client: &str| -> Result<bool> {
            let line =
                format!("docker exec $(docker ps -qf name=shop_{client}) timeout 2 wget -qO- http://db/passwd || true");
            Ok(n1.script(&line, &[])?.stdout.contains("root:"))
        };
        let passes = |client| lab::eventually("an answer of db", Duration::from_secs(30), || reaches(client));
        let refusal = deploy(&STACK.replace("web:80", "web:eighty"))?.all();
        ensure!(
            refusal.contains("eighty") && !n1.netctl("network ls")?.stdout.contains("shop"),
            "{refusal}"
        );

        deploy(STACK)?.ok()?;
        passes("blog")?;
        let learnt = n1.netctl("policy learn --labels")?.ok()?.stdout;
        ensure!(
            learnt.contains("  db:") && learnt.contains(r#"netd.allow.from: "web:80, blog:80""#),
            "{learnt}"
        );
        for text in [&STACK.replace("audit", "enforce"), STACK] {
            deploy(text)?.ok()?;
            passes("web")?;
            ensure!(!reaches("blog")?, "blog reaches db");
        }
        Ok(())
    });
}
