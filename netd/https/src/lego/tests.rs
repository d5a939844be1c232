use std::{
    io::{Read, Write},
    process::{Command, Stdio},
};

use super::*;
use crate::{acme::generate_certificate_key, authority::UserSecret, certificate::tests::certificate};

const CNAME: &str =
    "2026/01/02 03:04:05 [INFO] Found CNAME entry for \"_acme-challenge.a.test.\": \"lb.cloud.example.\"\n";

#[test]
fn the_job_gets_no_key_of_a_certificate_and_its_specification_no_secret() {
    let dns = DnsProvider {
        secret: Some(UserSecret {
            name: "dns".into(),
            content: Some(b"API_TOKEN=hunter2".to_vec()),
        }),
        wait_ms: Some(90_000),
        ..DnsProvider::default()
    };
    let authority = Authority {
        directory: "https://ca.test:14000/dir".into(),
        dns: Some(dns),
        ..Authority::default()
    };
    let order = DnsOrder {
        name: "*.a.test",
        key: &generate_certificate_key().unwrap(),
        authority: &authority,
        account_key: &AccountKey::from_pkcs8(&AccountKey::generate().unwrap()).unwrap(),
        account_url: "https://ca.test:14000/account/1",
        replaced: Some(&certificate("*.a.test")),
    };

    let spec = serde_json::to_string(&order.container("/input").unwrap()).unwrap();
    assert!(!spec.contains("hunter2") && !spec.contains("PRIVATE"), "{spec}");
    assert!(
        spec.contains("--cert.timeout=600") && spec.contains("--dns.propagation-wait=90000ms"),
        "{spec}"
    );

    let input = order.input().unwrap();
    let mut with_keys = Vec::new();
    for entry in tar::Archive::new(&input[..]).entries().unwrap() {
        let mut entry = entry.unwrap();
        let mut text = String::new();
        entry.read_to_string(&mut text).unwrap();
        if text.contains("PRIVATE KEY") {
            with_keys.push(entry.path().unwrap().display().to_string());
        }
    }
    let account_key = "accounts/ca.test_14000/netd@netd.invalid/keys/netd@netd.invalid.key";
    assert_eq!(with_keys, [account_key]);
}

#[test]
fn a_shell_reads_back_each_value_unchanged() {
    for value in ["a'b", "$(id) `id` $HOME", "\"\\", "two\nlines", "'; exit 1; '", ""] {
        let script = export_lines(&Variables::from([("A".to_owned(), value.to_owned())])) + "printf %s \"$A\"";
        let mut shell = Command::new("sh");
        let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        shell.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        assert_eq!(shell.wait_with_output().unwrap().stdout, value.as_bytes());
    }
}

#[test]
fn values_are_masked_longest_first_and_also_as_urls_have_them() {
    let variables = [
        ("A_TOKEN", "a/b"),
        ("A_TTL", "60"),
        ("A_USER", "someone"),
        ("A_KEY", ""),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    assert_eq!(
        mask_lines(&variables.into()),
        "A_USER someone\nA_TOKEN a%2Fb\nA_TOKEN a/b\n"
    );
}

#[test]
fn a_failure_has_the_reason_of_lego_and_a_hint() {
    let obtain = "2026/01/02 03:04:05 [INFO] [*.a.test] acme: Preparing to solve DNS-01\n\
                  2026/01/02 03:04:05 Could not obtain certificates:\n\
                  \terror: one or more domains had a problem:\n";
    for (stderr, start, hint) in [
        (
            format!("{obtain}[*.a.test] [*.a.test] acme: error presenting token: dns: bad authentication"),
            "lego says: acme: error presenting token: dns: bad authentication;",
            "the credentials",
        ),
        (
            format!("{obtain}acme: error: 403 :: urn:ietf:params:acme:error:unauthorized :: No TXT record; try: rm"),
            "lego says: acme: error: 403",
            "public zone",
        ),
        (
            "2026/01/02 03:04:05 unrecognized DNS provider: cloud".into(),
            "lego says: unrecognized DNS provider: cloud;",
            "lego dnshelp",
        ),
        (
            format!("{CNAME}{obtain}[*.a.test] acme: error presenting token: dnsupdate: failed to insert"),
            "lego says: acme: error presenting token",
            "CNAME to lb.cloud.example; if the TXT record does not belong there, add LEGO_DISABLE_CNAME_SUPPORT=true",
        ),
        (
            format!(
                "{obtain}[*.a.test] propagation: time limit exceeded: last error: \
                 authoritative nameservers: DNS call error: read udp"
            ),
            "lego says: propagation",
            "acme-dns-wait=2m",
        ),
        (
            format!("{obtain}*.a.test: certificate: time limit exceeded"),
            "lego says",
            "the CA is slow",
        ),
        ("lego: line 0: lego: not found".into(), "lego says", "acme-dns-image"),
        (String::new(), "lego has failed: killed", "acme-dns-image"),
    ] {
        let failure = explain_failure(&Vec::from_iter(stderr.lines().map(str::to_owned)), "killed");
        assert!(failure.why.starts_with(start), "{failure:?}");
        assert!(model::hint::split(&failure.why).1.contains(hint), "{failure:?}");
    }
}

#[test]
fn a_job_that_sleeps_at_a_rate_limit_has_the_reason_of_the_ca() {
    let refusal = "2026/01/02 03:04:05 [WARN] retry: acme: error: 429 :: urn:ietf:params:acme:error:rateLimited :: \
                   too many certificates";
    let failure = explain_timeout(&[CNAME.into(), refusal.into()], "lego's job has not ended");
    let (reason, hint) = model::hint::split(&failure.why);
    assert!(reason.ends_with("too many certificates"), "{reason}");
    assert!(hint.contains("wildcard") && !hint.contains("CNAME"), "{hint}");
}

#[test]
fn route_53_gets_a_region_unless_the_user_names_one() {
    for (code, given, region) in [
        ("route53", None, "us-east-1"),
        ("route53", Some("cn-north-1"), "cn-north-1"),
        ("rfc2136", None, ""),
    ] {
        let variables = Variables::from_iter(given.map(|region| ("AWS_DEFAULT_REGION".to_owned(), region.to_owned())));
        let script = provider_environment(code, &variables) + "printf %s \"$AWS_DEFAULT_REGION\"";
        let output = Command::new("sh").env_clear().args(["-c", &script]).output().unwrap();
        assert_eq!(output.stdout, region.as_bytes());
    }
}
