//! Translates Docker Swarm commands to netctl.
//!
//! Runs only after clap rejects a command, so valid commands keep their meaning. Exact equivalents are executed;
//! approximate ones are only suggested.

use clap::error::{ContextKind, ContextValue};
use model::{ApiError, Code};
use netd_util::shell::quote_words;

use crate::{hint::parse, shell_words::end_of_options};

/// The translation of a rejected command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Translation {
    /// An exact equivalent.
    Same(Vec<String>),
    /// An approximate equivalent, and how it differs.
    Near(Vec<String>, &'static str),
    /// netctl has no equivalent. The fields are the error's message and hint.
    Nothing(String, &'static str),
}

impl Translation {
    /// Returns the command to run, or the error to show.
    pub(crate) fn into_command(self) -> Result<Vec<String>, ApiError> {
        match self {
            Translation::Same(words) => Ok(words),
            Translation::Near(words, why) => Err(ApiError::new(
                Code::Invalid,
                why,
                format!("netctl {}", quote_words(&words)),
            )),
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
const APPROXIMATE_PHRASES: &[(&str, &str, &str)] = &[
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
const UNSUPPORTED_PHRASES: &[(&str, &str, &str)] = &[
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
    Renamed(&'static str),
    /// netctl takes the flag's value as a positional argument.
    Positional,
    /// netctl does not need the flag.
    Redundant { takes_value: bool },
    /// netctl lacks the feature.
    Unsupported { takes_value: bool, reason: &'static str },
}

const SERVICE_FLAGS: &[(&str, Flag)] = &[
    ("--stop-grace-period", Flag::Renamed("--stop-grace")),
    ("--replicas-max-per-node", Flag::Renamed("--max-per-node")),
    (
        "--isolation",
        Flag::Unsupported {
            takes_value: true,
            reason: "it is a setting of Windows",
        },
    ),
];
const JOIN_FLAGS: &[(&str, Flag)] = &[("--token", Flag::Positional)];
const INIT_FLAGS: &[(&str, Flag)] = &[("--force-new-cluster", Flag::Renamed("--force-new"))];
const NETWORK_FLAGS: &[(&str, Flag)] = &[
    ("--driver", Flag::Redundant { takes_value: true }),
    ("-d", Flag::Redundant { takes_value: true }),
    ("--attachable", Flag::Redundant { takes_value: false }),
    ("--scope", Flag::Redundant { takes_value: true }),
];

/// Maximum number of corrections to one command.
const MAX_REWRITES: usize = 16;

/// The position of `NAME` in `service create NAME`.
const SERVICE_NAME_INDEX: usize = 2;

/// Rewrites a command that clap rejected, one step at a time, until it parses. Returns `None` if it never does.
pub(crate) fn translate(typed: &[String], error: &clap::Error) -> Option<Translation> {
    let mut words = typed.to_vec();
    let mut difference = None;
    let mut rejected = rejected_argument(error);
    // Only Docker's form has --name. Its first positional argument is an image.
    let names_image = typed.iter().any(|word| word.split('=').next() == Some("--name"));

    for _ in 0..MAX_REWRITES {
        match rewrite_once(&words, rejected.as_deref(), names_image)? {
            Step::To(next, new_difference) => {
                words = next;
                difference = difference.or(new_difference);
            }
            Step::Nothing(message, hint) => return Some(Translation::Nothing(message, hint)),
        }

        match parse(&words) {
            Ok(_) => {
                return Some(match difference {
                    None => Translation::Same(words),
                    Some(difference) => Translation::Near(words, difference),
                });
            }
            // clap reports help and version as errors, but they are valid commands.
            Err(e) if e.exit_code() == 0 => return Some(Translation::Same(words)),
            Err(e) => rejected = rejected_argument(&e),
        }
    }
    None
}

/// The argument that clap rejected.
fn rejected_argument(e: &clap::Error) -> Option<String> {
    let kinds = [ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
    kinds.iter().find_map(|kind| match e.get(*kind) {
        Some(ContextValue::String(word)) => Some(word.clone()),
        _ => None,
    })
}

enum Step {
    /// A rewritten command, and how its meaning differs, if it does.
    To(Vec<String>, Option<&'static str>),
    /// The command has no equivalent; see [`Translation::Nothing`].
    Nothing(String, &'static str),
}

fn starts_with_phrase(words: &[String], phrase: &str) -> bool {
    phrase.split(' ').eq(words.iter().take(phrase.split(' ').count()))
}

fn replace_phrase(words: &[String], phrase: &str, replacement: &str) -> Vec<String> {
    let rest = words.iter().skip(phrase.split(' ').count()).cloned();
    replacement.split(' ').map(str::to_owned).chain(rest).collect()
}

/// Applies the first rule that matches the command.
fn rewrite_once(words: &[String], rejected: Option<&str>, names_image: bool) -> Option<Step> {
    let starts = |phrase: &str| starts_with_phrase(words, phrase);
    if let Some((phrase, ours)) = PHRASES.iter().find(|(phrase, _)| starts(phrase)) {
        return Some(Step::To(replace_phrase(words, phrase, ours), None));
    }
    if let Some((phrase, ours, why)) = APPROXIMATE_PHRASES.iter().find(|(phrase, ..)| starts(phrase)) {
        return Some(Step::To(replace_phrase(words, phrase, ours), Some(why)));
    }
    if let Some((_, why, hint)) = UNSUPPORTED_PHRASES.iter().find(|(phrase, ..)| starts(phrase)) {
        return Some(Step::Nothing((*why).to_owned(), hint));
    }

    if starts("service create") || starts("service update") {
        rewrite_service_flag(words)
            .or_else(|| rewrite_listed_flag(words, SERVICE_FLAGS))
            .or_else(|| separate_command(words, rejected?, names_image))
    } else if starts("cluster join") {
        rewrite_listed_flag(words, JOIN_FLAGS)
    } else if starts("cluster init") {
        rewrite_listed_flag(words, INIT_FLAGS)
    } else if starts("network create") {
        rewrite_listed_flag(words, NETWORK_FLAGS)
    } else {
        None
    }
}

/// Renames or removes the first flag of the command that `flags` lists.
fn rewrite_listed_flag(words: &[String], flags: &[(&str, Flag)]) -> Option<Step> {
    for (at, word) in words.iter().enumerate().take(end_of_options(words)) {
        // `assignment` is `=VALUE`, or empty.
        let (name, assignment) = word.split_at(word.find('=').unwrap_or(word.len()));
        let Some((_, flag)) = flags.iter().find(|(theirs, _)| *theirs == name) else {
            continue;
        };

        let mut next = words.to_vec();
        match flag {
            Flag::Positional if assignment.is_empty() => {
                next.remove(at);
            }
            Flag::Positional => next[at] = assignment.trim_start_matches('=').to_owned(),
            Flag::Renamed(ours) => next[at] = format!("{ours}{assignment}"),
            Flag::Redundant { takes_value } | Flag::Unsupported { takes_value, .. } => {
                let length = if *takes_value && assignment.is_empty() { 2 } else { 1 };
                next.drain(at..(at + length).min(words.len()));
            }
        }
        let difference = match flag {
            Flag::Unsupported { reason, .. } => Some(*reason),
            _ => None,
        };
        return Some(Step::To(next, difference));
    }
    None
}

/// Takes a rejected positional argument for the image, or for the start of the task's command.
fn separate_command(words: &[String], rejected: &str, names_image: bool) -> Option<Step> {
    if end_of_options(words) < words.len() || rejected.starts_with('-') {
        return None;
    }
    let at = (SERVICE_NAME_INDEX + 1..words.len()).find(|at| words[*at] == rejected)?;

    let mut next = words.to_vec();
    if names_image && !rejected.starts_with(['.', '/']) {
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

/// A flag that was cut out of a command line.
struct TakenFlag {
    index: usize,
    value: String,
    /// The command line without the flag and its value.
    rest: Vec<String>,
}

impl TakenFlag {
    /// Cuts out the first `FLAG VALUE` or `FLAG=VALUE`.
    fn take(words: &[String], flag: &str) -> Option<Self> {
        let prefix = format!("{flag}=");
        let index = words[..end_of_options(words)]
            .iter()
            .position(|word| word == flag || word.starts_with(&prefix))?;
        let (value, end) = match words[index].strip_prefix(&prefix) {
            Some(value) => (value.to_owned(), index + 1),
            None => (words.get(index + 1)?.clone(), index + 2),
        };
        Some(Self {
            index,
            value,
            rest: [&words[..index], &words[end..]].concat(),
        })
    }

    /// Puts an equivalent flag in its place.
    fn replace_with(&self, flag: &str, value: &str) -> Step {
        let mut next = self.rest.clone();
        next.splice(self.index..self.index, [flag.to_owned(), value.to_owned()]);
        Step::To(next, None)
    }
}

/// Translates the first service flag that needs more than renaming.
fn rewrite_service_flag(words: &[String]) -> Option<Step> {
    if let Some(mut found) = TakenFlag::take(words, "--name") {
        found.rest.insert(SERVICE_NAME_INDEX, found.value);
        return Some(Step::To(found.rest, None));
    }

    for (theirs, ours) in [
        ("--placement-pref", "--spread"),
        ("--placement-pref-add", "--spread-add"),
    ] {
        if let Some(found) = TakenFlag::take(words, theirs) {
            let label = found
                .value
                .trim_start_matches("spread=")
                .trim_start_matches("node.labels.");
            return Some(found.replace_with(ours, label));
        }
    }

    // Docker's health flags become options within the value of `--health`.
    if let Some(found) = TakenFlag::take(words, "--health-cmd") {
        return Some(found.replace_with("--health", &format!("cmd:{}", found.value)));
    }
    for (theirs, ours) in [
        ("--health-interval", "interval"),
        ("--health-timeout", "timeout"),
        ("--health-retries", "retries"),
        ("--health-start-period", "start"),
    ] {
        if let Some(found) = TakenFlag::take(words, theirs) {
            let mut next = found.rest;
            let at = next.iter().position(|word| word == "--health")?;
            next.get_mut(at + 1)?.push_str(&format!(",{ours}={}", found.value));
            return Some(Step::To(next, None));
        }
    }

    if let Some(found) = TakenFlag::take(words, "--args") {
        let mut next = found.rest;
        next.push("--".to_owned());
        next.extend(found.value.split_whitespace().map(str::to_owned));
        return Some(Step::To(
            next,
            Some("the command of a service goes after --, with its arguments"),
        ));
    }

    match words.get(1).map(String::as_str) {
        Some("update") => {
            let at = words[..end_of_options(words)]
                .iter()
                .position(|word| word == "--rollback")?;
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
        match translate(&typed, &e) {
            Some(Translation::Same(words)) => format!("= {}", quote_words(&words)),
            Some(Translation::Near(words, _)) => format!("~ {}", quote_words(&words)),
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
        let theirs = theirs
            .chain(APPROXIMATE_PHRASES.iter().map(|p| p.0))
            .chain(UNSUPPORTED_PHRASES.iter().map(|p| p.0));
        for phrase in theirs.filter(|p| *p != "cluster join-token") {
            assert!(
                cli.find_subcommand(phrase.split(' ').next().unwrap()).is_none(),
                "{phrase}"
            );
        }
    }
}
