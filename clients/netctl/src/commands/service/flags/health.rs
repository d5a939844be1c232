//! Parses `--health`: `http:8080/healthz,interval=5s,timeout=2s,retries=3,start=10s`.

use std::str::FromStr;

use model::spec::{Health, Probe};

use crate::{bad_argument::BadArgument, context::parse_duration, timestamps::as_millis};

const HINT: &str = "use http:8080/healthz,interval=5s, tcp:5432 or 'cmd:pg_isready -q'";

/// A health check as typed: the probe, then options that override the defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HealthFlag(pub(super) Health);

impl FromStr for HealthFlag {
    type Err = BadArgument;
    fn from_str(text: &str) -> Result<Self, BadArgument> {
        // A path or command may contain commas, so strip only trailing parts that look like our options.
        let mut head = text;
        let mut options = Vec::new();
        while let Some((before, last)) = head.rsplit_once(',') {
            let Some((key, value)) = last.split_once('=').filter(|(key, _)| OPTION_KEYS.contains(key)) else {
                break;
            };
            options.push((key, value));
            head = before;
        }

        let mut health = Health::of(parse_probe(head)?);
        for (key, value) in options {
            match key {
                "interval" => health.interval_ms = as_millis(parse_duration(value)?),
                "timeout" => health.timeout_ms = as_millis(parse_duration(value)?),
                "start" => health.start_period_ms = as_millis(parse_duration(value)?),
                _ => {
                    let invalid = |_| BadArgument::Retries {
                        value: value.to_owned(),
                        advice: HINT,
                    };
                    health.retries = value.parse().map_err(invalid)?;
                }
            }
        }
        Ok(HealthFlag(health))
    }
}

const OPTION_KEYS: [&str; 4] = ["interval", "timeout", "retries", "start"];

fn parse_probe(text: &str) -> Result<Probe, BadArgument> {
    let invalid = |why: &str| BadArgument::with_advice(text, why, HINT);
    let parse_port = |port: &str| match port.parse::<u16>() {
        Ok(0) | Err(_) => Err(invalid("has no port from 1 to 65535")),
        Ok(port) => Ok(port),
    };

    match text.split_once(':') {
        Some(("http", rest)) => {
            let at = rest.find('/').unwrap_or(rest.len());
            let (number, path) = rest.split_at(at);
            Ok(Probe::Http {
                port: parse_port(number)?,
                path: if path.is_empty() { "/" } else { path }.to_owned(),
            })
        }
        Some(("tcp", number)) => Ok(Probe::Tcp {
            port: parse_port(number)?,
        }),
        // No shell runs the command; `cmd:sh -c '...'` provides one.
        Some(("cmd", line)) => match shlex::split(line.trim()) {
            Some(words) if !words.is_empty() => Ok(Probe::Command(words)),
            Some(_) => Err(invalid("has no command")),
            None => Err(invalid("has an unclosed quote, or ends with a backslash")),
        },
        _ => Err(invalid("is neither http:, tcp: nor cmd:")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(s: &str) -> Result<Health, BadArgument> {
        s.parse::<HealthFlag>().map(|h| h.0)
    }

    #[test]
    fn checks() {
        let h = parse("http:8080/a,b?c=d,interval=1s,timeout=500ms,retries=5,start=1m").unwrap();
        let path = "/a,b?c=d".to_owned();
        assert_eq!(h.probe, Probe::Http { port: 8080, path });
        assert_eq!(
            (h.interval_ms, h.timeout_ms, h.retries, h.start_period_ms),
            (1000, 500, 5, 60_000)
        );
        assert_eq!(
            parse("http:80").unwrap().probe,
            Probe::Http {
                port: 80,
                path: "/".into()
            }
        );
        assert_eq!(parse("tcp:5432").unwrap(), Health::of(Probe::Tcp { port: 5432 }));
        let h = parse("cmd:sh -c 'test -e /x, && exit 0' \"\",retries=1").unwrap();
        let words = ["sh", "-c", "test -e /x, && exit 0", ""].map(str::to_owned).to_vec();
        assert_eq!((h.probe, h.retries), (Probe::Command(words), 1));
    }

    #[test]
    fn slips_are_told() {
        for (text, word) in [
            ("http:/x", "65535"),
            ("http:0/x", "65535"),
            ("tcp:x", "65535"),
            ("cmd: ", "no command"),
            ("cmd:a 'b", "quote"),
            ("ping", "neither"),
            ("tcp:80,retries=x", "not a number"),
            ("tcp:80,interval=soon", "not a time"),
            ("tcp:80,tries=3", "65535"),
        ] {
            let e = parse(text).unwrap_err().to_string();
            assert!(e.contains(word) && e.contains("; use "), "{text}: {e}");
        }
    }
}
