//! Who publishes a release: its address, and the contact for security reports. The maintainer supplies both.
//!
//! Both are pasted into a shell script and into configuration files, so they may hold no character that needs quoting.

use std::fmt;
use std::str::FromStr;

/// The address of a release's folder, without a final slash.
#[derive(Debug, Clone)]
pub(crate) struct Url(String);

impl Url {
    pub(crate) fn is_encrypted(&self) -> bool {
        self.0.starts_with("https://")
    }
}

impl FromStr for Url {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Url, Self::Err> {
        let text = text.trim_end_matches('/');
        let location = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
        match location {
            None => Err("it must begin with https:// and a host"),
            Some(location) if is_plain(location, "-._~:/[]") => Ok(Url(text.to_owned())),
            Some(_) => Err("it may hold only letters, digits and - . _ ~ : / [ ]"),
        }
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Contact {
    Mail(String),
    Page(Url),
}

impl Contact {
    pub(crate) fn as_uri(&self) -> String {
        match self {
            Contact::Mail(address) => format!("mailto:{address}"),
            Contact::Page(url) => url.to_string(),
        }
    }
}

impl FromStr for Contact {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Contact, Self::Err> {
        if text.starts_with("https://") {
            return text.parse().map(Contact::Page);
        }
        let address = text.strip_prefix("mailto:").unwrap_or(text);
        match address.split_once('@') {
            Some((user, domain)) if is_plain(user, "-._+") && is_plain(domain, "-.") => {
                Ok(Contact::Mail(address.to_owned()))
            }
            _ => Err("it must be a bare e-mail address, or begin with https://"),
        }
    }
}

/// Whether `text` is not empty, and has only ASCII letters, digits and the characters of `others`.
fn is_plain(text: &str, others: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_needs_no_quoting() {
        for (text, expected) in [
            ("https://example.com/netd/", Some("https://example.com/netd")),
            ("http://[fd18::1]:8000", Some("http://[fd18::1]:8000")),
            ("example.com", None),
            ("https://", None),
            ("https://example.com/a b", None),
            ("https://example.com/$releasever", None),
            ("https://example.com/'", None),
        ] {
            let parsed = text.parse::<Url>().ok().map(|url| url.to_string());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }

    #[test]
    fn a_contact_is_a_mail_address_or_a_page() {
        for (text, expected) in [
            ("security@example.com", Some("mailto:security@example.com")),
            ("mailto:security@example.com", Some("mailto:security@example.com")),
            ("https://example.com/report", Some("https://example.com/report")),
            ("http://example.com/report", None),
            ("Security <security@example.com>", None),
            ("security@", None),
        ] {
            let parsed = text.parse::<Contact>().ok().map(|contact| contact.as_uri());
            assert_eq!(parsed.as_deref(), expected, "{text}");
        }
    }
}
