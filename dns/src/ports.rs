//! Parses the labels of a DNS name that hold a port or a number.
//!
//! An SRV query gives its port by name (`_http._tcp.web`) or by number (`_8080._tcp.web`).

/// Common ports from IANA's "Service Name and Transport Protocol Port Number Registry", sorted by name for a binary
/// search. Clients query other ports by number.
const NAMES: &[(&str, u16)] = &[
    ("amqp", 5672),
    ("amqps", 5671),
    ("bgp", 179),
    ("coap", 5683),
    ("domain", 53),
    ("domain-s", 853),
    ("epmd", 4369),
    ("etcd-client", 2379),
    ("ftp", 21),
    ("git", 9418),
    ("http", 80),
    ("http-alt", 8080),
    ("https", 443),
    ("imap", 143),
    ("imaps", 993),
    ("ipp", 631),
    ("kerberos", 88),
    ("ldap", 389),
    ("ldaps", 636),
    ("memcache", 11211),
    ("mqtt", 1883),
    ("ms-sql-s", 1433),
    ("ms-wbt-server", 3389),
    ("mysql", 3306),
    ("nfs", 2049),
    ("ntp", 123),
    ("pop3", 110),
    ("pop3s", 995),
    ("postgresql", 5432),
    ("radius", 1812),
    ("redis", 6379),
    ("rsync", 873),
    ("rtsp", 554),
    ("secure-mqtt", 8883),
    ("sip", 5060),
    ("sips", 5061),
    ("smtp", 25),
    ("snmp", 161),
    ("ssh", 22),
    ("stun", 3478),
    ("submission", 587),
    ("submissions", 465),
    ("syslog", 514),
    ("telnet", 23),
    ("tftp", 69),
    ("turn", 3478),
    ("xmpp-client", 5222),
    ("xmpp-server", 5269),
];

/// The port that a label (without its underscore, in lower case) names: a number or a registered name.
pub(crate) fn parse_port(label: &[u8]) -> Option<u16> {
    let text = std::str::from_utf8(label).ok()?;
    if let Ok(index) = NAMES.binary_search_by(|(name, _)| (*name).cmp(text)) {
        return NAMES.get(index).map(|(_, port)| *port);
    }
    u16::try_from(parse_decimal(label)?).ok().filter(|port| *port > 0)
}

/// Parses a decimal number. Rejects a sign and leading zeros, so that each number has only one name.
pub(crate) fn parse_decimal(label: &[u8]) -> Option<u32> {
    let has_leading_zero = matches!(label, [b'0', _, ..]);
    if has_leading_zero || !label.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(label).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers() {
        assert!(NAMES.is_sorted_by(|a, b| a.0 < b.0));
        let table: &[(&str, Option<u16>)] = &[
            ("http", Some(80)),
            ("8080", Some(8080)),
            ("080", None),
            ("0", None),
            ("65536", None),
            ("+80", None),
            ("", None),
            ("nonesuch", None),
        ];
        for (label, expected) in table {
            assert_eq!(parse_port(label.as_bytes()), *expected, "{label}");
        }
    }
}
