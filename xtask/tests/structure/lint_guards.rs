//! The ban of tokio's watch locks holds in every package of the daemon and the clients.
//!
//! Clippy reads only the nearest `clippy.toml`, and one `allow` lifts all bans of `disallowed-methods`. Either could
//! switch this ban off without a warning.

use std::{fs, path::Path};

use crate::packages::{self, repository};

const BANNED: [&str; 6] = [
    "Sender::borrow",
    "Sender::send_modify",
    "Sender::send_if_modified",
    "Receiver::borrow",
    "Receiver::borrow_and_update",
    "Receiver::wait_for",
];

fn nearest_configuration(source: &Path) -> String {
    let mut candidates = source.ancestors().map(|directory| directory.join("clippy.toml"));
    fs::read_to_string(candidates.find(|file| file.is_file()).unwrap()).unwrap()
}

#[test]
fn no_program_may_hold_the_lock_of_a_watch_channel() {
    let targets = packages::all().into_iter().flat_map(|package| package.targets);
    let roots: Vec<_> = targets
        .map(|target| target.src_path)
        .filter(|root| root.starts_with(repository().join("netd")) || root.starts_with(repository().join("clients")))
        .collect();
    assert!(!roots.is_empty());

    for root in roots {
        let configuration = nearest_configuration(&root);
        for method in BANNED {
            assert!(
                configuration.contains(&format!("\"tokio::sync::watch::{method}\"")),
                "the clippy.toml for {} does not ban {method}",
                root.display()
            );
        }

        assert!(
            !fs::read_to_string(&root).unwrap().contains("disallowed_methods"),
            "{} lifts the bans of clippy.toml; a shell may read the clock without that",
            root.display()
        );
    }
}
