//! Parses and formats times: RFC 3339, in UTC.

use std::time::Duration;

use time::{OffsetDateTime, PrimitiveDateTime, format_description::well_known::Rfc3339};

use crate::{bad_argument::BadArgument, context::parse_duration};

/// Timestamps are accepted down to nanoseconds.
const MAX_FRACTION_DIGITS: usize = 9;
/// The position of the seconds in `hh:mm:ss`.
const SECONDS: std::ops::Range<usize> = 6..8;

/// Converts to the API's milliseconds, saturating at `u64::MAX`.
pub(crate) fn as_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Formats Unix milliseconds as `2026-11-28T19:03:11.042Z`. Times after the year 9999, where RFC 3339 ends,
/// show as its last moment.
pub(crate) fn rfc3339(at_ms: u64) -> String {
    let at = OffsetDateTime::from_unix_timestamp_nanos(i128::from(at_ms) * 1_000_000);
    let at = at.unwrap_or(PrimitiveDateTime::MAX.assume_utc());
    // `Rfc3339` would drop the zeros at the end of the fraction, and columns would not align.
    let (hour, minute, second, milli) = at.to_hms_milli();
    format!("{}T{hour:02}:{minute:02}:{second:02}.{milli:03}Z", at.date())
}

/// Parses a duration before `now_ms` (`10m`) or an absolute time (`2026-11-28`, `2026-11-28T19:03:11Z`,
/// `2026-11-28T20:03:11.5+01:00`).
pub(crate) fn parse_since(text: &str, now_ms: u64) -> Result<u64, BadArgument> {
    if text.contains('-') {
        return parse_timestamp(text).ok_or_else(|| {
            BadArgument::with_advice(
                text,
                "is not a valid timestamp from 1970 on",
                "use 2026-11-28T19:03:11Z (RFC 3339), or 10m for the last ten minutes",
            )
        });
    }

    let ago = parse_duration(text).map_err(|_| {
        BadArgument::with_advice(
            text,
            "is neither a duration nor a timestamp",
            "use 10m or 2026-11-28T19:03:11Z",
        )
    })?;
    Ok(now_ms.saturating_sub(as_millis(ago)))
}

/// Parses a date or an RFC 3339 timestamp into Unix milliseconds. Returns `None` if it is invalid or before
/// 1970.
fn parse_timestamp(text: &str) -> Option<u64> {
    let (date, clock) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00:00Z"));
    let fraction = clock.split(['.', 'Z', 'z', '+', '-']).nth(1);
    if fraction.is_some_and(|digits| digits.len() > MAX_FRACTION_DIGITS) {
        return None;
    }

    // Second 60 is the first of the next minute. `Rfc3339` accepts it only at the end of a month.
    let mut clock = clock.to_owned();
    let mut leap_ms = 0;
    if clock.get(SECONDS) == Some("60") {
        clock.replace_range(SECONDS, "59");
        leap_ms = 1000;
    }

    let at = OffsetDateTime::parse(&format!("{date}T{clock}"), &Rfc3339).ok()?;
    u64::try_from(at.unix_timestamp() * 1000 + i64::from(at.millisecond()) + leap_ms).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moments() {
        for (text, at_ms) in [
            ("1970-01-01T00:00:00.000Z", 0),
            ("2000-02-29T23:59:59.999Z", 951_868_799_999),
            ("2000-03-01T00:00:00.000Z", 951_868_800_000),
            ("2026-11-28T19:03:11.042Z", 1_795_892_591_042),
            ("2100-02-28T12:00:00.000Z", 4_107_499_200_000),
            ("2100-03-01T12:00:00.000Z", 4_107_585_600_000),
        ] {
            assert_eq!(rfc3339(at_ms), text);
            assert_eq!(parse_since(text, 0), Ok(at_ms), "{text}");
        }
        assert_eq!(rfc3339(u64::MAX), "9999-12-31T23:59:59.999Z");
        for day in 0..80_000_u64 {
            let at_ms = day * 86_400_000 + 1;
            assert_eq!(parse_since(&rfc3339(at_ms), 0), Ok(at_ms));
        }
        for (text, at_ms) in [
            ("2026-11-28", 1_795_824_000_000),
            ("2026-11-28T20:03:11.5+01:00", 1_795_892_591_500),
            ("2026-11-28 18:33:11-00:30", 1_795_892_591_000),
            ("1970-01-01T00:00:60Z", 60_000),
            ("1970-01-01t00:00:01.123999999z", 1_123),
            ("10m", 400_000),
            ("1h", 0),
        ] {
            assert_eq!(parse_since(text, 1_000_000), Ok(at_ms), "{text}");
        }
    }

    #[test]
    fn what_is_no_moment_says_so() {
        for bad in [
            "",
            "yesterday",
            "10 minutes",
            "2026-13-01",
            "2026-02-29",
            "2026-00-10",
            "2026-11-28T24:00:00Z",
            "2026-11-28T19:03:11",
            "2026-11-28T19:03Z",
            "2026-11-28T19:03:11.Z",
            "2026-11-28T19:03:11+25:00",
            "2026-11-28T19:03:11+01:60",
            "2026-11-28T19:03:11.1234567890Z",
            "2026-11-28_19:03:11Z",
            "2026-11-30T23:60:60Z",
            "1969-12-31",
            "2026-1-1",
            "-1h",
        ] {
            let told = parse_since(bad, 0).unwrap_err().to_string();
            assert!(told.contains("; use ") && told.contains(&format!("{bad:?}")), "{told}");
        }
    }
}
