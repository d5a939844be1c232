//! Explains certificate errors caused by a wrong clock.

use std::io;

use rustls::{CertificateError, Error, pki_types::UnixTime};
use x509_parser::time::ASN1Time;

use crate::IdentityError;

/// Adds both times to a handshake error that concerns a certificate's validity period.
pub(crate) fn named(e: io::Error) -> io::Error {
    let about = match e.get_ref().and_then(|e| e.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(about)) => wrong_clock(about),
        _ => None,
    };
    about.map_or(e, io::Error::other)
}

fn wrong_clock(about: &CertificateError) -> Option<IdentityError> {
    let (here, there) = match about {
        CertificateError::NotValidYetContext { time, not_before } => {
            (time, format!("begins only at {}", shown(*not_before)))
        }
        CertificateError::ExpiredContext { time, not_after } => (time, format!("ended at {}", shown(*not_after))),
        _ => return None,
    };
    Some(IdentityError::Clock {
        here: shown(*here),
        there,
    })
}

/// Whether a TLS connection failed because either side found the other's certificate outside its validity period.
pub fn is_clock_skew(error: &io::Error) -> bool {
    let Some(cause) = error.get_ref() else {
        return false;
    };
    let refused_here = matches!(cause.downcast_ref(), Some(IdentityError::Clock { .. }));
    let expired_alert = Error::AlertReceived(rustls::AlertDescription::CertificateExpired);
    refused_here || cause.downcast_ref::<Error>() == Some(&expired_alert)
}

fn shown(time: UnixTime) -> String {
    let seconds = i64::try_from(time.as_secs()).ok();
    let date = seconds.and_then(|s| ASN1Time::from_timestamp(s).ok());
    date.map_or_else(|| format!("{} s", time.as_secs()), |date| date.to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(seconds: u64) -> UnixTime {
        UnixTime::since_unix_epoch(Duration::from_secs(seconds))
    }

    #[test]
    fn a_wrong_clock_is_named_with_both_times() {
        let (before, after) = (at(1_790_000_000), at(1_790_007_200));
        let error = |about| named(io::Error::other(Error::InvalidCertificate(about))).to_string();
        let early = error(CertificateError::NotValidYetContext {
            time: before,
            not_before: after,
        });
        assert!(early.contains("clock says Sep 21 14:13:20 2026"), "{early}");
        assert!(early.contains("begins only at Sep 21 16:13:20 2026"), "{early}");
        let late = error(CertificateError::ExpiredContext {
            time: after,
            not_after: before,
        });
        assert!(late.contains("ended at Sep 21 14:13:20 2026"), "{late}");
        let other = error(CertificateError::UnknownIssuer);
        assert!(!other.contains("clock"), "{other}");
    }
}
