//! Runs a script of `browser/` on a node, and causes the faults that it asks for.

use std::{
    fs,
    path::PathBuf,
    process::Command,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use lab::{Engine, Host, Lab};

use super::server;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/stories/page/browser");
const MODULES: [&str; 2] = ["playwright-core@1.66.1", "axe-core@4.14.1"];
const LIMIT: Duration = Duration::from_secs(900);

pub(crate) fn run(lab: &Lab, node: &Host, script: &str) -> Result<()> {
    let modules = format!("NODE_PATH={}", modules()?.display());
    let (mut server, link) = server::start(node, "ui", &[])?;
    let (script, log) = (format!("{SCRIPTS}/{script}"), server.log().display().to_string());
    let mut browser = node.spawn(
        "browser",
        &["env", &modules, "TMPDIR=/run", "node", &script, &link, &log],
    )?;
    let (start, mut caused) = (Instant::now(), 0);
    while browser.ended().is_none() {
        ensure!(start.elapsed() < LIMIT, "the script hangs: {}", browser.output());
        for fault in browser
            .output()
            .lines()
            .filter_map(|line| line.strip_prefix("lab: "))
            .skip(caused)
        {
            match fault.split_once(' ') {
                Some(("kill-netd", host)) => lab.host(host)?.kill_netd()?,
                Some(("start-netd", host)) => lab.host(host)?.begin_netd()?,
                Some(("cut", host)) => lab.host(host)?.cut()?,
                Some(("kill", "ui")) => server.kill(),
                _ => bail!("the script asks for the unknown fault {fault:?}"),
            }
            caused += 1;
        }
        sleep(Duration::from_millis(100));
    }
    ensure!(browser.ended() == Some(0), "{}", browser.output());
    println!("{}", browser.output());
    Ok(())
}

/// Installs [`MODULES`] into the lab's cache, once.
fn modules() -> Result<PathBuf> {
    let folder = Engine::V20.folder().with_file_name(MODULES.join("+"));
    fs::create_dir_all(&folder)?;
    let lock = fs::File::open(&folder)?;
    lock.lock()?;
    // npm writes this file last.
    if !folder.join("package-lock.json").exists() {
        let install = ["install", "--ignore-scripts", "--no-audit", "--prefix"];
        let npm = Command::new("npm").args(install).arg(&folder).args(MODULES).output();
        let npm = npm.context("running npm; try: apt-get install npm chromium")?;
        ensure!(
            npm.status.success(),
            "npm install: {}",
            String::from_utf8_lossy(&npm.stderr)
        );
    }
    Ok(folder.join("node_modules"))
}
