//! Applies the plans of several hosts, checks their nodes, and collects the results.

use model::{
    ApiError, Code, NodeId,
    api::{Finding, MemberView},
    hint::inline,
};
use serde::Serialize;

use crate::provision::{apply::Applier, plan::HostPlan, shell::Shell, user::User, verify};

/// The result of applying a plan.
#[derive(Debug, Default, Serialize)]
pub struct Outcome {
    /// The nodes that are ready, and against which no check has failed.
    pub ready: Vec<MemberView>,
    pub warnings: Vec<String>,
    pub errors: Vec<ApiError>,
}

impl Outcome {
    /// The outcome of a plan that was not applied.
    pub(crate) fn refused(refusal: ApiError) -> Outcome {
        Outcome {
            errors: vec![refusal],
            ..Outcome::default()
        }
    }

    /// Applies each host's plan through its shell, and returns their nodes. A host that fails does not stop the others.
    pub(crate) async fn apply_to_hosts(
        &mut self,
        applier: &Applier<'_>,
        hosts: impl Iterator<Item = (&HostPlan, Option<Shell>)>,
        user: &mut dyn User,
    ) -> Vec<NodeId> {
        let mut nodes = Vec::new();
        for (plan, shell) in hosts {
            // Only a blocked host has no shell.
            let Some(mut shell) = shell else { continue };
            match applier.apply(plan, &mut shell, user).await {
                Ok(node) => nodes.extend(node),
                Err(e) => self.errors.push(e),
            }
        }
        nodes
    }

    /// Waits until the nodes are ready, and records what `netctl doctor` finds on them.
    pub(crate) async fn verify(&mut self, applier: &Applier<'_>, nodes: &[NodeId], user: &mut dyn User) {
        let Applier { client, timeout, .. } = *applier;
        user.progress("check the nodes ...");
        for id in nodes {
            match verify::wait_until_ready(client, *id, timeout).await {
                Ok(member) => self.ready.push(member),
                Err(e) => self.errors.push(e),
            }
        }

        match verify::doctor_findings(client, nodes).await {
            Ok(findings) => findings.iter().for_each(|finding| self.record(finding)),
            Err(e) => {
                self.ready.clear();
                let message = format!("the nodes have joined, but cannot be checked: {}", e.message);
                self.errors.push(ApiError::new(e.code, message, "netctl doctor"));
            }
        }
    }

    /// Records a finding of `netctl doctor` as an error, which also takes its node out of `ready`, or as a warning.
    fn record(&mut self, finding: &Finding) {
        let text = format!("on {}: {}", finding.node, inline(&finding.reason, &finding.fix));
        let text = text.replace(char::is_control, " ");
        if verify::is_failure(finding) {
            self.ready.retain(|member| Some(member.id) != finding.node_id);
            let message = format!("joined, but the check `{}` fails {text}", finding.check);
            self.errors
                .push(ApiError::new(Code::Degraded, message, "netctl doctor"));
        } else {
            self.warnings.push(text);
        }
    }
}
