//! Reads the users of a route from its secret, and hashes their passwords for the proxy.
//!
//! The secret has a line `USER:PASSWORD` for each user. In place of the password it may have a bcrypt hash, as
//! `htpasswd -B` writes it. No error quotes any part of the secret.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Mutex,
};

use model::{ApiError, Code, limits::MAX_ROUTE_USERS};
use netd_util::IgnorePoison;
use ring::digest::{SHA256, digest};

use crate::Secrets;

const MAX_USER_BYTES: usize = 128;
/// bcrypt ignores all further bytes.
const MAX_PASSWORD_BYTES: usize = 72;
/// The default of `htpasswd -B`, about 2 ms. Each wrong guess of a stranger costs the proxy of all sites that much.
/// A higher cost would protect little: the hash exists only beside the keys of all certificates.
const COST: u32 = 5;
/// The highest cost of a user's own hash, about 0.2 s for each guess.
const MAX_COST: u32 = 12;
/// Twice the users that all routes of a cluster can have, so that one configuration never empties the cache twice.
const MAX_CACHED_HASHES: usize = 100_000;
/// The starts of the hashes that htpasswd and crypt(3) write, and that Caddy cannot check.
const OTHER_HASHES: [&str; 6] = ["$apr1$", "{SHA}", "$1$", "$5$", "$6$", "$argon2"];

/// It has no `Debug`, since it holds a password.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: String,
    password: Password,
}

#[derive(Clone, PartialEq, Eq)]
enum Password {
    Plain { text: String, salt: [u8; 16] },
    Hashed(String),
}

/// Why a secret is no list of users. Each message completes the sentence "the secret NAME ...".
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    #[error("is not text in UTF-8")]
    NotText,
    #[error("has no user")]
    Empty,
    #[error("has more than {MAX_ROUTE_USERS} users")]
    TooMany,
    #[error("has no USER:PASSWORD in line {0}")]
    NoPair(usize),
    #[error("has a user of more than {MAX_USER_BYTES} bytes, or with a control character, in line {0}")]
    BadUser(usize),
    #[error("repeats a user in line {0}")]
    Repeated(usize),
    #[error("has a password of more than {MAX_PASSWORD_BYTES} bytes in line {0}")]
    LongPassword(usize),
    #[error("has a hash in line {0} that is not bcrypt with a cost from 4 to {MAX_COST}")]
    OtherHash(usize),
}

/// Reads the users in the secret of this name.
pub(crate) fn read_users(secrets: &dyn Secrets, secret: &str) -> Result<Vec<User>, ApiError> {
    let hint = "create a secret with a line USER:PASSWORD for each user, or with the output of htpasswd -nB USER";
    // The name is not repeated, because a user may have typed the password itself in its place.
    let bytes = secrets.of_users(secret).ok_or_else(|| {
        ApiError::new(
            Code::Invalid,
            "the password must be the name of an existing secret",
            hint,
        )
    })?;
    parse_users(bytes, secret).map_err(|why| ApiError::new(Code::Invalid, format!("the secret {secret} {why}"), hint))
}

/// Warns of the lines in a valid secret that seem to have quotes or a comment. The format has neither, so they are
/// part of what the user must type.
pub(crate) fn find_warning(secrets: &dyn Secrets, secret: &str) -> Option<String> {
    let text = model::text::decode(secrets.of_users(secret)?).ok()?;
    let doubtful = user_lines(&text).filter(|(_, line)| has_quotes_or_comment(line));
    let numbers = netd_util::text::list_at_most(doubtful.map(|(number, _)| number), MAX_ROUTE_USERS);
    (!numbers.is_empty()).then(|| {
        model::hint::inline(
            &format!(
                "the secret {secret} has quotes or a comment in line {numbers}, \
                 which count as part of the user or the password"
            ),
            "if you do not mean that, use a new secret without them",
        )
    })
}

fn has_quotes_or_comment(line: &str) -> bool {
    const QUOTES: [char; 7] = ['"', '\'', '“', '”', '„', '‘', '’'];

    let (name, password) = line.split_once(':').unwrap_or_default();
    let mut parts = [line, name.trim(), password.trim()].into_iter();
    parts.any(|part| part.starts_with(QUOTES) && part.ends_with(QUOTES))
        || line.split_whitespace().any(|word| word.starts_with('#'))
}

/// Returns the trimmed lines that are neither empty nor comments, with their numbers.
fn user_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines().map(str::trim));
    lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Checks the content of a secret, and returns the number of its users.
pub fn count_users(bytes: &[u8]) -> Result<usize, UsersError> {
    Ok(parse_users(bytes, "")?.len())
}

fn parse_users(bytes: &[u8], secret: &str) -> Result<Vec<User>, UsersError> {
    let text = model::text::decode(bytes).map_err(|_| UsersError::NotText)?;
    let mut users = Vec::new();
    let mut names = BTreeSet::new();

    for (number, line) in user_lines(&text) {
        let pair = line.split_once(':').map(|(name, text)| (name.trim(), text.trim()));
        let (name, password) = pair
            .filter(|(name, password)| !name.is_empty() && !password.is_empty())
            .ok_or(UsersError::NoPair(number))?;
        if name.len() > MAX_USER_BYTES || name.chars().any(char::is_control) {
            return Err(UsersError::BadUser(number));
        }
        if !names.insert(name) {
            return Err(UsersError::Repeated(number));
        }
        if users.len() == MAX_ROUTE_USERS {
            return Err(UsersError::TooMany);
        }

        users.push(User {
            name: name.to_owned(),
            password: parse_password(password, number, derive_salt(secret, name))?,
        });
    }

    if users.is_empty() {
        return Err(UsersError::Empty);
    }
    Ok(users)
}

fn parse_password(text: &str, line: usize, salt: [u8; 16]) -> Result<Password, UsersError> {
    if ["$2a$", "$2b$", "$2y$"].iter().any(|start| text.starts_with(start)) {
        let cost = text.parse::<bcrypt::HashParts>().map(|parts| parts.get_cost());
        return match cost {
            Ok(4..=MAX_COST) => Ok(Password::Hashed(text.to_owned())),
            _ => Err(UsersError::OtherHash(line)),
        };
    }
    if OTHER_HASHES.iter().any(|start| text.starts_with(start)) {
        return Err(UsersError::OtherHash(line));
    }
    if text.len() > MAX_PASSWORD_BYTES {
        return Err(UsersError::LongPassword(line));
    }

    Ok(Password::Plain {
        text: text.to_owned(),
        salt,
    })
}

/// The salt is not random, so that every manager writes the same configuration and an election reloads nothing.
fn derive_salt(secret: &str, user: &str) -> [u8; 16] {
    let digest = digest(&SHA256, format!("netd password\n{secret}\n{user}").as_bytes());
    digest.as_ref().first_chunk().copied().unwrap_or_default()
}

impl User {
    /// Returns the bcrypt hash of the password, or `None` if the library refuses it.
    pub(crate) fn hash(&self) -> Option<String> {
        /// The leader builds the configuration after each change of the log, and hashing is slow by design.
        static CACHE: Mutex<BTreeMap<Vec<u8>, String>> = Mutex::new(BTreeMap::new());

        let (text, salt) = match &self.password {
            Password::Hashed(hash) => return Some(hash.clone()),
            Password::Plain { text, salt } => (text, *salt),
        };
        // The cache outlives the secret, so its key is not the password itself.
        let key = digest(&SHA256, &[&salt, text.as_bytes()].concat()).as_ref().to_vec();
        if let Some(hash) = CACHE.lock().ignore_poison().get(&key) {
            return Some(hash.clone());
        }

        let hash = bcrypt::hash_with_salt(text, COST, salt).ok()?.to_string();
        let mut cache = CACHE.lock().ignore_poison();
        if cache.len() >= MAX_CACHED_HASHES {
            cache.clear();
        }
        cache.insert(key, hash.clone());
        Some(hash)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_reads_the_same_however_it_was_saved() {
        let plain = parse_users("ann:s3: {x}\nbö:two".as_bytes(), "staff").unwrap();
        assert!(bcrypt::verify("s3: {x}", &plain[0].hash().unwrap()).unwrap());

        for text in [
            "ann:s3: {x}\r\nbö:two\r\n\r\n",
            "\u{feff}# The staff\n ann : s3: {x} \n\nbö: two\n",
        ] {
            assert!(parse_users(text.as_bytes(), "staff").unwrap() == plain, "{text:?}");
        }
    }

    #[test]
    fn quotes_and_comments_stay_in_the_password_with_a_warning() {
        for (line, password, is_doubtful) in [
            ("ann:\"s3\"", "\"s3\"", true),
            ("ann: “s3”", "“s3”", true),
            ("'ann:s3'", "s3'", true),
            ("'ann':s3", "s3", true),
            ("ann:s3\t# boss", "s3\t# boss", true),
            ("ann:#s3#'x", "#s3#'x", false),
        ] {
            let secrets = BTreeMap::from([("staff", format!("# 'staff'\n{line}"))]);
            let hash = read_users(&secrets, "staff").unwrap()[0].hash().unwrap();
            assert!(bcrypt::verify(password, &hash).unwrap(), "{line}");

            let warning = find_warning(&secrets, "staff").unwrap_or_default();
            assert_eq!(warning.contains("in line 2,"), is_doubtful, "{line}");
            assert!(!warning.contains("s3"), "{warning}");
        }
    }

    #[test]
    fn a_hash_of_bcrypt_is_passed_on() {
        let hash = bcrypt::hash_with_salt("pw", 4, [7; 16]).unwrap();
        let hash = hash.format_for_version(bcrypt::Version::TwoY);
        let users = parse_users(format!("ann:{hash}\n").as_bytes(), "staff").unwrap();
        assert_eq!(users[0].hash(), Some(hash));
    }

    #[test]
    fn anything_else_is_refused_with_its_line() {
        let many = String::from_iter((0..=MAX_ROUTE_USERS).map(|number| format!("u{number}:pw\n")));
        for (text, expected) in [
            ("\n# nobody\n", UsersError::Empty),
            ("only-a-password", UsersError::NoPair(1)),
            ("ann:pw\nbob:", UsersError::NoPair(2)),
            ("ann:a\nann:b", UsersError::Repeated(2)),
            ("a\u{1b}n:pw", UsersError::BadUser(1)),
            ("ann:$apr1$salt$hash", UsersError::OtherHash(1)),
            ("ann:$2y$05$short", UsersError::OtherHash(1)),
            (&format!("ann:{}", "p".repeat(73)), UsersError::LongPassword(1)),
            (&many, UsersError::TooMany),
        ] {
            assert_eq!(count_users(text.as_bytes()), Err(expected), "{text:.40}");
        }
    }
}
