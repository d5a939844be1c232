//! Flags of `service create` and `update` that decide on which nodes the tasks run, and the parsers of
//! their values.

use clap::Args;
use model::{
    ApiError, Name, NodeId, ServiceSpec,
    spec::{Mode, Strategy},
    units,
};

use crate::bad_argument::BadArgument;

#[derive(Debug, Args)]
#[command(next_help_heading = "Placement")]
pub(super) struct PlacementFlags {
    /// Run one task on every eligible node, instead of --replicas; --global=false switches back.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    global: Option<bool>,
    /// Run only on nodes that match, e.g. node.labels.zone==a, node.hostname!=db*, node.role==worker,
    /// node.address==10.0.0.0/8, node.platform.arch==/x86.*/; may be repeated, and all must match; '' clears the list.
    #[arg(long, value_name = "KEY==VALUE", value_parser = parse_constraint)]
    constraint: Vec<String>,
    /// Run only on nodes that have a task of the named service; may be repeated; '' clears the list.
    #[arg(long, value_name = "SERVICE", value_parser = parse_service)]
    near: Vec<Option<Name>>,
    /// Run only on nodes that have no task of the named service; the service's own name means one task per node; may be
    /// repeated; '' clears the list.
    #[arg(long, value_name = "SERVICE", value_parser = parse_service)]
    apart: Vec<Option<Name>>,
    /// Place tasks only after the named service is placed; may be repeated; '' clears the list.
    #[arg(long, value_name = "SERVICE", value_parser = parse_service)]
    after: Vec<Option<Name>>,
    /// Spread tasks evenly over the values of a node label, e.g. zone or node.hostname; may be repeated, in order of
    /// priority; '' clears the list.
    #[arg(long, value_name = "LABEL")]
    spread: Vec<String>,
    /// How to choose a node: spread (the emptiest), binpack (the fullest with room) or random; default: spread.
    #[arg(long, value_name = "NAME", value_parser = parse_strategy)]
    strategy: Option<Strategy>,
    /// Maximum number of this service's tasks on one node; 0: no limit.
    #[arg(long, value_name = "N")]
    max_per_node: Option<u32>,
    /// CPUs to reserve for each task during placement, e.g. 0.5; 0: none.
    ///
    /// A reservation does not limit the task; --limit-cpu does.
    #[arg(long, value_name = "CPUS", value_parser = parse_cpus)]
    reserve_cpu: Option<u64>,
    /// Memory to reserve for each task during placement, e.g. 512M or 2G; 0: none.
    ///
    /// A reservation does not limit the task; --limit-memory does.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    reserve_memory: Option<u64>,
    /// Amount of the engine's node-generic-resources to reserve for each container, e.g. gpu=1; may be repeated; 0: none.
    #[arg(long, alias = "generic-resource-add", value_name = "KIND=N", value_parser = parse_generic_resource)]
    generic_resource: Vec<(String, u64)>,
    /// Place tasks as Swarm does: values of constraints match in any case, and limits exclude no small machine.
    ///
    /// Services of stacks and of Docker's API have this setting.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    swarm_placement: Option<bool>,
}

fn parse_generic_resource(text: &str) -> Result<(String, u64), BadArgument> {
    let parsed = text
        .split_once('=')
        .and_then(|(kind, count)| Some((kind.to_owned(), count.parse().ok()?)));
    parsed.ok_or_else(|| BadArgument::with_advice(text, "is not KIND=N", "use gpu=1"))
}

/// Normalises a constraint: `node.id==@2` becomes `node.id==n2`, which is the form that managers store and compare.
pub(crate) fn parse_constraint(text: &str) -> Result<String, BadArgument> {
    let Some(rest) = text.trim_start().strip_prefix("node.id") else {
        return Ok(text.to_owned());
    };
    let rest = rest.trim_start();
    let (op, value) = match rest.split_at_checked(2) {
        Some((op @ ("==" | "!="), value)) => (op, value.trim()),
        _ => return Ok(text.to_owned()),
    };

    match value.parse::<NodeId>() {
        Ok(id) => Ok(format!("node.id{op}{}", id.plain())),
        // An empty value, a glob or a regular expression is left for netd to judge.
        Err(_) if value.is_empty() || value.contains(['*', '?', '/']) => Ok(text.to_owned()),
        Err(_) => Err(BadArgument::with_advice(
            value,
            "is not the id of a node",
            format!("write node.id{op}@2, or node.hostname{op}{value}"),
        )),
    }
}

/// Parses a service name; an empty one gives `None`.
fn parse_service(text: &str) -> Result<Option<Name>, BadArgument> {
    match text {
        "" => Ok(None),
        _ => Ok(Some(text.parse()?)),
    }
}

fn parse_strategy(text: &str) -> Result<Strategy, BadArgument> {
    match text {
        "spread" => Ok(Strategy::Spread),
        "binpack" => Ok(Strategy::Binpack),
        "random" => Ok(Strategy::Random),
        _ => Err(BadArgument::with_advice(
            text,
            "is not spread, binpack or random",
            "use --strategy spread",
        )),
    }
}

/// Parses `2`, `0.5` or `.25` into thousandths of a CPU.
pub(super) fn parse_cpus(text: &str) -> Result<u64, BadArgument> {
    let invalid = || BadArgument::with_advice(text, "is not a number of CPUs in thousandths", "use 0.5");
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    if fraction.len() > 3 || (whole.is_empty() && fraction.is_empty()) {
        return Err(invalid());
    }

    let number = |text: &str| match text.bytes().all(|b| b.is_ascii_digit()) {
        true if text.is_empty() => Ok(0),
        true => text.parse::<u64>().map_err(|_| invalid()),
        false => Err(invalid()),
    };
    let milli = number(whole)?.checked_mul(1000);
    let fraction = number(&format!("{fraction:0<3}"))?;
    milli.and_then(|m| m.checked_add(fraction)).ok_or_else(invalid)
}

/// Parses a size into bytes.
pub(super) fn parse_size(text: &str) -> Result<u64, BadArgument> {
    units::parse_size(text)
        .ok_or_else(|| BadArgument::with_advice(text, "is not a size", format!("use {}", units::SIZE_EXAMPLES)))
}

/// Expands the short form of `--spread`: `zone` stands for `node.labels.zone`.
pub(crate) fn spread_key(text: &str) -> String {
    if text.starts_with("node.") || text.starts_with("engine.labels.") {
        text.to_owned()
    } else {
        format!("node.labels.{text}")
    }
}

impl PlacementFlags {
    pub(super) fn is_global(&self) -> bool {
        self.global == Some(true)
    }

    /// Warns about a reservation below one megabyte: the user probably forgot the unit.
    pub(super) fn warnings(&self) -> Vec<String> {
        const MEGABYTE: u64 = 1 << 20;
        match self.reserve_memory {
            Some(n @ 1..MEGABYTE) => vec![format!(
                "--reserve-memory {n} is {n} bytes; for megabytes: --reserve-memory {n}M"
            )],
            _ => Vec::new(),
        }
    }

    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        if let Some(global) = self.global {
            spec.mode = if global { Mode::Global } else { Mode::Replicated };
        }

        // A flag that is given replaces its list. Empty values are dropped, so `''` clears it.
        let placement = &mut spec.placement;
        let non_empty = |list: &[String]| list.iter().filter(|text| !text.is_empty()).cloned().collect::<Vec<_>>();
        if !self.constraint.is_empty() {
            placement.constraints = non_empty(&self.constraint);
        }
        if !self.spread.is_empty() {
            placement.spread = non_empty(&self.spread).iter().map(|text| spread_key(text)).collect();
        }
        for (given, stored) in [
            (&self.near, &mut placement.near),
            (&self.apart, &mut placement.apart),
            (&self.after, &mut placement.after),
        ] {
            if !given.is_empty() {
                *stored = given.iter().flatten().cloned().collect();
            }
        }

        placement.strategy = self.strategy.unwrap_or(placement.strategy);
        if let Some(limit) = self.max_per_node {
            placement.max_per_node = (limit > 0).then_some(limit);
        }
        placement.reserve.cpu_milli = self.reserve_cpu.unwrap_or(placement.reserve.cpu_milli);
        placement.reserve.memory = self.reserve_memory.unwrap_or(placement.reserve.memory);

        spec.generic_resources.extend(self.generic_resource.iter().cloned());
        spec.generic_resources.retain(|_, count| *count > 0);
        spec.swarm_placement = self.swarm_placement.unwrap_or(spec.swarm_placement);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: PlacementFlags,
    }

    fn over(spec: &mut ServiceSpec, words: &[&str]) -> Result<(), String> {
        let line = Line::try_parse_from(["x"].iter().chain(words)).map_err(|e| e.to_string())?;
        line.flags.apply(spec).map_err(|e| e.to_string())
    }

    #[test]
    fn what_is_given_changes_and_the_rest_stays() {
        let mut s = ServiceSpec::default();
        over(
            &mut s,
            &[
                "--global",
                "--constraint",
                "node.labels.zone==a",
                "--constraint",
                "node.role!=manager",
                "--near",
                "db",
                "--apart",
                "web",
                "--after",
                "db",
                "--spread",
                "zone",
                "--spread",
                "node.hostname",
                "--strategy",
                "binpack",
                "--max-per-node",
                "2",
                "--reserve-cpu",
                "0.25",
                "--reserve-memory",
                "512M",
            ],
        )
        .unwrap();
        let p = s.placement.clone();
        assert_eq!((s.mode, p.strategy), (Mode::Global, Strategy::Binpack));
        assert_eq!(p.constraints, ["node.labels.zone==a", "node.role!=manager"]);
        assert_eq!(p.spread, ["node.labels.zone", "node.hostname"]);
        assert_eq!(
            (p.near[0].as_str(), p.apart[0].as_str(), p.after[0].as_str()),
            ("db", "web", "db")
        );
        assert_eq!(
            (p.max_per_node, p.reserve.cpu_milli, p.reserve.memory),
            (Some(2), 250, 512 << 20)
        );
        over(&mut s, &[]).unwrap();
        assert_eq!(s.placement, p);
        over(
            &mut s,
            &[
                "--global=false",
                "--constraint",
                "",
                "--near",
                "",
                "--spread",
                "",
                "--max-per-node",
                "0",
            ],
        )
        .unwrap();
        assert_eq!(s.mode, Mode::Replicated);
        assert!(s.placement.constraints.is_empty() && s.placement.near.is_empty() && s.placement.spread.is_empty());
        assert_eq!((s.placement.max_per_node, s.placement.after.len()), (None, 1));
    }

    #[test]
    fn ids_in_constraints() {
        for (given, stored) in [
            ("node.id==@2", "node.id==n2"),
            ("node.id != @12", "node.id!=n12"),
            ("node.id==n2", "node.id==n2"),
            ("node.id==n*", "node.id==n*"),
            ("node.hostname==n2", "node.hostname==n2"),
            ("", ""),
        ] {
            assert_eq!(parse_constraint(given).as_deref(), Ok(stored));
        }
        assert!(
            parse_constraint("node.id==beta")
                .unwrap_err()
                .to_string()
                .contains("node.hostname==beta")
        );
    }

    #[test]
    fn numbers() {
        for (text, milli) in [
            ("1", 1000),
            ("0.5", 500),
            (".25", 250),
            ("2.", 2000),
            ("0", 0),
            ("1.125", 1125),
        ] {
            assert_eq!(parse_cpus(text), Ok(milli), "{text}");
        }
        for (text, octets) in [
            ("0", 0),
            ("10", 10),
            ("1k", 1024),
            ("2GiB", 2 << 30),
            ("1.5G", 3 << 29),
            ("3mb", 3 << 20),
        ] {
            assert_eq!(parse_size(text), Ok(octets), "{text}");
        }
        for bad in ["", ".", "-1", "1.0001", "a", "1m", "99999999999999999999"] {
            assert!(parse_cpus(bad).is_err(), "{bad}");
        }
        for bad in ["", "M", "-1", "1.3", "1X", "99999999999T"] {
            assert!(parse_size(bad).is_err(), "{bad}");
        }
    }
}
