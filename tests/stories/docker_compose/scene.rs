//! A cluster with the image `idle`, and a project's folder that only its manager has.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, Lab, Output};
use serde_json::Value;
use tests::containers::{form_docker_cluster, in_task};

pub(super) const FOLDER: &str = "/run/project";
pub(super) const TESTDATA: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/docker/compose/testdata");
/// Ignores its arguments, and answers with `$WHO` on port 7357.
const IDLE: &str = r#"ENTRYPOINT ["/bin/sh", "-c", "trap 'exit 0' TERM; echo $WHO >/dev/shm/index.html; /bin/httpd -p 7357 -h /dev/shm; /bin/sleep 86400 & wait", "idle"]"#;

pub(super) struct Scene<'a> {
    pub(super) lab: &'a Lab,
    pub(super) manager: &'a Host,
    /// The lab's registry has it too.
    pub(super) image: String,
}

impl<'a> Scene<'a> {
    pub(super) fn new(lab: &'a Lab) -> Result<Self> {
        form_docker_cluster(lab, false)?;
        lab.host("n1")?.netctl("network rm app")?.ok()?;
        let (manager, registry) = (lab.host("n1")?, lab.client()?.start_registry()?);
        let image = format!("{registry}/idle:1");
        manager.docker_login(&registry)?;
        manager.import_image(&image, &[], &[IDLE])?;
        manager.script("docker push $1; mkdir $2", &[&image, FOLDER])?;
        Ok(Scene { lab, manager, image })
    }

    pub(super) fn write(&self, name: &str, content: &str) -> Result<()> {
        let arguments = [&format!("{FOLDER}/{name}"), content];
        self.manager.script(r#"printf %s "$2" >$1"#, &arguments).map(drop)
    }

    /// Runs a line in the project's folder. It may take long.
    pub(super) fn shell(&self, line: &str) -> Result<Output> {
        let line = format!("cd {FOLDER}; {line}");
        self.manager
            .spawn("shell", &["sh", "-c", &line])?
            .wait(Duration::from_secs(1200))
    }

    pub(super) fn deploy(&self, flags: &str) -> Result<Output> {
        self.shell(&format!(
            "netctl stack deploy --spec compose --with-registry-auth {flags}"
        ))
    }

    pub(super) fn deploy_resolved(&self, project: &Value, flags: &str) -> Result<Output> {
        let file = self.lab.folder().join("project.json");
        fs::write(&file, project.to_string())?;
        self.deploy(&format!("{flags} -c - <{}", file.display()))
    }

    pub(super) fn prints(&self, task: &str, script: &str, expected: &str) -> Result<()> {
        let printed = in_task(self.manager, task, script)?;
        ensure!(printed == expected, "{script} in {task}: {printed:?}, not {expected:?}");
        Ok(())
    }
}

pub(super) fn says(output: &Output, lines: &[&str]) -> Result<()> {
    let said = output.all();
    ensure!(
        lines.iter().all(|line| said.contains(line)),
        "not all of {lines:?} in:\n{said}"
    );
    Ok(())
}

pub(super) fn is_refused_at_once(output: &Output, words: &str) -> Result<()> {
    ensure!(
        !output.success() && !output.all().contains(" is created"),
        "{}",
        output.all()
    );
    says(output, &[words])
}
