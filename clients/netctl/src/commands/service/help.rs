//! The order of flags in the help of `service create` and `service update`.
//!
//! Each flag gets its group where it is declared. The most used ones leave their groups and open the help.

use clap::Arg;

const FIRST_IN_CREATE: [&str; 10] = [
    "image",
    "replicas",
    "publish",
    "network",
    "env",
    "mount",
    "secret",
    "constraint",
    "health",
    "detach",
];

const FIRST_IN_UPDATE: [&str; 10] = [
    "image",
    "replicas",
    "env-add",
    "env-rm",
    "publish-add",
    "publish-rm",
    "mount-add",
    "secret-add",
    "force",
    "detach",
];

/// These remove something that a new service does not have. `create` accepts them, since scripts may pass them.
const HIDDEN_IN_CREATE: [&str; 2] = ["container-label-rm", "no-health"];

pub(super) fn arrange_create(arg: Arg) -> Arg {
    if arg.get_long().is_some_and(|long| HIDDEN_IN_CREATE.contains(&long)) {
        return arg.hide(true);
    }
    arrange(arg, &FIRST_IN_CREATE)
}

pub(super) fn arrange_update(arg: Arg) -> Arg {
    arrange(arg, &FIRST_IN_UPDATE)
}

/// Moves positional arguments and the flags in `first` to the top, where clap lists those without a
/// heading.
fn arrange(arg: Arg, first: &[&str]) -> Arg {
    if arg.is_positional() {
        return arg.help_heading(None);
    }
    match first.iter().position(|long| arg.get_long() == Some(long)) {
        Some(position) => arg.help_heading(None).display_order(position),
        None => arg,
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::commands::Cli;

    fn help(verb: &str, flag: &str) -> String {
        let shown = Cli::try_parse_from(["netctl", "service", verb, flag]).unwrap_err();
        shown.to_string()
    }

    /// The long flags in the order of the help, each with its heading.
    fn flags(help: &str) -> Vec<(&str, &str)> {
        let mut heading = "";
        let mut flags = Vec::new();
        for line in help.lines() {
            if !line.starts_with(' ') {
                heading = line;
            } else if line.starts_with("  -") || line.starts_with("      --") {
                let long = line.split([' ', '[']).find(|word| word.starts_with("--"));
                flags.push((heading, long.unwrap()));
            }
        }
        flags
    }

    #[test]
    fn the_help_opens_with_ten_flags_and_groups_the_others() {
        for (verb, first) in [
            (
                "create",
                "--image --replicas --publish --network --env --mount --secret --constraint --health --detach",
            ),
            (
                "update",
                "--image --replicas --env-add --env-rm --publish-add --publish-rm --mount-add --secret-add --force --detach",
            ),
        ] {
            for flag in ["-h", "--help"] {
                let help = help(verb, flag);
                let flags = flags(&help);
                let opening: Vec<&str> = flags[..10].iter().map(|(_, long)| *long).collect();
                assert_eq!(opening.join(" "), first, "{help}");
                for (heading, long) in &flags[10..] {
                    assert!(*heading != "Options:" || *long == "--help", "{long} has no group");
                }
            }
        }
    }

    #[test]
    fn create_accepts_flags_of_updates_without_offering_them() {
        let create = help("create", "--help");
        for (_, long) in flags(&create) {
            assert!(!long.ends_with("-rm") && long != "--no-health", "{long}");
        }
        assert!(help("update", "--help").contains("--container-label-rm"));
        let typed = "netctl service create web --container-label-rm a --no-health";
        Cli::try_parse_from(typed.split(' ')).unwrap();
    }
}
