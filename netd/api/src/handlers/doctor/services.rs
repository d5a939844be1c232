//! The doctor's checks `https` and `images`, which show the problems that the leader has with certificates and
//! with pushed images, and its warnings about open databases and about workers' unconfirmed addresses.

use model::api::Finding;
use netd_doctor::{Check, assign_to_node, databases};
use netd_lifecycle::ClusterMember;

use crate::handlers::leader_problems;

/// Asks the leader for its problems. The check `https` appears only if a service uses HTTPS.
pub(super) async fn examine(member: &ClusterMember) -> Vec<Finding> {
    let problems = leader_problems::read(member).await;
    let mut findings = Vec::new();

    if netd_https::has_routes(&member.intent()) {
        match &problems {
            Ok(problems) => {
                let if_none = Check::HTTPS.ok("no order has failed, and no certificate is near its end");
                findings.extend(Check::HTTPS.problems(&problems.https, if_none));
            }
            Err(e) => findings.push(Check::HTTPS.unobserved(e)),
        }
    }
    if let Ok(problems) = &problems {
        findings.extend(problems.images.iter().map(|text| Check::IMAGES.problem(text)));
    }

    for (name, service) in &member.intent().services {
        for warning in databases::open_port_warnings(name, service) {
            let (reason, fix) = model::hint::split(&warning);
            findings.push(Check::DATABASES.warning(reason, fix));
        }
    }
    for reason in cluster::address_claims::describe_unconfirmed(&member.intent()) {
        let fix =
            "if that address is not the worker's own, remove the node; otherwise let such tasks call services by name";
        findings.push(Check::WORKERS.warning(reason, fix));
    }
    for reason in super::protection::describe_uncovered_addresses(&member.intent()) {
        let fix = "if that address is not the worker's own, remove the node; otherwise add rules that name the address";
        findings.push(Check::WORKERS.warning(reason, fix));
    }

    assign_to_node(findings, &member.hostname, Some(member.me))
}
