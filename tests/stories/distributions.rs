//! netd's main job on a kernel without the modules that another system lacks. `lab::Distribution` has the table.
//!
//! The lane deletes those modules from Debian's Linux 6.1, and boots that with the debug programs. So it imitates
//! neither the other system's kernel version nor its user space.

use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Distribution, Host, Lab, eventually};
use model::api::{DatapathChoice, DoctorReport, DoctorVerdict};
use tests::{SERVICE, all_answered, in_lab, managers::fresh, status};

use crate::default_datapath::{
    balancing,
    scene::{Scene, TARGET_PORT},
};
use crate::unfit_hosts::refuses_to_start;

const SOON: Duration = Duration::from_secs(40);

#[test]
#[ignore = "lane distributions"]
fn two_nodes_serve_and_doctor_gives_advice_that_works() {
    in_lab("system", 2, |lab| {
        let system = Distribution::of_environment()?;
        if system.lacks("btf") {
            for node in lab.nodes() {
                node.sh("mount -t tmpfs none /sys/kernel/btf")?.ok()?;
            }
        }
        match system.datapath {
            Some(datapath) => serves(lab, system, datapath),
            None => {
                let n1 = lab.host("n1")?;
                n1.use_data_path("auto")?;
                n1.start_netd()?;
                refuses_to_start(n1, "lacks VXLAN")
            }
        }
    });
}

fn serves(lab: &Lab, system: &Distribution, datapath: &str) -> Result<()> {
    println!("step: two nodes and a service");
    tests::start_resolver(lab)?;
    let scene = Scene::new(lab)?;
    for node in lab.nodes() {
        let choice: DatapathChoice = serde_json::from_str(&fresh(node, "/v1/datapath")?)?;
        println!("{}: {}", node.name(), choice.why);
        ensure!(choice.datapath.title().eq_ignore_ascii_case(datapath), "{choice:?}");
        ensure!(!choice.why.contains("modprobe"), "the module is not there: {choice:?}");
    }
    println!("step: a name, a VIP, a published port");
    balancing::the_name_resolves_to_the_vips(&scene)?;
    balancing::the_vips_reach_both_tasks(&scene)?;
    balancing::the_port_reaches_both_tasks(&scene)?;
    a_task_reaches_itself(&scene)?;
    println!("step: a held port, doctor, a kill of netd");
    scene.n1.serve("holder", &["lab-tool", "serve", "--port", "5353"])?;
    let refusal = scene.n1.netctl(&format!("service publish {SERVICE} 5353/udp"))?;
    ensure!(
        !refusal.success() && refusal.stderr.contains("lab-tool (pid"),
        "{refusal:?}"
    );
    doctor_passes(scene.n1, system, datapath)?;
    let n2 = lab.host("n2")?;
    n2.kill_netd()?;
    n2.start_netd()?;
    n2.sees_ready(2, SOON)?;
    let writes = status(n2)?.writes;
    ensure!(
        writes.runs > 0 && writes.total == 0,
        "netd did not recognise its own objects: {writes:?}"
    );
    Ok(())
}

/// On IPVS these packets pass the action that sets a MAC, which the program's shortcut spares most others.
fn a_task_reaches_itself(scene: &Scene<'_>) -> Result<()> {
    let own: Vec<model::api::EndpointView> = serde_json::from_str(&fresh(scene.n1, "/v1/endpoints")?)?;
    let tasks = Vec::from_iter(own.iter().filter(|endpoint| endpoint.service.is_some()));
    ensure!(tasks.len() == 1, "{own:?}");
    let words = format!(
        "--to {}:{TARGET_PORT} -n 32 --rate 200 --timeout-ms 5000",
        scene.vips[0]
    );
    let seen = all_answered(scene.n1, Some(&tasks[0].netns), &words)?;
    ensure!(seen.answered.len() == 2, "{seen}");
    Ok(())
}

fn doctor_passes(manager: &Host, system: &Distribution, datapath: &str) -> Result<()> {
    eventually("status to pass", SOON, || Ok(manager.netctl("status")?.ok()?.success()))?;
    let report: DoctorReport = manager.netctl("doctor -o json")?.ok()?.json()?;
    let mut warnings = String::new();
    for finding in report
        .findings
        .iter()
        .filter(|finding| finding.verdict != DoctorVerdict::Ok)
    {
        println!("{}: {}; {}", finding.check, finding.reason, finding.fix);
        let is_futile = ["modprobe", "upgrade", "ipvs"]
            .iter()
            .any(|word| finding.fix.contains(word));
        ensure!(!is_futile, "this advice cannot work on {}: {finding:?}", system.name);
        warnings += &finding.reason;
    }
    for (module, is_used) in [("nft_socket", true), ("ip_vs_mh", datapath == "ipvs")] {
        ensure!(
            warnings.contains(module) == (is_used && system.lacks(module)),
            "{module}: {warnings}"
        );
    }
    Ok(())
}
