//! Explains certificate errors caused by a wrong clock.
//!
//! A certificate that seems expired or not yet valid often means that one of two hosts has the wrong time. The
//! error for the user therefore shows this host's time beside the certificate's.

use std::io;

use rustls::{CertificateError, Error, pki_types::UnixTime};
use x509_parser::time::ASN1Time;

use crate::IdentityError;

/// Replaces a handshake error about a certificate's validity period with one that shows both times.
/// Other errors pass unchanged.
pub(crate) fn explain(error: io::Error) -> io::Error {
    if let Some(Error::InvalidCertificate(cause)) = error.get_ref().and_then(|inner| inner.downcast_ref())
        && let Some(clock_error) = to_clock_error(cause)
    {
        return io::Error::other(clock_error);
    }
    error
}

fn to_clock_error(error: &CertificateError) -> Option<IdentityError> {
    let (local_time, validity) = match error {
        CertificateError::NotValidYetContext { time, not_before } => {
            (time, format!("begins only at {}", format_time(*not_before)))
        }
        CertificateError::ExpiredContext { time, not_after } => (time, format!("ended at {}", format_time(*not_after))),
        _ => return None,
    };
    Some(IdentityError::Clock {
        local_time: format_time(*local_time),
        validity,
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

fn format_time(time: UnixTime) -> String {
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
        let error = |error| explain(io::Error::other(Error::InvalidCertificate(error))).to_string();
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
