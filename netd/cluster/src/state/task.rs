//! Validates the settings of a service's tasks: templates, labels, the restart policy and the health check.
//!
//! A task is a container if the service has an image, and otherwise a plain process. Containers have more fields in
//! their templates.

use std::cell::Cell;

use model::{
    BadValue, Name, ServiceSpec,
    limits::{MAX_HEALTH_RETRIES, MAX_RESTART_ATTEMPTS},
    spec::{Health, Probe, Restart, RestartScope, template},
};

use super::CommandRefusal;
use crate::{
    files::{
        MAX_GROWTH,
        template::{Term, expand, sample},
    },
    stored::RaisedLimits,
};

/// Upper limit of any duration in a task's settings.
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Upper limit of a restart's delay and window with [`RestartScope::Slot`].
const MAX_SLOT_RESTART_MS: u64 = 300 * 365 * DAY_MS;
/// Shortest time between two probes, ms.
const MIN_INTERVAL_MS: u64 = 100;
/// Maximum length of a health check's path, in bytes.
const MAX_PATH: usize = 1024;

fn invalid_value(e: BadValue) -> CommandRefusal {
    CommandRefusal::invalid(format!("{} {:?} {}", e.what, e.value, e.why), e.hint)
}

pub(super) fn check(name: &Name, spec: &ServiceSpec, limits: RaisedLimits) -> Result<(), CommandRefusal> {
    match spec.run().image {
        Some(_) => {
            check_container_templates(spec).map_err(invalid_value)?;
            check_inserted_labels(spec)?;
        }
        None => check_process_templates(name, spec).map_err(invalid_value)?,
    }
    check_labels(spec, limits.labels, limits.label_bytes)?;

    match spec.restart_scope {
        Some(RestartScope::Slot) => check_slot_restart(&spec.restart)?,
        _ => check_restart(&spec.restart)?,
    }
    spec.health.as_ref().map_or(Ok(()), check_health)
}

fn check_labels(spec: &ServiceSpec, max_labels: usize, max_bytes: usize) -> Result<(), CommandRefusal> {
    if spec.labels.len() > max_labels {
        return Err(CommandRefusal::invalid(
            format!("a service may have {max_labels} labels at most"),
            "fewer --label",
        ));
    }

    let is_label_text = |text: &str| text.len() <= max_bytes && !text.contains('\0');
    for (key, value) in &spec.labels {
        if key.is_empty() || !is_label_text(key) || !is_label_text(value) {
            return Err(CommandRefusal::invalid(
                format!("the label {key:?} has no name, more than {max_bytes} bytes, or a NUL character"),
                "--label NAME=VALUE",
            ));
        }
    }
    Ok(())
}

fn check_process_templates(name: &Name, spec: &ServiceSpec) -> Result<(), BadValue> {
    spec.env.values().try_for_each(|value| template::check(value))?;
    spec.hostname
        .iter()
        .try_for_each(|text| template::check_hostname(text, name))
}

fn check_container_templates(spec: &ServiceSpec) -> Result<(), BadValue> {
    let mounts = spec.run().mounts.iter();
    let of_mounts = mounts.flat_map(|mount| {
        mount
            .labels
            .values()
            .chain(mount.driver_options.values())
            .chain([&mount.target])
    });
    spec.env
        .values()
        .chain(of_mounts)
        .try_for_each(|text| sample(text).map(drop))?;

    let Some(text) = &spec.hostname else {
        return Ok(());
    };
    let name = sample(text)?;
    let is_valid = name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    if is_valid && (1..=template::MAX_HOSTNAME).contains(&name.len()) {
        return Ok(());
    }

    let why = "is not 1 to 64 letters, digits, hyphens, underscores and dots";
    Err(BadValue::new(
        "host name",
        text,
        why,
        "--hostname '{{.Service}}-{{.Slot}}'",
    ))
}

/// Bounds the memory of a task's expanded settings. Of all fields only labels can be long.
fn check_inserted_labels(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let all_labels_bytes = super::annotations::size_in_bytes(&spec.labels);

    // Expand each template to nothing, and add up what its terms would have inserted.
    let total = Cell::new(0_usize);
    let count = |term| {
        let bytes = match term {
            Term::Labels => all_labels_bytes,
            Term::Label(name) => spec.labels.get(&name).map_or(0, String::len),
            _ => 0,
        };
        total.set(total.get().saturating_add(bytes));
        Some(Vec::new())
    };

    let mounts = spec.run().mounts.iter();
    let of_mounts = mounts.flat_map(|mount| {
        mount
            .labels
            .values()
            .chain(mount.driver_options.values())
            .chain([&mount.source, &mount.target])
    });
    for text in spec.env.values().chain(&spec.hostname).chain(of_mounts) {
        // Other checks refuse a bad template.
        let _ = expand(text.as_bytes(), usize::MAX, count);
    }

    match total.get() {
        ..=MAX_GROWTH => Ok(()),
        bytes => Err(CommandRefusal::invalid(
            format!("the templates insert {bytes} bytes of labels, more than {MAX_GROWTH}"),
            "insert fewer or shorter labels, or use a config",
        )),
    }
}

/// Checks a restart policy against Swarm's wider limits. Old logs hold refusals of such values, so they are allowed
/// only together with `restart_scope`, which those logs lack.
fn check_slot_restart(restart: &Restart) -> Result<(), CommandRefusal> {
    if restart.delay_ms.max(restart.window_ms) > MAX_SLOT_RESTART_MS || restart.max_attempts == Some(0) {
        return Err(CommandRefusal::invalid(
            "a restart's delay or window is longer than 300 years, or the limit of restarts is 0",
            "--restart-delay 5s --restart-max-attempts 3",
        ));
    }
    Ok(())
}

fn check_restart(restart: &Restart) -> Result<(), CommandRefusal> {
    if restart.delay_ms > DAY_MS || restart.window_ms > DAY_MS {
        return Err(CommandRefusal::invalid(
            "a restart's delay or window is longer than a day",
            "--restart-delay 5s",
        ));
    }
    match restart.max_attempts {
        Some(attempts) if !(1..=MAX_RESTART_ATTEMPTS).contains(&attempts) => Err(CommandRefusal::invalid(
            format!("the limit of {attempts} restarts is outside 1 to {MAX_RESTART_ATTEMPTS}"),
            "--restart-max-attempts 3; without it there is no limit",
        )),
        _ => Ok(()),
    }
}

fn check_health(health: &Health) -> Result<(), CommandRefusal> {
    let times = [health.interval_ms, health.timeout_ms, health.start_period_ms];
    if times.iter().any(|time| *time > DAY_MS) || health.interval_ms < MIN_INTERVAL_MS || health.timeout_ms == 0 {
        return Err(CommandRefusal::invalid(
            format!(
                "the times of a health check must be at least {MIN_INTERVAL_MS} ms (interval) and 1 ms (timeout), and at most a day"
            ),
            "--health http:8080/,interval=5s,timeout=2s",
        ));
    }

    if !(1..=MAX_HEALTH_RETRIES).contains(&health.retries) {
        return Err(CommandRefusal::invalid(
            format!(
                "{} retries of a health check are outside 1 to {MAX_HEALTH_RETRIES}",
                health.retries
            ),
            "--health tcp:8080,retries=3",
        ));
    }
    check_probe(&health.probe)
}

fn check_probe(probe: &Probe) -> Result<(), CommandRefusal> {
    match probe {
        Probe::Tcp { port: 0 } | Probe::Http { port: 0, .. } => Err(CommandRefusal::invalid(
            "a health check cannot use port 0",
            "--health tcp:8080",
        )),
        Probe::Http { path, .. } if !is_http_path(path) => Err(CommandRefusal::invalid(
            format!("{path:?} is not a valid path for a health check: / and then no spaces, at most {MAX_PATH} bytes"),
            "--health http:8080/healthz",
        )),
        Probe::Command(words) if !is_command(words) => Err(CommandRefusal::invalid(
            "the command of a health check is empty, or has a NUL character",
            "--health 'cmd:test -e /run/ready'",
        )),
        Probe::Tcp { .. } | Probe::Http { .. } | Probe::Command(_) => Ok(()),
    }
}

fn is_http_path(path: &str) -> bool {
    path.starts_with('/') && path.len() <= MAX_PATH && path.bytes().all(|byte| byte.is_ascii_graphic())
}

fn is_command(words: &[String]) -> bool {
    words.first().is_some_and(|program| !program.is_empty()) && !words.iter().any(|word| word.contains('\0'))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::spec::Condition;

    use super::*;

    fn refused(change: impl FnOnce(&mut ServiceSpec)) -> Option<String> {
        let mut spec = ServiceSpec::default();
        change(&mut spec);
        let refusal = super::check(&"web".parse().unwrap(), &spec, RaisedLimits::CURRENT).err()?;
        assert!(!refusal.hint.is_empty(), "{refusal:?}");
        Some(refusal.message)
    }

    fn probe(probe: Probe) -> Option<Health> {
        Some(Health::of(probe))
    }

    #[test]
    fn what_is_sound_passes() {
        let none = refused(|s| {
            s.env.insert("A".into(), "{{.Service}}.{{.Slot}}@{{.Node}}".into());
            s.hostname = Some("{{.Service}}-{{.Slot}}".into());
            s.labels.insert("a".into(), String::new());
            s.restart = Restart {
                condition: Condition::None,
                delay_ms: DAY_MS,
                max_attempts: Some(MAX_RESTART_ATTEMPTS),
                window_ms: DAY_MS,
            };
            s.health = probe(Probe::Command(vec!["true".into()]));
        });
        assert_eq!(none, None);
        assert_eq!(refused(|s| s.health = probe(Probe::Tcp { port: 1 })), None);
    }

    #[test]
    fn what_is_not_is_refused_with_the_reason() {
        let http = |path: &str| {
            let path = path.to_owned();
            probe(Probe::Http { port: 80, path })
        };
        let with = |change: fn(&mut Health)| {
            let mut h = Health::of(Probe::Tcp { port: 80 });
            change(&mut h);
            Some(h)
        };
        type Change<'a> = Box<dyn FnOnce(&mut ServiceSpec) + 'a>;
        let table: Vec<(&str, Change<'_>)> = vec![
            (
                "unknown field",
                Box::new(|s| s.env = BTreeMap::from([("A".into(), "{{.Slut}}".into())])),
            ),
            ("unknown field", Box::new(|s| s.hostname = Some("{{.Pod}}".into()))),
            ("host name", Box::new(|s| s.hostname = Some("a_b".into()))),
            ("64", Box::new(|s| s.hostname = Some("x".repeat(65)))),
            (
                "label",
                Box::new(|s| s.labels = BTreeMap::from([(String::new(), "x".into())])),
            ),
            (
                "2048 labels",
                Box::new(|s| s.labels = (0..2049).map(|n| (n.to_string(), String::new())).collect()),
            ),
            ("a day", Box::new(|s| s.restart.delay_ms = DAY_MS + 1)),
            ("1 to 1000", Box::new(|s| s.restart.max_attempts = Some(0))),
            ("1 to 1000", Box::new(|s| s.restart.max_attempts = Some(1_001))),
            ("interval", Box::new(|s| s.health = with(|h| h.interval_ms = 99))),
            ("timeout", Box::new(|s| s.health = with(|h| h.timeout_ms = 0))),
            (
                "a day",
                Box::new(|s| s.health = with(|h| h.start_period_ms = DAY_MS + 1)),
            ),
            ("1 to 100", Box::new(|s| s.health = with(|h| h.retries = 0))),
            ("port 0", Box::new(|s| s.health = probe(Probe::Tcp { port: 0 }))),
            ("path", Box::new(|s| s.health = http("x"))),
            ("path", Box::new(|s| s.health = http("/a b"))),
            ("path", Box::new(|s| s.health = http("/a\r\nX: y"))),
            ("empty", Box::new(|s| s.health = probe(Probe::Command(Vec::new())))),
            (
                "NUL",
                Box::new(|s| s.health = probe(Probe::Command(vec!["a\0".into()]))),
            ),
        ];
        for (word, change) in table {
            let message = refused(change).expect(word);
            assert!(message.contains(word), "{word}: {message}");
        }
    }
}
