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
/// How many lines are quoted of output that is not lego's, such as a shell's error.
const MAX_FOREIGN_LINES: usize = 3;

const RESOLVER_ADVICE: &str =
    "the name's zone must be in public DNS; if the managers see a private copy of it, set acme-dns-resolvers";
const IMAGE_ADVICE: &str = "acme-dns-image must name an image with lego 4, sh, tar and awk";

/// Hints by a part of lego's message. The first match counts.
const ADVICE: [(&str, &str); 11] = [
    (
        "unrecognized DNS provider",
        "set acme-dns-provider to one of the codes that `lego dnshelp` lists",
    ),
    (
        "some credentials information are missing",
        "put these variables into a new secret, and name it in acme-dns-secret",
    ),
    ("could not find zone", RESOLVER_ADVICE),
    ("could not find the start of authority", RESOLVER_ADVICE),
    ("could not determine authoritative", RESOLVER_ADVICE),
    (
        "propagation: time limit exceeded",
        "raise the provider's variable *_PROPAGATION_TIMEOUT; if the managers see a private copy of the zone, set acme-dns-resolvers",
    ),
    (
        "error presenting token",
        "check that the credentials in the secret of acme-dns-secret may change the name's zone",
    ),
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
    OrderFailure::new(&format!("lego says: {reason}"), advice_for(&reason))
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

fn advice_for(reason: &str) -> &'static str {
    if let Some((_, advice)) = ADVICE.iter().find(|(part, _)| reason.contains(part)) {
        return advice;
    }

    let Some((_, after_urn)) = reason.split_once(PROBLEM_URN) else {
        return "compare the secret of acme-dns-secret with the variables that `lego dnshelp -c PROVIDER` lists";
    };
    match after_urn
        .split(|c: char| !c.is_ascii_alphabetic())
        .next()
        .unwrap_or_default()
    {
        "dns" | "unauthorized" | "incorrectResponse" | "connection" => {
            "the CA did not find lego's TXT record; acme-dns-provider must host the name's public zone"
        }
        kind => advice_for_problem(kind),
    }
}
