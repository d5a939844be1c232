//! Parses the hosts on the command line of `netctl node add` and `setup`, and turns them into arguments for ssh.

use std::{fmt, net::Ipv6Addr, str::FromStr};

use netd_client::{Ssh, Target};

/// `[USER@]HOST[:PORT]`, with the characters that `--socket ssh://` allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Destination(pub(crate) Ssh);

impl Destination {
    pub(crate) fn ssh_arguments(&self) -> Vec<String> {
        let mut arguments = Vec::new();
        if let Some(user) = &self.0.user {
            arguments.extend(["-l".into(), user.clone()]);
        }
        if let Some(port) = self.0.port {
            arguments.extend(["-p".into(), port.to_string()]);
        }
        arguments.push(self.0.host.clone());
        arguments
    }
}

impl FromStr for Destination {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Reuse the parser of `ssh://` URLs, which needs brackets around an IPv6 address.
        let text = text.strip_prefix("ssh://").unwrap_or(text);
        let (user, host) = text.split_at(text.rfind('@').map_or(0, |at| at + 1));
        let url = match host.parse::<Ipv6Addr>() {
            Ok(_) => format!("ssh://{user}[{host}]"),
            Err(_) => format!("ssh://{text}"),
        };

        match url.parse() {
            Ok(Target::Ssh(ssh)) if ssh.path.is_none() => Ok(Destination(ssh)),
            _ => Err("use [USER@]HOST[:PORT], such as root@n2 or me@[2001:db8::2]:2222, or an alias of ~/.ssh/config"),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Target::Ssh(self.0.clone()).to_string().trim_start_matches("ssh://"))
    }
}

/// The hosts in one argument, which may come from `$(cat hosts.txt)`.
///
/// A shell does not split at the carriage returns of a file from Windows, and keeps its byte order mark. So an empty
/// line becomes an argument without a host.
#[derive(Debug, Clone)]
pub(crate) struct HostArgument(pub(crate) Vec<Destination>);

impl FromStr for HostArgument {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.is_empty() {
            return Err("the host is empty");
        }
        let lines = text.split(['\r', '\n', '\u{feff}']).map(str::trim);
        let hosts = lines.filter(|line| !line.is_empty()).map(str::parse);
        hosts.collect::<Result<_, _>>().map(HostArgument)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_may_have_the_marks_of_a_file_from_windows() {
        for (text, hosts) in [
            ("\u{feff}root@n2\r", Some("root@n2")),
            ("\r", Some("")),
            ("n2 \r\n\r\nn3:22\r", Some("n2 n3:22")),
            ("", None),
            ("\u{feff}-v", None),
            ("#n2\r", None),
        ] {
            let parsed = text.parse::<HostArgument>().ok();
            let found = parsed.map(|hosts| Vec::from_iter(hosts.0.iter().map(Destination::to_string)).join(" "));
            assert_eq!(found.as_deref(), hosts, "{text:?}");
        }
    }

    #[test]
    fn a_destination_is_never_an_option_or_a_command() {
        for (text, arguments) in [
            ("n2", Some("n2")),
            ("ssh://me@n2:2222", Some("-l me -p 2222 n2")),
            ("me@2001:db8::2", Some("-l me 2001:db8::2")),
            ("[2001:db8::2]:22", Some("-p 22 2001:db8::2")),
            ("me@corp.example@n2", Some("-l me@corp.example n2")),
            ("me@corp.example@2001:db8::2", Some("-l me@corp.example 2001:db8::2")),
            (r"CORP\me@n2:2222", Some(r"-l CORP\me -p 2222 n2")),
            ("", None),
            ("-v", None),
            ("me@-v", None),
            ("n2;id", None),
            ("n2:0", None),
            ("n2/path", None),
        ] {
            let parsed = text.parse().ok().map(|to: Destination| to.ssh_arguments().join(" "));
            assert_eq!(parsed.as_deref(), arguments, "{text}");
        }
    }
}
