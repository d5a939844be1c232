//! Parses HTTPS routes as users write them, such as `shop.example.com=8080`.
//!
//! A *route* leads from a public host name to a port of a service's tasks. Users set routes with netctl or in the
//! label `netd.https`. Both end up in the service's field `https`; [`follow_labels`] keeps it in step with the label.

use std::collections::BTreeMap;

use released_model::{ApiError, Code, ServiceSpec, spec::HttpsRoute, text::unquoted};

/// Holds `NAME=PORT`, or several with commas between them.
pub const LABEL: &str = "netd.https";
/// Names the secret with the certificate for all names of [`LABEL`]. With the suffix `.NAME`, it applies to one.
pub const CERTIFICATE_LABEL: &str = "netd.https.certificate";
/// The name of the proxy's service, of its own network and of its secret.
pub const PROXY: &str = "netd-proxy";

/// The ACME directory of the default CA.
pub const DEFAULT_DIRECTORY: &str = "https://acme-v02.api.letsencrypt.org/directory";
pub const DEFAULT_IMAGE: &str = "caddy:2.11";
/// The proxy holds the keys of all certificates, so by default it runs only on managers.
pub const DEFAULT_CONSTRAINT: &str = "node.role==manager";

/// The limits of a DNS name in text form, and of each of its labels.
const MAX_NAME_BYTES: usize = 253;
const MAX_DNS_LABEL_BYTES: usize = 63;

/// Validates and normalizes a host name, so `HTTPS://Name./` becomes `name`. The first label may be `*`.
pub fn parse_name(text: &str) -> Result<String, ApiError> {
    let lower = unquoted(text.trim()).to_ascii_lowercase();
    let mut name = lower.strip_prefix("https://").unwrap_or(&lower);
    for suffix in ["/", ":443", "."] {
        name = name.strip_suffix(suffix).unwrap_or(name);
    }

    let (why, hint) = if !name.is_ascii() {
        ("has letters outside of ASCII", "write it in Punycode, as xn--...")
    } else if name.contains(',') {
        ("holds several names", "publish one at a time")
    } else if name.contains("://") {
        (
            "has another scheme than https",
            "write https://NAME; plain requests are redirected",
        )
    } else if name.contains('/') {
        ("has a path", "route whole names, or run a proxy of your own")
    } else if name.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok() {
        ("is an address", "use a DNS name that leads to it")
    } else if name.contains(':') {
        (
            "has a port, but the proxy serves only 443",
            "write NAME=PORT for the port of the tasks",
        )
    } else if !is_dns_name(name) {
        ("is not a DNS name", "use letters, digits, '-' and '.'")
    } else {
        return Ok(name.to_owned());
    };
    Err(ApiError::new(
        Code::Invalid,
        format!("\"{:.300}\" {why}", text.escape_debug().to_string()),
        hint,
    ))
}

fn is_dns_name(name: &str) -> bool {
    let without_wildcard = name.strip_prefix("*.").unwrap_or(name);
    name.len() <= MAX_NAME_BYTES && without_wildcard.split('.').all(is_dns_label)
}

fn is_dns_label(label: &str) -> bool {
    (1..=MAX_DNS_LABEL_BYTES).contains(&label.len())
        && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
        && !label.starts_with('-')
        && !label.ends_with('-')
}

/// Reads `NAME` or `NAME=PORT`.
pub fn parse_route(text: &str) -> Result<(String, Option<u16>), ApiError> {
    let Some((name, port)) = unquoted(text.trim()).split_once('=') else {
        return Ok((parse_name(text)?, None));
    };
    let name = parse_name(name)?;
    match port.trim().parse() {
        Ok(port @ 1..) => Ok((name, Some(port))),
        _ => {
            let message = format!("\"{port:.80}\" is not a port from 1 to 65535");
            Err(ApiError::new(
                Code::Invalid,
                message,
                "write NAME=PORT, with commas between several",
            ))
        }
    }
}

/// Looks up a label of the service, or else of its containers, which is where Compose's `labels` go.
fn find_label<'a>(spec: &'a ServiceSpec, key: &str) -> Option<&'a str> {
    let mut labels = spec.labels.iter().chain(&spec.run().container_labels);
    labels
        .find(|(name, _)| name.eq_ignore_ascii_case(key))
        .map(|(_, text)| unquoted(text.trim()))
}

/// The routes that a service's labels name.
pub fn routes_from_labels(spec: &ServiceSpec) -> Result<BTreeMap<String, HttpsRoute>, ApiError> {
    let label_error = |why: String, hint: String| ApiError::new(Code::Invalid, format!("label {LABEL}: {why}"), hint);
    let mut routes = BTreeMap::new();
    let entries = find_label(spec, LABEL).unwrap_or_default().split([',', '\n']);
    for entry in entries.filter(|entry| !entry.trim().is_empty()) {
        let (name, port) = parse_route(entry).map_err(|e| label_error(e.message, e.hint))?;
        let port = port.ok_or_else(|| {
            label_error(
                format!("{name} lacks the port of the tasks"),
                format!("write {name}=8080"),
            )
        })?;

        let secret = find_label(spec, &format!("{CERTIFICATE_LABEL}.{name}")).or(find_label(spec, CERTIFICATE_LABEL));
        let route = HttpsRoute::new(port, secret.map(str::to_owned));
        if routes
            .insert(name.clone(), route)
            .is_some_and(|other| other.port != port)
        {
            return Err(label_error(format!("{name} has two ports"), "name it once".into()));
        }
    }
    Ok(routes)
}

/// Updates the field `https` from the labels, for a service whose specification was `previous`.
///
/// Routes that came from no label are kept, so a deployment does not remove those that netctl has added.
pub fn follow_labels(spec: &mut ServiceSpec, previous: &ServiceSpec) -> Result<(), ApiError> {
    let routes = match check_labels(spec) {
        Err(_) if has_dormant_labels(spec, previous) => return Ok(()),
        routes => routes?,
    };

    for name in routes_from_labels(previous).unwrap_or_default().keys() {
        spec.fields.https.remove(name);
    }
    spec.fields.https.extend(routes);
    Ok(())
}

/// Whether the service's HTTPS labels are unchanged, and have never taken effect.
///
/// Release 0.3 stored any label without checking it, and such a service must remain updatable.
pub fn has_dormant_labels(spec: &ServiceSpec, previous: &ServiceSpec) -> bool {
    let are_in_effect =
        check_labels(previous).is_ok_and(|routes| routes.keys().all(|name| previous.fields.https.contains_key(name)));
    !are_in_effect && labels_of_https(spec).eq(labels_of_https(previous))
}

fn labels_of_https(spec: &ServiceSpec) -> impl Iterator<Item = (&String, &String)> {
    let labels = spec.labels.iter().chain(&spec.run().container_labels);
    labels.filter(|(key, _)| key.to_ascii_lowercase().starts_with(LABEL))
}

/// Like [`routes_from_labels`], but also refuses a label of a certificate that applies to none of the routes.
pub fn check_labels(spec: &ServiceSpec) -> Result<BTreeMap<String, HttpsRoute>, ApiError> {
    let routes = routes_from_labels(spec)?;

    // If a misspelt label were ignored, netd would order a certificate, and reveal a private name to a public CA.
    let is_known = |key: &str| match key.strip_prefix(CERTIFICATE_LABEL) {
        Some("") => !routes.is_empty(),
        Some(name) => name.strip_prefix('.').is_some_and(|name| routes.contains_key(name)),
        None => !key.starts_with("netd.https."),
    };

    let mut keys = spec.labels.keys().chain(spec.run().container_labels.keys());
    if let Some(key) = keys.find(|key| !is_known(&key.to_ascii_lowercase())) {
        let message = format!("the label {key:.300} applies to no name in the label {LABEL}");
        return Err(ApiError::new(
            Code::Invalid,
            message,
            format!("remove it, or write {CERTIFICATE_LABEL}.NAME"),
        ));
    }
    Ok(routes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(labels: &[(&str, &str)]) -> ServiceSpec {
        let labels = labels
            .iter()
            .map(|(key, text)| (key.to_string(), text.to_string()))
            .collect();
        ServiceSpec {
            labels,
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn a_label_is_read_as_people_type_it() {
        let wanted = BTreeMap::from([("a.test".to_owned(), HttpsRoute::new(80, None))]);
        for text in [
            "a.test=80",
            " A.Test. = 80 ,",
            "\"https://a.test/=80\"",
            "a.test=80\r\na.test:443=80\r\n",
        ] {
            assert_eq!(routes_from_labels(&with(&[(LABEL, text)])).unwrap(), wanted, "{text}");
        }
    }

    #[test]
    fn anything_but_a_name_and_a_port_is_refused_with_its_cause() {
        for (text, cause) in [
            ("a.test", "lacks the port"),
            ("a.test=0", "not a port"),
            ("a.test:8080", "has a port"),
            ("a.test/api=80", "has a path"),
            ("http://a.test=80", "scheme"),
            ("192.0.2.1=80", "an address"),
            ("bücher.test=80", "ASCII"),
            ("{env.HOME}=80", "not a DNS name"),
            ("..=80", "not a DNS name"),
            ("a.*.test=80", "not a DNS name"),
            ("=80", "not a DNS name"),
            ("a.test=80,a.test=81", "two ports"),
        ] {
            let message = routes_from_labels(&with(&[(LABEL, text)])).unwrap_err().message;
            assert!(message.contains(cause), "{text}: {message}");
        }
    }

    #[test]
    fn a_wrong_label_is_refused_only_if_it_is_new_or_changed() {
        for labels in [[(LABEL, "true")], [("netd.https.redirect", "on")]] {
            let had = with(&labels);
            let mut spec = had.clone();
            follow_labels(&mut spec, &had).unwrap();
            assert_eq!(spec, had);

            assert!(follow_labels(&mut spec, &ServiceSpec::default()).is_err());
            assert!(follow_labels(&mut with(&[(labels[0].0, "yes")]), &had).is_err());
        }
    }

    #[test]
    fn labels_change_only_their_own_routes() {
        let mut had = with(&[(LABEL, "old.test=80")]);
        had.fields.https.insert("typed.test".into(), HttpsRoute::new(81, None));
        follow_labels(&mut had, &ServiceSpec::default()).unwrap();
        let mut spec = with(&[(LABEL, "new.test=80"), ("netd.https.certificate.new.test", "pem")]);
        spec.fields = had.fields.clone();
        follow_labels(&mut spec, &had).unwrap();
        assert!(spec.fields.https.keys().eq(["new.test", "typed.test"]));
        assert_eq!(spec.fields.https["new.test"].certificate.as_deref(), Some("pem"));
        assert!(follow_labels(&mut with(&[(LABEL, "a.test=80"), ("netd.https.cert", "pem")]), &had).is_err());
    }
}
