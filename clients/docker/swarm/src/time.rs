//! Formats and parses the timestamps of Docker's API. Output is always RFC 3339 in UTC.

use time::{Duration, OffsetDateTime, format_description::well_known::Rfc3339};

use crate::{Error, Result};

const SECOND_NS: u64 = 1_000_000_000;

pub fn format(unix_ms: u64) -> String {
    format_nanos(unix_ms.saturating_mul(1_000_000))
}

/// Formats a Unix time with all nine decimals, so that the texts sort like the times.
pub fn format_nanos(unix_ns: u64) -> String {
    let at = OffsetDateTime::UNIX_EPOCH + Duration::seconds((unix_ns / SECOND_NS).cast_signed());
    let (hour, minute, second) = at.to_hms();
    format!(
        "{}T{hour:02}:{minute:02}:{second:02}.{:09}Z",
        at.date(),
        unix_ns % SECOND_NS
    )
}

/// Reads RFC 3339 or `SECONDS[.FRACTION]` as Unix time in ns. Times before 1970 give 0.
pub fn parse(text: &str) -> Result<u64> {
    let nanos =
        parse_unix_seconds(text).or_else(|| Some(OffsetDateTime::parse(text, &Rfc3339).ok()?.unix_timestamp_nanos()));
    let nanos = nanos.ok_or_else(|| Error::invalid(format!("invalid time {text:?}: use Unix seconds or RFC 3339")))?;
    Ok(u64::try_from(nanos.max(0)).unwrap_or(u64::MAX))
}

fn parse_unix_seconds(text: &str) -> Option<i128> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    let seconds: i64 = seconds.parse().ok()?;
    // Pad or cut the fraction to nine digits.
    let nanos: u32 = format!("{fraction:0<9.9}").parse().ok()?;
    Some(i128::from(seconds) * i128::from(SECOND_NS) + i128::from(nanos))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_give_the_same_time() {
        assert_eq!(format(1_000_000_000_500), "2001-09-09T01:46:40.500000000Z");
        for text in ["1000000000.5", "1000000000.5000000001", "2001-09-09T03:46:40.5+02:00"] {
            assert_eq!(parse(text), Ok(1_000_000_000_500_000_000));
        }
        assert_eq!(parse("0001-01-01T00:00:00Z"), Ok(0));
        assert!(parse("yesterday").is_err());
    }
}
