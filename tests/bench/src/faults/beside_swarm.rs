//! A task on n2 asks a service on three nodes while n3 is half alive: with netd, and at the same time with a real Swarm.
//!
//! The service has no VIP, since Swarm's would need IPVS. The client looks its name up for each request.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, anyhow};
use lab::{Engine, Lab, Options, eventually};
use tests::containers::form_docker_cluster;
use tests::half_alive::{HalfFault, Requests, TRY_LIMIT, status_names};
use tests::swarm::{form_swarm, publish_image};

use crate::figure::Figure;

/// Also the figure for a recovery or a report that never came.
const WATCHED: Duration = Duration::from_secs(40);

/// In seconds from the start of the fault.
struct Outcome {
    last_failure: f64,
    named: f64,
}

pub(super) fn run(programs: &Path) -> Result<Vec<Figure>> {
    xtask::engines::ensure(&Engine::ALL)?;
    let mut figures = Vec::new();
    // The others act on netd's own files or program. The storm prints their times.
    let common = HalfFault::ALL.into_iter().filter(|fault| {
        !matches!(
            fault,
            HalfFault::ClockStep(_) | HalfFault::LockedManager | HalfFault::Clone
        )
    });
    for fault in common {
        let (own, swarm) = std::thread::scope(|scope| {
            let swarm = scope.spawn(|| measure(programs, fault, true));
            anyhow::Ok((
                measure(programs, fault, false)?,
                swarm.join().map_err(|_| anyhow!("Swarm's side panicked"))??,
            ))
        })?;
        for (what, own, swarm) in [
            ("failing", own.last_failure, swarm.last_failure),
            ("unnamed", own.named, swarm.named),
        ] {
            eprintln!("{fault:?}, {what}: netd {own:.1} s, Swarm {swarm:.1} s");
            // The ratio needs times above 0. A try begins every 0.02 s.
            figures.extend(Figure::of_costs(
                "faults",
                format!("{fault:?}_{what}"),
                "swarm",
                "s",
                &[(own.max(0.02), swarm.max(0.02))],
            ));
        }
    }
    Ok(figures)
}

fn deploy(lab: &Lab, is_swarm: bool) -> Result<()> {
    let n1 = lab.host("n1")?;
    let (create, image) = if is_swarm {
        form_swarm(lab)?;
        n1.docker("network create -d overlay app")?.ok()?;
        (
            "docker service create --with-registry-auth -q --name",
            publish_image(lab)?,
        )
    } else {
        form_docker_cluster(lab, false)?;
        ("netctl service create", "--image lab:1 --".to_owned())
    };
    for service in ["web --replicas 3", "asker --constraint node.hostname==n2"] {
        n1.sh(&format!(
            "{create} {service} --network app --endpoint-mode dnsrr {image} lab-tool serve --port 80"
        ))?
        .ok()?;
    }
    Ok(())
}

fn measure(programs: &Path, fault: HalfFault, is_swarm: bool) -> Result<Outcome> {
    let lab = Lab::new(
        if is_swarm { "faults-swarm" } else { "faults" },
        Options::new(3, 1, programs),
    )?;
    let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
    deploy(&lab, is_swarm)?;
    let pid = n2
        .script("docker inspect -f '{{.State.Pid}}' $(docker ps -q -f name=asker)", &[])?
        .stdout;
    let web = ["web:80".to_owned()];
    let mut requests = Requests::start_strict(n2, Some(&format!("/proc/{}/ns/net", pid.trim())), &web)?;
    eventually("requests to succeed", WATCHED, || {
        Ok(requests.age() > requests.last_failure(&web)?.unwrap_or_default() + 2 * TRY_LIMIT)
    })?;
    let _fault = fault.begin(&lab, n3, n2)?;
    let (began, mut named) = (requests.age(), None);
    // A node that cannot follow the cluster shows that only once something changes.
    n1.sh(if is_swarm {
        "docker node update --label-add a=b n3"
    } else {
        "netctl node update -d --label-add a=b n3"
    })?
    .ok()?;
    while requests.age() < began + WATCHED + TRY_LIMIT {
        let is_named = || {
            if is_swarm {
                Ok(!n1.docker("node ls -f name=n3")?.ok()?.stdout.contains("Ready"))
            } else {
                status_names(n1, n3)
            }
        };
        if named.is_none() && is_named()? {
            named = Some(requests.age() - began);
        }
        std::thread::sleep(Duration::from_millis(500));
    }
    let last_failure = requests.last_failure(&web)?.unwrap_or_default().saturating_sub(began);
    Ok(Outcome {
        last_failure: last_failure.min(WATCHED).as_secs_f64(),
        named: named.unwrap_or(WATCHED).as_secs_f64(),
    })
}
