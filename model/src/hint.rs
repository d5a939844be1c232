//! Hints tell the user what to type next. A message shows `try:` only before a command.

/// Programs that a hint may start with.
const PROGRAMS: &[&str] = &[
    "netctl",
    "netd",
    "netd-run",
    "curl",
    "date",
    "df",
    "dmesg",
    "docker",
    "fuser",
    "ip",
    "ipvsadm",
    "journalctl",
    "lsns",
    "modprobe",
    "nft",
    "rm",
    "ss",
    "sudo",
    "sysctl",
    "systemctl",
    "tc",
    "timedatectl",
    "touch",
    "ulimit",
    "umount",
];

/// Whether a line of a hint is a command. Other lines are advice or values.
pub fn is_command(line: &str) -> bool {
    let program = line.split_whitespace().next();
    program.is_some_and(|p| PROGRAMS.contains(&p))
}

/// Joins a message and its hint on one line: `MESSAGE; try: COMMAND` or `MESSAGE; hint: ADVICE`.
pub fn inline(message: &str, hint: &str) -> String {
    match hint.trim() {
        "" => message.to_owned(),
        hint if is_command(hint) => format!("{message}; try: {}", hint.replace('\n', ", ")),
        hint => format!("{message}; hint: {}", hint.replace('\n', ", ")),
    }
}

/// Splits what [`inline`] joined.
pub fn split(text: &str) -> (&str, &str) {
    let found = ["; try: ", "; hint: "].iter().filter_map(|mark| text.split_once(mark));
    found.min_by_key(|(message, _)| message.len()).unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_keeps_its_hint() {
        for (hint, text) in [
            ("", "it failed"),
            ("netctl node ls", "it failed; try: netctl node ls"),
            ("run as root", "it failed; hint: run as root"),
        ] {
            assert_eq!(inline("it failed", hint), text);
            assert_eq!(split(text), ("it failed", hint));
        }
    }
}
