//! Turns the output of lego's job into a certificate, or into a failure with a hint.
//!
//! lego reports a failure only as text. The text chooses the hint and nothing else: each failure gets the same backoff.

use crate::{Certificate, OrderFailure, acme::failure::advice_for_problem};

/// The shape of the time stamp that begins each of lego's messages. `0` stands for any digit.
const STAMP_PATTERN: &str = "0000/00/00 00:00:00 ";
/// Words that lego puts before each reason.
const PREAMBLES: [&str; 2] = [
    "Could not obtain certificates:",
    "error: one or more domains had a problem:",
];
const PROBLEM_URN: &str = "urn:ietf:params:acme:error:";
/// lego logs `Found CNAME entry for "NAME": "TARGET"` for each CNAME that it follows.
const CNAME_MESSAGE: &str = "[INFO] Found CNAME entry for ";
const MAX_NAME_BYTES: usize = 253;
/// How many lines are quoted of output that is not lego's, such as a shell's error.
const MAX_FOREIGN_LINES: usize = 3;

const RESOLVER_ADVICE: &str =
    "the name's zone must be in public DNS; if the managers see a private copy of it, set acme-dns-resolvers";
const IMAGE_ADVICE: &str = "acme-dns-image must name an image with lego 4, sh, tar and awk";
const SLOW_CA_ADVICE: &str = "the CA is slow, and netd keeps trying; if this lasts, choose another with acme-directory";

/// Hints for a TXT record that lego could not create or find, by a part of its message. The first match counts.
const RECORD_ADVICE: [(&str, &str); 6] = [
    ("could not find zone", RESOLVER_ADVICE),
    ("could not find the start of authority", RESOLVER_ADVICE),
    ("could not determine authoritative", RESOLVER_ADVICE),
    (
        "authoritative nameservers: DNS call error",
        "let the managers reach the zone's name servers on port 53, or skip that check: netctl cluster update acme-dns-wait=2m",
    ),
    (
        "propagation: time limit exceeded",
        "raise the provider's variable *_PROPAGATION_TIMEOUT; if the managers see a private copy of the zone, set acme-dns-resolvers",
    ),
    (
        "error presenting token",
        "check that the credentials in the secret of acme-dns-secret may change the name's zone",
    ),
];

/// Hints for other failures.
const OTHER_ADVICE: [(&str, &str); 8] = [
    (
        "unrecognized DNS provider",
        "set acme-dns-provider to one of the codes that `lego dnshelp` lists",
    ),
    (
        "some credentials information are missing",
        "put these variables into a new secret, and name it in acme-dns-secret",
    ),
    ("certificate: time limit exceeded", SLOW_CA_ADVICE),
    ("the server didn't respond to our request", SLOW_CA_ADVICE),
    (
        "Could not create client",
        "each manager must reach acme-directory, and trust it by acme-ca",
    ),
    ("flag provided but not defined", IMAGE_ADVICE),
    ("lego: not found", IMAGE_ADVICE),
    ("awk: not found", IMAGE_ADVICE),
];

/// Joins the chain that a successful job has printed with its `key`, and checks that both fit `name`.
pub fn read_certificate(stdout: &[String], name: &str, key: &str) -> Result<Certificate, OrderFailure> {
    let pem = format!("{}\n{key}", stdout.join("\n"));
    Certificate::parse(pem.as_bytes(), name)
        .map_err(|why| OrderFailure::new(&format!("lego's output {why}"), IMAGE_ADVICE))
}

/// Words the failure of a job from its standard error. `task_message` is the runner's account of how the job ended.
pub fn explain_failure(stderr: &[String], task_message: &str) -> OrderFailure {
    let reason = last_message(stderr);
    if reason.is_empty() {
        return OrderFailure::new(&format!("lego has failed: {task_message}"), IMAGE_ADVICE);
    }
    OrderFailure::new(&format!("lego says: {reason}"), &advice_for(&reason, stderr))
}

/// Words the failure of a job that has passed its deadline, as `account` says, from what it has printed so far.
pub fn explain_timeout(stderr: &[String], account: &str) -> OrderFailure {
    // At a rate limit, lego logs the CA's refusal and sleeps for its `Retry-After`, which can be days.
    let reason = last_message(stderr);
    if problem_kind(&reason).is_some() {
        return OrderFailure::new(&format!("{account}: {reason}"), &advice_for(&reason, stderr));
    }

    let advice = "if the managers see a private copy of the name's zone, set acme-dns-resolvers; \
                  if they cannot reach its name servers, set acme-dns-wait";
    OrderFailure::new(account, &with_cname_advice(advice, stderr))
}

/// Returns lego's last message on one line. lego ends with its reason, which may have several lines.
fn last_message(stderr: &[String]) -> String {
    let start = stderr.iter().rposition(|line| strip_stamp(line).is_some());
    let start = start.unwrap_or(stderr.len().saturating_sub(MAX_FOREIGN_LINES));

    let mut message = String::new();
    for line in &stderr[start..] {
        let mut line = strip_stamp(line).unwrap_or(line).trim();
        // lego repeats the name in brackets, which netd's message has already.
        while let Some((_, rest)) = line.strip_prefix('[').and_then(|rest| rest.split_once("] ")) {
            line = rest;
        }
        if !line.is_empty() && !PREAMBLES.contains(&line) {
            message.push_str(line);
            message.push(' ');
        }
    }
    message.trim_end().to_owned()
}

fn strip_stamp(line: &str) -> Option<&str> {
    let (stamp, rest) = line.split_at_checked(STAMP_PATTERN.len())?;
    let shape = stamp.chars().map(|c| if c.is_ascii_digit() { '0' } else { c });
    shape.eq(STAMP_PATTERN.chars()).then_some(rest)
}

fn advice_for(reason: &str, stderr: &[String]) -> String {
    if let Some((_, advice)) = OTHER_ADVICE.iter().find(|(part, _)| reason.contains(part)) {
        return (*advice).to_owned();
    }
    if let Some((_, advice)) = RECORD_ADVICE.iter().find(|(part, _)| reason.contains(part)) {
        return with_cname_advice(advice, stderr);
    }

    match problem_kind(reason) {
        Some("dns" | "unauthorized" | "incorrectResponse" | "connection") => with_cname_advice(
            "the CA did not find lego's TXT record; acme-dns-provider must host the name's public zone, \
             and a fixed acme-dns-wait must be long enough",
            stderr,
        ),
        Some(kind) => advice_for_problem(kind).to_owned(),
        None => {
            "compare the secret of acme-dns-secret with the variables that `lego dnshelp -c PROVIDER` lists".to_owned()
        }
    }
}

/// Returns the type of the CA's error that `reason` quotes, such as `rateLimited`.
fn problem_kind(reason: &str) -> Option<&str> {
    let (_, after_urn) = reason.split_once(PROBLEM_URN)?;
    after_urn.split(|c: char| !c.is_ascii_alphabetic()).next()
}

/// Puts a CNAME that lego has followed before `advice`.
///
/// A wildcard's CNAME also covers `_acme-challenge`, and leads lego into the zone of a balancer. But a user may have
/// delegated the record on purpose, and then `advice` holds.
fn with_cname_advice(advice: &str, stderr: &[String]) -> String {
    match stderr.iter().find_map(|line| parse_cname_target(line)) {
        Some(target) => format!(
            "lego has followed a CNAME to {target}; if the TXT record does not belong there, \
             add LEGO_DISABLE_CNAME_SUPPORT=true to the variables of acme-dns-secret; otherwise {advice}"
        ),
        None => advice.to_owned(),
    }
}

fn parse_cname_target(line: &str) -> Option<&str> {
    let (_, target) = strip_stamp(line)?.strip_prefix(CNAME_MESSAGE)?.rsplit_once(": ")?;
    let target = target.trim().trim_matches(['"', '.']);
    // A name server has chosen this text, and it enters a hint. `$` begins a masked value.
    let is_name = target.chars().all(|c| c.is_ascii_alphanumeric() || "-_.$".contains(c));
    (is_name && target.len() <= MAX_NAME_BYTES).then_some(target)
}
