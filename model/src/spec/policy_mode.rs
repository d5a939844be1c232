//! Whether the rules of `netctl policy` apply.

crate::value_set::value_set! {
    /// What happens to a connection that no rule allows. Stricter modes are greater.
    #[derive(PartialOrd, Ord)]
    pub enum PolicyMode {
        /// It passes.
        Off,
        /// It passes, and is counted.
        Audit,
        /// It is denied.
        Enforce,
    }
}

impl std::fmt::Display for PolicyMode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            PolicyMode::Off => "off",
            PolicyMode::Audit => "audit",
            PolicyMode::Enforce => "enforce",
        })
    }
}

impl std::str::FromStr for PolicyMode {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match crate::text::unquoted(text.trim()).trim().to_ascii_lowercase().as_str() {
            // YAML 1.1 reads `off` as false.
            "off" | "false" => Ok(PolicyMode::Off),
            "audit" => Ok(PolicyMode::Audit),
            "enforce" => Ok(PolicyMode::Enforce),
            _ => Err(format!("\"{text:.80}\" is not off, audit or enforce")),
        }
    }
}
