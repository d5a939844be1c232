//! Runs a pass as a list of named stages.
//!
//! `handles::stages` has the list of a pass. One of its stages runs the list of the data path in use.

use kernel::Extent;
use model::problem::Explain;

use crate::{error::KernelError, outcome::PassOutcome, pass_inputs::PassInputs};

/// An error becomes a problem of the node, and so the pass is retried.
pub(crate) type StageResult = Result<(), KernelError>;

type StageFn<H> = fn(&mut H, &mut PassInputs<'_>, &mut PassOutcome) -> StageResult;

/// One step of a pass, which works on the handles `H`.
pub(crate) struct Stage<H> {
    /// Names the stage in the log.
    name: &'static str,
    run: StageFn<H>,
    precondition: Precondition,
    is_essential: bool,
}

#[derive(Clone, Copy)]
enum Precondition {
    None,
    CurrentView,
    AppliedDatapath,
}

impl<H> Stage<H> {
    /// A stage that runs in every pass, and whose failure holds up no other stage.
    pub(crate) const fn new(name: &'static str, run: StageFn<H>) -> Self {
        Stage {
            name,
            run,
            precondition: Precondition::None,
            is_essential: false,
        }
    }

    /// The later stages of the list build on this one, so its failure ends the list.
    pub(crate) const fn essential(mut self) -> Self {
        self.is_essential = true;
        self
    }

    /// The stage removes or replaces objects, so a pass that only adds skips it.
    pub(crate) const fn needs_current_view(mut self) -> Self {
        self.precondition = Precondition::CurrentView;
        self
    }

    /// The stage needs a current view, and relies on the kernel having the data path's part of it.
    pub(crate) const fn needs_applied_datapath(mut self) -> Self {
        self.precondition = Precondition::AppliedDatapath;
        self
    }

    fn may_run(&self, pass: &PassInputs<'_>) -> bool {
        match self.precondition {
            Precondition::None => true,
            Precondition::CurrentView => pass.extent == Extent::All,
            Precondition::AppliedDatapath => pass.extent == Extent::All && pass.is_datapath_applied,
        }
    }
}

/// Runs `stages` in order, and records their failures in `outcome`. Returns `false` if an essential one has failed.
pub(crate) fn run_stages<H>(
    stages: &[Stage<H>],
    handles: &mut H,
    pass: &mut PassInputs<'_>,
    outcome: &mut PassOutcome,
) -> bool {
    for stage in stages {
        if !stage.may_run(pass) {
            continue;
        }

        let _span = tracing::debug_span!("stage", name = stage.name).entered();
        let earlier_writes = outcome.writes;
        let result = (stage.run)(handles, pass, outcome);
        if outcome.writes > earlier_writes {
            tracing::debug!(writes = outcome.writes - earlier_writes, "changed the kernel");
        }

        if let Err(error) = result {
            tracing::debug!(%error, is_essential = stage.is_essential, "failed");
            outcome.problems.push(error.explain());
            if stage.is_essential {
                return false;
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use model::problem::Problem;

    use super::*;
    use crate::pass_inputs::testing::with_empty_pass;

    /// The names of the stages that have run.
    type Trail = Vec<&'static str>;

    fn note(trail: &mut Trail, name: &'static str) -> StageResult {
        trail.push(name);
        Ok(())
    }

    fn fail(reason: &str) -> StageResult {
        Err(KernelError::NoIpvs(Problem::new(reason, "try again")))
    }

    #[test]
    fn every_failure_is_reported_and_only_an_essential_one_ends_the_list() {
        const STAGES: &[Stage<Trail>] = &[
            Stage::new("a", |_, _, _| fail("a has failed")),
            Stage::new("b", |trail: &mut Trail, _, _| note(trail, "b")).essential(),
            Stage::new("c", |_, _, _| fail("c has failed")).essential(),
            Stage::new("d", |trail, _, _| note(trail, "d")),
        ];
        with_empty_pass("failures", |pass| {
            for (length, expected_problems, is_complete) in [(2, 1, true), (4, 2, false)] {
                let mut trail = Trail::new();
                let mut outcome = PassOutcome::default();
                assert_eq!(
                    run_stages(&STAGES[..length], &mut trail, pass, &mut outcome),
                    is_complete
                );
                assert_eq!(trail, ["b"]);

                assert_eq!(outcome.problems.len(), expected_problems);
                for (problem, reason) in outcome.problems.iter().zip(["a has failed", "c has failed"]) {
                    assert!(problem.message.ends_with(reason), "{problem}");
                }
            }
        });
    }

    #[test]
    fn a_stage_runs_only_if_its_precondition_holds() {
        const STAGES: &[Stage<Trail>] = &[
            Stage::new("always", |trail, _, _| note(trail, "always")),
            Stage::new("view", |trail: &mut Trail, _, _| note(trail, "view")).needs_current_view(),
            Stage::new("path", |trail: &mut Trail, _, _| note(trail, "path")).needs_applied_datapath(),
        ];
        with_empty_pass("preconditions", |pass| {
            for (extent, is_datapath_applied, expected) in [
                (Extent::All, true, &["always", "view", "path"][..]),
                (Extent::All, false, &["always", "view"]),
                (Extent::Additions, true, &["always"]),
                (Extent::Additions, false, &["always"]),
            ] {
                pass.extent = extent;
                pass.is_datapath_applied = is_datapath_applied;
                let mut trail = Trail::new();
                assert!(run_stages(STAGES, &mut trail, pass, &mut PassOutcome::default()));
                assert_eq!(trail, expected, "{extent:?}, {is_datapath_applied}");
            }
        });
    }
}
