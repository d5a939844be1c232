//! The flags of `netctl service publish` that set the options of an HTTPS route.

use clap::Args;
use model::{
    ApiError, Code,
    https::options::{Redirect, parse_challenge, parse_header, parse_header_name, parse_upstream},
    spec::{HttpsRouteSpec, UpstreamProtocol},
};

/// An option that is not given keeps its value.
#[derive(Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Options of https://NAME")]
pub(crate) struct RouteFlags {
    /// The secret that holds your own chain and key as PEM; "" lets netd order a certificate. It applies to all
    /// routes of the name.
    #[arg(long, value_name = "SECRET")]
    certificate: Option<String>,
    /// How netd proves control of the name. Default: dns for a wildcard, else http.
    #[arg(long, value_name = "http|dns")]
    challenge: Option<String>,
    /// Redirect to this URL, followed by the rest of the path; "" leads to the tasks again. The status is 308.
    #[arg(long, value_name = "URL")]
    redirect: Option<String>,
    /// Remove the route's path from each request, so that the tasks see /api/users as /users. The header
    /// X-Forwarded-Prefix names the path.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    strip_prefix: Option<bool>,
    /// Ask for a password. The secret has a line USER:PASSWORD for each user; none lets everybody pass.
    /// Default: that of the route above.
    #[arg(long, value_name = "SECRET")]
    password_secret: Option<String>,
    /// Set a header in each response, or with an empty value remove it from them. May be repeated.
    #[arg(long, value_name = "NAME: VALUE")]
    header: Vec<String>,
    /// Leave this header to the application again. May be repeated.
    #[arg(long, value_name = "NAME")]
    header_rm: Vec<String>,
    /// What the tasks speak: HTTP/1.1 (default), HTTP/2 without TLS as for gRPC, or TLS. With tls, the proxy accepts
    /// any certificate.
    #[arg(long, value_name = "http|h2c|tls")]
    upstream: Option<String>,
    /// Take the route from the service that has it, with its options, and without losing a request.
    #[arg(long = "move")]
    pub(super) take_over: bool,
}

impl RouteFlags {
    pub(super) fn removes_password(&self) -> bool {
        self.password_secret.as_deref() == Some("none")
    }

    /// Changes `route` as the flags say. `port` is the one in the URL, if the user has written one.
    pub(super) fn apply(&self, route: &mut HttpsRouteSpec, port: Option<u16>) -> Result<(), ApiError> {
        match self.redirect.as_deref() {
            None if port.is_none() => {}
            None | Some("") => route.redirect = None,
            Some(target) => {
                route.redirect = Some(Redirect::parse(target)?.to_string());
                route.port = None;
                route.upstream = None;
                route.strip_prefix = false;
            }
        }
        route.port = port.or(route.port);
        route.strip_prefix = self.strip_prefix.unwrap_or(route.strip_prefix);
        if let Some(text) = &self.upstream {
            route.upstream = Some(parse_upstream(text)?).filter(|protocol| *protocol != UpstreamProtocol::Http);
        }

        if let Some(secret) = &self.certificate {
            route.certificate = Some(secret.clone()).filter(|secret| !secret.is_empty());
            if route.certificate.is_some() {
                route.challenge = None;
            }
        }
        if let Some(text) = &self.challenge {
            route.challenge = Some(parse_challenge(text)?);
        }

        match self.password_secret.as_deref() {
            None => {}
            Some("none") => route.password = None,
            // This is most likely a variable that was not set. It must not leave the site open.
            Some("") => {
                let hint = "name a secret, or write none for a route that everybody may use";
                return Err(ApiError::new(Code::Invalid, "--password-secret is empty", hint));
            }
            Some(secret) => route.password = Some(secret.to_owned()),
        }

        // A client of the API may have stored a name with other capitals.
        for name in &self.header_rm {
            let name = parse_header_name(name)?;
            route.headers.retain(|stored, _| !stored.eq_ignore_ascii_case(&name));
        }
        for text in &self.header {
            let (name, value) = parse_header(text)?;
            route.headers.retain(|stored, _| !stored.eq_ignore_ascii_case(&name));
            route.headers.insert(name, value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use serde_json::json;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        flags: RouteFlags,
    }

    #[test]
    fn a_flag_changes_its_own_option_and_those_that_it_excludes() {
        let guarded = json!({"port": 80, "password": "staff", "strip_prefix": true, "headers": {"x-a": "1"}});
        let redirect = json!({"redirect": "https://a.test"});
        for (before, words, port, after) in [
            (&guarded, "", None, guarded.clone()),
            (
                &guarded,
                "--password-secret none --strip-prefix=false --header-rm X-A --upstream http",
                Some(81),
                json!({"port": 81}),
            ),
            (
                &guarded,
                "--redirect B.test --header X-A:2",
                None,
                json!({"redirect": "https://b.test", "password": "staff", "headers": {"X-A": "2"}}),
            ),
            (&redirect, "", None, redirect.clone()),
            (
                &redirect,
                "--upstream grpc",
                Some(80),
                json!({"port": 80, "upstream": "h2c"}),
            ),
        ] {
            let line = Line::parse_from(["publish"].into_iter().chain(words.split_whitespace()));
            let mut route = serde_json::from_value(before.clone()).unwrap();
            line.flags.apply(&mut route, port).unwrap();
            assert_eq!(json!(route), after, "{words}");
        }
    }
}
