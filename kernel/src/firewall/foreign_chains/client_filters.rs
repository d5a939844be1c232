//! Finds the forwarding rules with which an administrator keeps clients from published ports.

use std::collections::BTreeSet;

use super::{
    chain_effect::{ForeignRule, RuleEffect},
    condition::Condition,
};

/// Docker and ufw leave these chains to the administrator.
const USER_CHAINS: [&str; 3] = ["DOCKER-USER", "ufw-user-forward", "ufw6-user-forward"];

/// A chain's name for people, and its rules.
type Chain = (String, Vec<ForeignRule>);

/// The chains, from `base` on, that lead packets to a refusal by their source or port, or by any rule of a user's chain.
pub(super) fn find<E>(base: &str, read: &mut dyn FnMut(&str) -> Result<Chain, E>) -> Result<BTreeSet<String>, E> {
    let (mut found, mut seen) = (BTreeSet::new(), BTreeSet::new());
    // Each with the chain that has selected the packets, if one has.
    let mut due = vec![(base.to_owned(), None::<String>)];
    while let Some((chain, selected_by)) = due.pop() {
        if !seen.insert((chain.clone(), selected_by.clone())) {
            continue;
        }
        let (name, rules) = read(&chain)?;
        // A rule for one outgoing device is about another program's containers, or about the way out.
        let for_one_device = |c: &Condition| matches!(c, Condition::Output(device) if !device.negated);
        for rule in rules.iter().filter(|rule| !rule.conditions.iter().any(for_one_device)) {
            let names_clients = |c: &Condition| matches!(c, Condition::Source | Condition::DestinationPort(_));
            let selects = USER_CHAINS.contains(&name.as_str()) || rule.conditions.iter().any(names_clients);
            let selected_by = selected_by.clone().or_else(|| selects.then(|| name.clone()));
            match &rule.verdict {
                RuleEffect::Refuse => found.extend(selected_by),
                RuleEffect::Jump(to) | RuleEffect::Goto(to) => due.push((to.clone(), selected_by)),
                _ => {}
            }
        }
    }
    Ok(found)
}
