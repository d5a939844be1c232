//! Reads whether systemd-resolved uses DNS over TLS. netd must then send no name in plain text that the stub has denied.

use std::{fs, path::PathBuf};

/// The files and directories with resolved's settings: its own, and those that it and networkd keep for each link.
/// See resolved.conf(5).
pub(super) const PATHS: [&str; 8] = [
    "/etc/systemd/resolved.conf",
    "/etc/systemd/resolved.conf.d",
    "/run/systemd/resolved.conf.d",
    "/usr/lib/systemd/resolved.conf",
    "/usr/lib/systemd/resolved.conf.d",
    "/usr/local/lib/systemd/resolved.conf.d",
    "/run/systemd/resolve/netif",
    "/run/systemd/netif/links",
];

/// Whether any of the settings turns TLS on, even if another one overrides it.
pub(super) fn uses_tls(paths: &[PathBuf]) -> bool {
    let entries = paths.iter().flat_map(fs::read_dir).flatten().flatten();
    let files = paths.iter().cloned().chain(entries.map(|entry| entry.path()));
    files
        .flat_map(fs::read_to_string)
        .any(|text| text.lines().any(turns_tls_on))
}

fn turns_tls_on(line: &str) -> bool {
    let Some((key, value)) = line.split_once('=') else {
        return false;
    };
    matches!(key.trim(), "DNSOverTLS" | "DNS_OVER_TLS") && !matches!(value.trim(), "" | "no" | "false" | "off" | "0")
}
