//! Formats the plan of `netctl setup` for the user, who reads it before anything changes.

use std::fmt;

use super::{options::EMAIL_KEY, plan::SetupPlan};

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
    if key == EMAIL_KEY {
        format!("set {key}={value}: you accept the terms of the CA, by default Let's Encrypt")
    } else if value.contains('\n') {
        // A certificate has many lines.
        format!("set {key}=...")
    } else {
        format!("set {key}={value}")
    }
}
