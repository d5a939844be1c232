//! Faults that leave a node half alive, and the means to watch what clients and operators see meanwhile.

mod faults;
mod good_day;

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Host, Process};
use model::api::NodeHealth;

pub use faults::{HalfFault, Undo, filter_at_switch, step_clock};
pub use good_day::check_suspicions_cost_nothing;

use crate::nodes::status;

/// A try that began so long ago has ended.
pub const TRY_LIMIT: Duration = Duration::from_millis(2500);

/// Requests without end, for answers that fill packets.
pub struct Requests {
    process: Process,
    began: Instant,
}

#[allow(clippy::disallowed_methods, reason = "what is promised in seconds is measured")]
impl Requests {
    /// Tries each target five times a second. `netns` is the path of a namespace on the host.
    pub fn start(host: &Host, netns: Option<&str>, targets: &[String]) -> Result<Requests> {
        Requests::start_with(host, netns, ["0.2", "2"], targets)
    }

    /// Tries 50 times a second, and gives up before TCP would repeat a lost SYN. So few failures go unnoticed.
    pub fn start_strict(host: &Host, netns: Option<&str>, targets: &[String]) -> Result<Requests> {
        Requests::start_with(host, netns, ["0.02", "0.9"], targets)
    }

    /// `seconds` has the pause between two tries, and their timeout.
    fn start_with(host: &Host, netns: Option<&str>, seconds: [&str; 2], targets: &[String]) -> Result<Requests> {
        let enter = format!("--net={}", netns.unwrap_or("/proc/self/ns/net"));
        let mut argv = vec!["nsenter", &enter, "/usr/bin/python3", "-c", include_str!("client.py")];
        argv.extend(seconds);
        argv.extend(targets.iter().map(String::as_str));
        let mut process = host.spawn("requests", &argv)?;
        process.line("ready", Duration::from_secs(30))?;
        Ok(Requests {
            process,
            began: Instant::now(),
        })
    }

    pub fn age(&self) -> Duration {
        self.began.elapsed()
    }

    /// The age at which the last failed try to one of `targets` began.
    pub fn last_failure(&mut self, targets: &[String]) -> Result<Option<Duration>> {
        let output = self.process.output();
        ensure!(self.process.ended().is_none(), "the client has ended: {output}");
        let failures = output.lines().filter_map(|line| {
            let mut words = line.split(' ');
            let (age, target) = (words.next()?.parse().ok()?, words.next()?);
            targets
                .iter()
                .any(|wanted| wanted == target)
                .then(|| Duration::from_secs_f64(age))
        });
        Ok(failures.max())
    }
}

/// Whether `netctl status` on `observer` fails, and shows `node` as unwell or in a problem.
pub fn status_names(observer: &Host, node: &Host) -> Result<bool> {
    let seen = status(observer)?;
    let is_unwell = seen
        .nodes
        .iter()
        .any(|n| n.hostname == node.name() && (n.health != NodeHealth::Ready || !n.problems.is_empty()));
    let mut problems = seen.problems.iter().chain(seen.nodes.iter().flat_map(|n| &n.problems));
    Ok((is_unwell || problems.any(|problem| problem.contains(node.name()))) && !observer.netctl("status")?.success())
}
