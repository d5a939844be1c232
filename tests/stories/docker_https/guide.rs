//! The commands of docs/guides/first-site.md, with its files.

use std::fs;

use anyhow::{Context, Result, ensure};
use lab::Lab;
use tests::encryption::provide_wireguard;
use tests::https::{Pebble, import_caddy, set_names};

use super::{QUARTER, ok};

const GUIDE: &str = include_str!("../../../docs/guides/first-site.md");
const ADDRESS: &str = "198.18.0.84";

/// Each with the output below it.
fn commands() -> Vec<(&'static str, Option<&'static str>)> {
    let lines = GUIDE.lines().zip(GUIDE.lines().skip(1));
    let output = |line: &'static str| line.strip_prefix("    ").filter(|text| !text.starts_with("n1# "));
    lines
        .filter_map(|(line, next)| Some((line.strip_prefix("    n1# ")?, output(next))))
        .collect()
}

fn story(lab: &Lab) -> Result<()> {
    let (n1, pebble) = (lab.host("n1")?, Pebble::start(lab, QUARTER)?);
    tests::start_resolver(lab)?;
    lab.start_docker()?;
    for node in lab.nodes() {
        provide_wireguard(node)?;
        node.start_netd()?;
        node.start_runner()?;
        import_caddy(node)?;
    }
    tests::ssh::allow_ssh(n1, &lab.nodes()[1..])?;
    n1.docker("tag lab:1 busybox:1.37")?.ok()?;
    for host in [n1, lab.client()?] {
        set_names(host, &format!("{ADDRESS} shop.example.com"))?;
    }
    let folder = n1.folder().join("shop");
    fs::create_dir(&folder)?;
    for (language, file) in [
        ("dockerfile", "Dockerfile"),
        ("yaml", "compose.yaml"),
        ("html", "index.html"),
    ] {
        let (_, rest) = GUIDE.split_once(&format!("```{language}\n")).context(file)?;
        fs::write(folder.join(file), rest.split_once("```").context(file)?.0)?;
    }
    let setup = format!("cd {}; export CURL_CA_BUNDLE={}", folder.display(), pebble.root);
    for (command, shown) in commands() {
        let typed = command.replace("192.0.2.80", ADDRESS);
        let typed = typed.replace("netctl setup", "netctl setup --yes");
        let output = n1.script(&format!("{setup}; {typed}"), &[])?;
        println!("n1# {command}\n{}", output.all());
        ensure!(
            shown.is_none_or(|shown| output.stdout.trim() == shown),
            "{command} printed {}",
            output.stdout
        );
        if command.contains("netctl setup") {
            ok(n1, &format!("cluster update {}", pebble.settings))?;
        }
    }
    ensure!(pebble.counts() == [1, 1]);
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn the_real_caddy_serves_the_site_of_the_guide() {
    tests::in_lab("https-guide", 3, story);
}
