//! Validates the task settings of a service.

use std::cell::Cell;

use model::{
    BadValue, Name, ServiceSpec,
    spec::{Health, Probe, Restart, RestartScope, template},
};

use super::CommandRefusal;
use crate::files::{
    MAX_GROWTH,
    template::{Term, expand, sample},
};

/// Upper limit of any duration in a task's settings.
const DAY_MS: u64 = 24 * 3600 * 1000;
/// Shortest time between two probes, ms.
const MIN_INTERVAL_MS: u64 = 100;
/// Upper limit of a health check's consecutive failures.
const MAX_RETRIES: u32 = 100;
/// Upper limit of a restart policy's attempts.
const MAX_ATTEMPTS: u32 = 1_000;
/// Maximum number of labels, and maximum bytes in a name or value.
const MAX_LABELS: (usize, usize) = (128, 4096);
/// Maximum length of a health check's path, in bytes.
const MAX_PATH: usize = 1024;

fn bad(e: BadValue) -> CommandRefusal {
    CommandRefusal::invalid(format!("{} {:?} {}", e.what, e.value, e.why), e.hint)
}

pub(super) fn check(name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    match spec.run().image {
        Some(_) => {
            container_templates(spec).map_err(bad)?;
            inserted_labels(spec)?;
        }
        None => process_templates(name, spec).map_err(bad)?,
    }
    if spec.labels.len() > MAX_LABELS.0 {
        return Err(CommandRefusal::invalid(
            format!("a service may have {} labels at most", MAX_LABELS.0),
            "fewer --label",
        ));
    }
    let text = |t: &String| t.len() <= MAX_LABELS.1 && !t.contains('\0');
    if let Some((k, _)) = spec.labels.iter().find(|(k, v)| k.is_empty() || !text(k) || !text(v)) {
        return Err(CommandRefusal::invalid(
            format!(
                "the label {k:?} has no name, more than {} bytes, or a NUL character",
                MAX_LABELS.1
            ),
            "--label NAME=VALUE",
        ));
    }
    match spec.fields.restart_scope {
        Some(RestartScope::Slot) => restart_of_slot(&spec.restart)?,
        _ => restart(&spec.restart)?,
    }
    spec.health.as_ref().map_or(Ok(()), health)
}

fn process_templates(name: &Name, spec: &ServiceSpec) -> Result<(), BadValue> {
    spec.env.values().try_for_each(|v| template::check(v))?;
    spec.hostname
        .iter()
        .try_for_each(|text| template::check_hostname(text, name))
}

fn container_templates(spec: &ServiceSpec) -> Result<(), BadValue> {
    let mounts = spec.run().mounts.iter();
    let of_mounts = mounts.flat_map(|m| m.labels.values().chain(m.driver_options.values()).chain([&m.target]));
    spec.env
        .values()
        .chain(of_mounts)
        .try_for_each(|text| sample(text).map(drop))?;
    let Some(text) = &spec.hostname else {
        return Ok(());
    };
    let name = sample(text)?;
    let sound = name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c));
    if sound && (1..=template::MAX_HOSTNAME).contains(&name.len()) {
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
fn inserted_labels(spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let all: usize = spec.labels.iter().map(|(key, value)| key.len() + value.len() + 2).sum();
    let total = Cell::new(0_usize);
    let count = |term| {
        let bytes = match term {
            Term::Labels => all,
            Term::Label(name) => spec.labels.get(&name).map_or(0, String::len),
            _ => 0,
        };
        total.set(total.get().saturating_add(bytes));
        Some(Vec::new())
    };
    let mounts = spec.run().mounts.iter();
    let of_mounts = mounts.flat_map(|m| {
        m.labels
            .values()
            .chain(m.driver_options.values())
            .chain([&m.source, &m.target])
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

/// Swarm's limits. They need a field of release 0.3, since older managers refuse such values.
fn restart_of_slot(r: &Restart) -> Result<(), CommandRefusal> {
    if r.delay_ms.max(r.window_ms) > 300 * 365 * DAY_MS || r.max_attempts == Some(0) {
        return Err(CommandRefusal::invalid(
            "a restart's delay or window is longer than 300 years, or the limit of restarts is 0",
            "--restart-delay 5s --restart-max-attempts 3",
        ));
    }
    Ok(())
}

fn restart(r: &Restart) -> Result<(), CommandRefusal> {
    if r.delay_ms > DAY_MS || r.window_ms > DAY_MS {
        return Err(CommandRefusal::invalid(
            "a restart's delay or window is longer than a day",
            "--restart-delay 5s",
        ));
    }
    match r.max_attempts {
        Some(n) if !(1..=MAX_ATTEMPTS).contains(&n) => Err(CommandRefusal::invalid(
            format!("the limit of {n} restarts is outside 1 to {MAX_ATTEMPTS}"),
            "--restart-max-attempts 3; without it there is no limit",
        )),
        _ => Ok(()),
    }
}

fn health(h: &Health) -> Result<(), CommandRefusal> {
    let times = [h.interval_ms, h.timeout_ms, h.start_period_ms];
    if times.iter().any(|t| *t > DAY_MS) || h.interval_ms < MIN_INTERVAL_MS || h.timeout_ms == 0 {
        return Err(CommandRefusal::invalid(
            format!(
                "the times of a health check must be at least {MIN_INTERVAL_MS} ms (interval) and 1 ms (timeout), and at most a day"
            ),
            "--health http:8080/,interval=5s,timeout=2s",
        ));
    }
    if !(1..=MAX_RETRIES).contains(&h.retries) {
        return Err(CommandRefusal::invalid(
            format!("{} retries of a health check are outside 1 to {MAX_RETRIES}", h.retries),
            "--health tcp:8080,retries=3",
        ));
    }
    let port = |p: u16| match p {
        0 => Err(CommandRefusal::invalid(
            "a health check cannot use port 0",
            "--health tcp:8080",
        )),
        _ => Ok(()),
    };
    match &h.probe {
        Probe::Tcp { port: p } => port(*p),
        Probe::Http { port: p, path } => {
            port(*p)?;
            let sound = path.starts_with('/') && path.len() <= MAX_PATH && path.bytes().all(|b| b.is_ascii_graphic());
            match sound {
                true => Ok(()),
                false => Err(CommandRefusal::invalid(
                    format!(
                        "{path:?} is not a valid path for a health check: / and then no spaces, at most {MAX_PATH} bytes"
                    ),
                    "--health http:8080/healthz",
                )),
            }
        }
        Probe::Command(words) => match words.first() {
            Some(w) if !w.is_empty() && !words.iter().any(|w| w.contains('\0')) => Ok(()),
            _ => Err(CommandRefusal::invalid(
                "the command of a health check is empty, or has a NUL character",
                "--health 'cmd:test -e /run/ready'",
            )),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use model::spec::Condition;

    use super::*;

    fn refused(change: impl FnOnce(&mut ServiceSpec)) -> Option<String> {
        let mut spec = ServiceSpec::default();
        change(&mut spec);
        let refusal = super::check(&"web".parse().unwrap(), &spec).err()?;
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
                max_attempts: Some(MAX_ATTEMPTS),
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
                "128 labels",
                Box::new(|s| s.labels = (0..129).map(|n| (n.to_string(), String::new())).collect()),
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
