//! Reads the credentials that bind the cluster's ACME account to the user's account at a CA (RFC 8555 7.3.4).

use base64::{Engine as _, prelude::BASE64_URL_SAFE_NO_PAD};

use crate::env_file::{self, EnvFileError};

/// The credentials for an external account binding. It has no `Debug`, since it holds a key.
pub struct ExternalAccount {
    pub(crate) key_id: String,
    pub(crate) hmac_key: Vec<u8>,
}

/// Why a secret holds no [`ExternalAccount`]. The text completes the sentence "the secret NAME ...".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ExternalAccountError {
    #[error(transparent)]
    File(#[from] EnvFileError),
    #[error("does not set {0}")]
    Missing(&'static str),
    #[error("has an EAB_HMAC_KEY that is not Base64")]
    NotBase64,
}

impl ExternalAccount {
    /// Parses an env file with `EAB_KID` and `EAB_HMAC_KEY`.
    ///
    /// It also accepts the names that other ACME clients use, such as `LEGO_EAB_HMAC` and `keyId`.
    pub fn parse(bytes: &[u8]) -> Result<ExternalAccount, ExternalAccountError> {
        let variables = env_file::parse(bytes)?;
        let key_id = find_by_ending(&variables, &["KID", "KEYID"]).ok_or(ExternalAccountError::Missing("EAB_KID"))?;
        let hmac_key =
            find_by_ending(&variables, &["MACKEY", "HMAC"]).ok_or(ExternalAccountError::Missing("EAB_HMAC_KEY"))?;

        // The RFC recommends the alphabet for URLs, but some CAs show the standard one.
        let hmac_key = hmac_key.trim_end_matches('=').replace('+', "-").replace('/', "_");
        Ok(ExternalAccount {
            key_id: key_id.to_owned(),
            hmac_key: BASE64_URL_SAFE_NO_PAD
                .decode(hmac_key)
                .map_err(|_| ExternalAccountError::NotBase64)?,
        })
    }
}

/// Returns the value of a variable whose name has one of the `endings`, regardless of case and underscores.
fn find_by_ending<'a>(variables: &'a env_file::Variables, endings: &[&str]) -> Option<&'a str> {
    variables.iter().find_map(|(name, value)| {
        let name = name.to_ascii_uppercase().replace('_', "");
        let is_wanted = endings.iter().any(|ending| name.ends_with(ending));
        (is_wanted && !value.is_empty()).then_some(value.as_str())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binding_is_read_under_the_names_and_alphabets_of_other_clients() {
        for text in [
            "EAB_KID=id\nEAB_HMAC_KEY=-_8",
            "export LEGO_EAB_KID='id'\r\nexport LEGO_EAB_HMAC=\"+/8=\"\r\n",
            "b64MacKey = -_8\nkeyId = id",
        ] {
            let account = ExternalAccount::parse(text.as_bytes()).unwrap();
            assert_eq!((account.key_id.as_str(), account.hmac_key), ("id", vec![0xfb, 0xff]));
        }
        for (text, error) in [
            ("EAB_KID=\nEAB_HMAC_KEY=-_8", ExternalAccountError::Missing("EAB_KID")),
            ("EAB_KID=id", ExternalAccountError::Missing("EAB_HMAC_KEY")),
            ("EAB_KID=id\nEAB_HMAC_KEY=<key>", ExternalAccountError::NotBase64),
        ] {
            assert_eq!(ExternalAccount::parse(text.as_bytes()).err(), Some(error));
        }
    }
}
