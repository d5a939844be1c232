//! Translates Docker Swarm commands to netctl.
//!
//! Runs only after clap rejects a command, so valid commands keep their meaning. Exact equivalents are executed;
//! approximate ones are only suggested.

use clap::error::{ContextKind, ContextValue};
use model::{ApiError, Code};

use crate::{hint::parse, shell_words::quoted};

/// The translation of a rejected command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Translation {
    /// An exact equivalent.
    Same(Vec<String>),
    /// An approximate equivalent, and how it differs.
    Near(Vec<String>, &'static str),
    /// Netctl has nothing like it.
    Nothing(String, &'static str),
}

impl Translation {
    /// Returns the command to run, or the error to show.
    pub(crate) fn refusal(self) -> Result<Vec<String>, ApiError> {
        match self {
            Translation::Same(words) => Ok(words),
            Translation::Near(words, why) => {
                Err(ApiError::new(Code::Invalid, why, format!("netctl {}", quoted(&words))))
            }
            Translation::Nothing(what, instead) => Err(ApiError::new(Code::Invalid, what, instead)),
        }
    }
}

/// Command prefixes and their netctl equivalents. The first match wins.
const PHRASES: &[(&str, &str)] = &[
    ("swarm join-token", "cluster token"),
    ("swarm update --autolock=true", "cluster update autolock=true"),
    ("swarm update --autolock=false", "cluster update autolock=false"),
    ("swarm ca --rotate", "cluster ca rotate"),
    ("swarm ca", "cluster ca show"),
    ("swarm", "cluster"),
    ("cluster join-token", "cluster token"),
    ("join-token", "cluster token"),
    ("system info", "status"),
    ("info", "status"),
    ("container ls", "task ls"),
    ("container ps", "task ls"),
    ("ps", "task ls"),
    ("ls", "service ls"),
    ("logs", "service logs"),
    ("scale", "service scale"),
    ("rollback", "service rollback"),
    ("publish", "service publish"),
    ("unpublish", "service unpublish"),
    ("drain", "node drain"),
    ("activate", "node activate"),
    ("promote", "node promote"),
    ("demote", "node demote"),
    ("init", "cluster init"),
    ("join", "cluster join"),
    ("leave", "cluster leave"),
    ("services", "service ls"),
    ("nodes", "node ls"),
    ("networks", "network ls"),
    ("tasks", "task ls"),
    ("version", "--version"),
];

/// Prefixes with an ambiguous or partial equivalent, which is only suggested.
const NEAR: &[(&str, &str, &str)] = &[
    (
        "inspect",
        "service inspect",
        "inspect is a verb of nodes, networks, services and tasks",
    ),
    ("rm", "service rm", "only nodes, networks and services can be removed"),
    ("create", "service create", "create is a verb of networks and services"),
    (
        "update",
        "service update",
        "update is a verb of nodes, services and the cluster",
    ),
];

/// Unsupported commands, each with a reason and advice.
const ABSENT: &[(&str, &str, &str)] = &[
    (
        "run",
        "netctl runs services, not single containers",
        "netctl service create NAME -- COMMAND",
    ),
    (
        "pull",
        "each node pulls the images that its tasks need",
        "netctl service create NAME --image IMAGE",
    ),
    (
        "build",
        "netctl builds an image for a service",
        "netctl service create NAME --build DIR",
    ),
];

/// The translation of a flag of `docker service create | update` or `docker swarm`.
enum Flag {
    /// The flag's name in netctl.
    Is(&'static str),
    /// Redundant in netctl. The field says whether it takes a value.
    Drop(bool),
    /// Unsupported. The fields say whether it takes a value, and why it is unsupported.
    None(bool, &'static str),
}

const SERVICE_FLAGS: &[(&str, Flag)] = &[
    ("--stop-grace-period", Flag::Is("--stop-grace")),
    ("--replicas-max-per-node", Flag::Is("--max-per-node")),
    ("--isolation", Flag::None(true, "it is a setting of Windows")),
];
const JOIN_FLAGS: &[(&str, Flag)] = &[("--token", Flag::Is(""))];
const INIT_FLAGS: &[(&str, Flag)] = &[("--force-new-cluster", Flag::Is("--force-new"))];
const NETWORK_FLAGS: &[(&str, Flag)] = &[
    ("--driver", Flag::Drop(true)),
    ("-d", Flag::Drop(true)),
    ("--attachable", Flag::Drop(false)),
    ("--scope", Flag::Drop(true)),
];

/// Maximum number of corrections to one command.
const MOST: usize = 16;

/// Translates a command that clap rejected with `e`.
pub(crate) fn meant(typed: &[String], e: &clap::Error) -> Option<Translation> {
    let (mut words, mut why, mut at) = (typed.to_vec(), None, wrong(e));
    // Only Docker's form has --name. Its first positional argument is an image.
    let names_image = typed.iter().any(|word| word.split('=').next() == Some("--name"));
    for _ in 0..MOST {
        let near = match step(&words, at.as_deref(), names_image)? {
            Step::To(next, near) => {
                words = next;
                near
            }
            Step::Nothing(what, instead) => return Some(Translation::Nothing(what, instead)),
        };
        why = why.or(near);
        match parse(&words) {
            Ok(_) => {
                return Some(match why {
                    None => Translation::Same(words),
                    Some(why) => Translation::Near(words, why),
                });
            }
            // clap reports help and version as errors, but they are valid commands.
            Err(e) if e.exit_code() == 0 => return Some(Translation::Same(words)),
            Err(e) => at = wrong(&e),
        }
    }
    None
}

/// The argument that clap rejected.
fn wrong(e: &clap::Error) -> Option<String> {
    let kinds = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    kinds.iter().find_map(|kind| match e.get(*kind) {
        Some(ContextValue::String(word)) => Some(word.clone()),
        _ => None,
    })
}

enum Step {
    /// A rewritten command, and how its meaning differs, if it does.
    To(Vec<String>, Option<&'static str>),
    Nothing(String, &'static str),
}

fn step(words: &[String], wrong: Option<&str>, names_image: bool) -> Option<Step> {
    let starts = |phrase: &str| phrase.split(' ').eq(words.iter().take(phrase.split(' ').count()));
    let with = |phrase: &str, ours: &str| -> Vec<String> {
        let rest = words.iter().skip(phrase.split(' ').count()).cloned();
        ours.split(' ').map(str::to_owned).chain(rest).collect()
    };
    if let Some((phrase, ours)) = PHRASES.iter().find(|(phrase, _)| starts(phrase)) {
        return Some(Step::To(with(phrase, ours), None));
    }
    if let Some((phrase, ours, why)) = NEAR.iter().find(|(phrase, ..)| starts(phrase)) {
        return Some(Step::To(with(phrase, ours), Some(why)));
    }
    if let Some((_, why, instead)) = ABSENT.iter().find(|(phrase, ..)| starts(phrase)) {
        return Some(Step::Nothing((*why).to_owned(), instead));
    }
    let service = starts("service create") || starts("service update");
    let flags: &[(&str, Flag)] = if service {
        SERVICE_FLAGS
    } else if starts("cluster join") {
        JOIN_FLAGS
    } else if starts("cluster init") {
        INIT_FLAGS
    } else if starts("network create") {
        NETWORK_FLAGS
    } else {
        &[]
    };
    if service && let Some(step) = service_flag(words) {
        return Some(step);
    }
    let own = words.iter().position(|w| w == "--").unwrap_or(words.len());
    for (at, word) in words.iter().enumerate().take(own) {
        let name = word.split_once('=').map_or(word.as_str(), |(name, _)| name);
        let Some((_, flag)) = flags.iter().find(|(theirs, _)| *theirs == name) else {
            continue;
        };
        let mut next = words.to_vec();
        let length = |value: bool| if value && name == word { 2 } else { 1 };
        let why = match flag {
            // The value becomes a positional argument.
            Flag::Is("") if name == word => {
                next.remove(at);
                None
            }
            Flag::Is(ours) => {
                let value = word.get(name.len()..).unwrap_or_default();
                let ours = format!("{ours}{value}");
                next.splice(at..=at, [ours.trim_start_matches('=').to_owned()]);
                None
            }
            Flag::Drop(value) | Flag::None(value, _) => {
                next.drain(at..(at + length(*value)).min(next.len()));
                match flag {
                    Flag::None(_, why) => Some(*why),
                    _ => None,
                }
            }
        };
        return Some(Step::To(next, why));
    }
    // An unexpected positional argument starts the task's command.
    let at = 3 + words.iter().take(own).skip(3).position(|w| Some(w.as_str()) == wrong)?;
    if !service || own < words.len() || wrong?.starts_with('-') {
        return None;
    }
    let mut next = words.to_vec();
    if names_image && !wrong?.starts_with(['.', '/']) {
        if at + 1 < next.len() {
            next.insert(at + 1, "--".to_owned());
        }
        next.insert(at, "--image".to_owned());
        return Some(Step::To(
            next,
            Some("the image of a service goes after --image, and its command after --"),
        ));
    }
    next.insert(at, "--".to_owned());
    Some(Step::To(next, Some("the command of a service goes after --")))
}

/// Translates service flags that need more than renaming.
fn service_flag(words: &[String]) -> Option<Step> {
    let own = words.iter().position(|w| w == "--").unwrap_or(words.len());
    let value = |flag: &str| {
        let head = format!("{flag}=");
        let at = words.iter().take(own).position(|w| w == flag || w.starts_with(&head))?;
        match words.get(at)?.strip_prefix(&head) {
            Some(value) => Some((at, at + 1, value.to_owned())),
            None => Some((at, at + 2, words.get(at + 1)?.clone())),
        }
    };
    let put = |(from, to, _): &(usize, usize, String), new: &[String]| {
        let mut next = words.to_vec();
        next.splice(*from..(*to).min(next.len()), new.iter().cloned());
        next
    };
    if let Some(found) = value("--name") {
        let mut next = put(&found, &[]);
        next.insert(2, found.2);
        return Some(Step::To(next, None));
    }
    for flag in ["--placement-pref", "--placement-pref-add"] {
        if let Some(found) = value(flag) {
            let label = found.2.trim_start_matches("spread=").trim_start_matches("node.labels.");
            let ours = if flag.ends_with("add") {
                "--spread-add"
            } else {
                "--spread"
            };
            return Some(Step::To(put(&found, &[ours.to_owned(), label.to_owned()]), None));
        }
    }
    if let Some(found) = value("--health-cmd") {
        return Some(Step::To(
            put(&found, &["--health".to_owned(), format!("cmd:{}", found.2)]),
            None,
        ));
    }
    for (theirs, ours) in [
        ("--health-interval", "interval"),
        ("--health-timeout", "timeout"),
        ("--health-retries", "retries"),
        ("--health-start-period", "start"),
    ] {
        if let Some(found) = value(theirs) {
            let mut next = put(&found, &[]);
            let at = next.iter().position(|w| w == "--health")?;
            next.get_mut(at + 1)?.push_str(&format!(",{ours}={}", found.2));
            return Some(Step::To(next, None));
        }
    }
    if let Some(found) = value("--args") {
        let mut next = put(&found, &[]);
        next.push("--".to_owned());
        next.extend(found.2.split_whitespace().map(str::to_owned));
        return Some(Step::To(
            next,
            Some("the command of a service goes after --, with its arguments"),
        ));
    }
    match words.get(1).map(String::as_str) {
        Some("update") => {
            let at = words.iter().take(own).position(|w| w == "--rollback")?;
            let mut next = words.to_vec();
            next.remove(at);
            *next.get_mut(1)? = "rollback".to_owned();
            Some(Step::To(next, None))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(typed: &str) -> String {
        let typed: Vec<String> = typed.split(' ').map(str::to_owned).collect();
        let Err(e) = parse(&typed) else {
            return "taken".to_owned();
        };
        match meant(&typed, &e) {
            Some(Translation::Same(words)) => format!("= {}", quoted(&words)),
            Some(Translation::Near(words, _)) => format!("~ {}", quoted(&words)),
            Some(Translation::Nothing(_, instead)) => format!("- {}", instead.lines().next().unwrap()),
            None => "?".to_owned(),
        }
    }

    #[test]
    fn words_of_swarm_lead_to_the_verb() {
        for (typed, ours) in [
            (
                "swarm init --advertise-addr 192.0.2.1",
                "= cluster init --advertise-addr 192.0.2.1",
            ),
            ("swarm init --force-new-cluster", "= cluster init --force-new"),
            ("swarm join --token T 192.0.2.1:2377", "= cluster join T 192.0.2.1:2377"),
            ("swarm join --token=T 192.0.2.1:2377", "= cluster join T 192.0.2.1:2377"),
            ("swarm join-token worker", "= cluster token worker"),
            ("swarm join-token --rotate manager", "= cluster token --rotate manager"),
            ("join-token worker", "= cluster token worker"),
            ("swarm leave --force", "= cluster leave --force"),
            ("swarm unlock-key", "= cluster unlock-key"),
            ("swarm ca --rotate", "= cluster ca rotate"),
            ("swarm update --autolock=true", "= cluster update autolock=true"),
            ("info", "= status"),
            ("ps", "= task ls"),
            ("logs -f web", "= service logs -f web"),
            ("scale web=3", "= service scale web=3"),
            ("drain n2", "= node drain n2"),
            ("version", "= --version"),
            ("rm web", "~ service rm web"),
            ("inspect web", "~ service inspect web"),
            (
                "network create --driver overlay --attachable app",
                "= network create app",
            ),
            (
                "service create --name web -- ./server",
                "= service create web -- ./server",
            ),
            (
                "service create --name web --replicas 2 web serve -v",
                "~ service create web --replicas 2 --image web -- serve -v",
            ),
            ("service create web --mode global -- ./server", "taken"),
            ("service create web --mode dnsrr -- ./server", "taken"),
            (
                "service create web --isolation process -- ./server",
                "~ service create web -- ./server",
            ),
            (
                "service create web ./server --port 80",
                "~ service create web -- ./server --port 80",
            ),
            (
                "service create web --health-cmd true --health-interval 5s -- a",
                "= service create web --health cmd:true,interval=5s -- a",
            ),
            (
                "service create web --placement-pref spread=node.labels.zone --stop-grace-period=5s -- a",
                "= service create web --spread zone --stop-grace=5s -- a",
            ),
            ("service update --rollback web", "= service rollback web"),
            ("service update web --args=-v", "~ service update web -- -v"),
            ("service create web --colour red -- a", "?"),
            ("nodez ls", "?"),
        ] {
            assert_eq!(of(typed), ours, "{typed}");
        }
    }

    #[test]
    fn no_word_of_netctl_changes_its_meaning() {
        let cli = <crate::commands::Cli as clap::CommandFactory>::command();
        let theirs = PHRASES.iter().map(|p| p.0);
        let theirs = theirs.chain(NEAR.iter().map(|p| p.0)).chain(ABSENT.iter().map(|p| p.0));
        for phrase in theirs.filter(|p| *p != "cluster join-token") {
            assert!(
                cli.find_subcommand(phrase.split(' ').next().unwrap()).is_none(),
                "{phrase}"
            );
        }
    }
}
