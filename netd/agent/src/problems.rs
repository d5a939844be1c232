//! Lists the problems of this node. The node's report to the leader and its own status both use this list.
//!
//! Most come from the register, [`netd_support::problems`]. The others follow from state that the agent keeps anyway.

use std::time::Duration;

use model::{
    EndpointId,
    problem::{Cause, Problem},
};
use netd_support::problems::Reporter;

use crate::{Agent, datapath::Reconciled};

const DISK_SPACE_INTERVAL: Duration = Duration::from_secs(10);

impl Agent {
    /// Returns this node's problems and warnings.
    pub fn problems(&self) -> Vec<Problem> {
        let intent = self.intent();
        let tasks = intent
            .tasks_on(self.me)
            .map(|(name, _, slot)| EndpointId::task(name, slot));

        let mut problems = self.problems_of_state(&self.reconciled(), tasks);
        problems.extend(self.unannounced_problems());
        problems
    }

    /// Returns the problems that follow from `pass` and from the agent's other parts, which all announce their
    /// changes. `tasks` are those that need a runner.
    pub(crate) fn problems_of_state(&self, pass: &Reconciled, tasks: impl Iterator<Item = EndpointId>) -> Vec<Problem> {
        let intent = self.intent();
        let mut problems = pass.all_problems();
        problems.extend(self.addresses().problem);
        problems.extend(self.tasks.problems(&intent, tasks));
        problems.extend(self.endpoints().address_problems(&intent, self.me));
        problems.extend(self.confinement_problems());
        problems.extend(self.names.problems());
        problems
    }

    /// Returns the problems that can change without a notice: the verdicts of probes, and those in the register.
    pub(crate) fn unannounced_problems(&self) -> Vec<Problem> {
        let mut problems = netd_gossip::verdict::own_problems(&self.intent(), &self.facts(), self.me);
        problems.extend(netd_support::problems::current());
        problems
    }
}

/// Warns while the disk of the state directory or of the log is low on space. A quiet node writes nothing, so no failed
/// write would reveal a full disk.
pub(crate) async fn watch_disk_space(agent: &Agent) {
    let reporter = Reporter::new(Cause::Disk);
    loop {
        let dirs = [agent.config.node.state_dir.clone(), agent.config.log_dir()];
        if let Ok(warning) =
            netd_support::sync::spawn_blocking(move || netd_config::disk_space::find_warning(&dirs)).await
        {
            reporter.set(warning);
        }
        tokio::time::sleep(DISK_SPACE_INTERVAL).await;
    }
}
