//! Formats the plan of `netctl setup` for the user, who reads it before anything changes.

use std::fmt;

use netd_doctor::safety::{PROTECTION, SETTINGS};

use super::{
    options::EMAIL_KEY,
    plan::{SMALLER_NETWORKS, SetupPlan},
};

impl fmt::Display for SetupPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.hosts.iter().try_for_each(|host| write!(f, "{host}"))?;

        writeln!(f, "Plan for the cluster:")?;
        if self.settings.is_empty() && self.promotions.is_empty() && self.addresses.is_empty() {
            writeln!(f, "  nothing to do")?;
        }
        for (key, value) in &self.settings {
            writeln!(f, "  {}", describe_setting(key, value))?;
        }
        if !self.promotions.is_empty() {
            let names = self.promotions.join(" and ");
            writeln!(f, "  promote {names}: three managers survive the loss of one")?;
        }
        for address in &self.addresses {
            writeln!(f, "  add the floating address {address}")?;
        }
        self.notes.iter().try_for_each(|note| writeln!(f, "  note: {note}"))
    }
}

fn describe_setting(key: &str, value: &str) -> String {
    let safe = SETTINGS
        .iter()
        .chain([&PROTECTION])
        .find(|safe| safe.key == key && safe.value == value);
    match safe {
        Some(safe) => format!("set {key}={value}: {}", safe.benefit),
        None if key == EMAIL_KEY => {
            format!("set {key}={value}: you accept the terms of the CA, by default Let's Encrypt")
        }
        None if (key, value) == SMALLER_NETWORKS => {
            format!("set {key}={value}: smaller networks leave room for more stacks")
        }
        // A certificate has many lines.
        None if value.contains('\n') => format!("set {key}=..."),
        None => format!("set {key}={value}"),
    }
}
