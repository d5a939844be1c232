//! The checks `https` and `images`.

use model::api::Finding;
use netd_doctor::{Check, assign};
use netd_lifecycle::ClusterMember;

use crate::handlers::leader_problems;

pub(super) async fn examine(c: &ClusterMember) -> Vec<Finding> {
    let told = leader_problems::read(c).await;
    let mut findings = match &told {
        _ if !netd_https::has_routes(&c.intent()) => Vec::new(),
        Ok(told) => Check::HTTPS.problems(
            &told.https,
            Check::HTTPS.ok("no order has failed, and no certificate is near its end"),
        ),
        Err(e) => vec![Check::HTTPS.unobserved(e)],
    };
    findings.extend(
        told.iter()
            .flat_map(|told| &told.images)
            .map(|text| Check::IMAGES.problem(text)),
    );
    assign(findings, &c.hostname, Some(c.me))
}
