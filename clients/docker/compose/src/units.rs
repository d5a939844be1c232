//! Parses durations, sizes, CPU shares and file modes in Docker's notation, with the messages of Docker's
//! client.

use crate::error::{Error, Result, refuse};

const BILLION: i128 = 1_000_000_000;

fn split_sign(text: &str) -> (i128, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// Parses a decimal exactly, into its numerator and denominator: `1.25` gives 125 and 100.
fn parse_fraction(text: &str) -> Option<(i128, i128)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let numerator: u64 = format!("{whole}{fraction}").parse().ok()?;
    Some((numerator.into(), 10i128.checked_pow(fraction.len().try_into().ok()?)?))
}

/// Parses a duration of Go, such as `1m30.5s`, into nanoseconds. Returns `None` if it is invalid or
/// overflows.
pub(crate) fn duration_nanos(text: &str) -> Option<i64> {
    let in_number = |c: char| c.is_ascii_digit() || c == '.';
    let (sign, mut rest) = split_sign(text);
    if rest == "0" {
        return Some(0);
    }

    let mut total = 0i64;
    loop {
        let (number, tail) = rest.split_at(rest.find(|c| !in_number(c))?);
        let (unit, tail) = tail.split_at(tail.find(in_number).unwrap_or(tail.len()));
        let unit = match unit {
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => BILLION,
            "m" => 60 * BILLION,
            "h" => 3600 * BILLION,
            _ => return None,
        };

        let (numerator, denominator) = parse_fraction(number)?;
        total = total.checked_add((sign * numerator * unit / denominator).try_into().ok()?)?;
        if tail.is_empty() {
            return Some(total);
        }
        rest = tail;
    }
}

/// Parses a size such as `1.5G` into bytes. All units are powers of 1024.
pub(crate) fn parse_size(text: &str) -> Result<i64> {
    let Some(end) = text.rfind(|c: char| c.is_ascii_digit() || c == '.' || c == ' ') else {
        refuse!("invalid size: '{text}'");
    };
    let (number, suffix) = text.split_at(end + 1);
    let number = parse_float(number.strip_suffix(' ').unwrap_or(number))?;
    if number < 0.0 {
        refuse!("invalid size: '{text}'");
    }

    let suffix = suffix.to_lowercase();
    let power = match suffix.split_at_checked(1) {
        _ if suffix.is_empty() || suffix == "b" => Some(0),
        Some((prefix, "" | "b" | "ib")) => "kmgtp".find(prefix).map(|index| index + 1),
        _ => None,
    };
    match power {
        Some(power) => Ok((number * (1u64 << (10 * power)) as f64) as i64),
        None => refuse!("invalid suffix: '{suffix}'"),
    }
}

pub(crate) fn parse_float(text: &str) -> Result<f64> {
    text.parse()
        .map_err(|_| Error::new(format!("strconv.ParseFloat: parsing {text:?}: invalid syntax")))
}

/// Parses a number of CPUs, written as `0.5`, `5e-1` or `1/2`, into billionths of a CPU.
pub(crate) fn parse_nano_cpus(text: &str) -> Result<i64> {
    let invalid = || Error::new(format!("failed to parse {text} as a rational number"));
    let (sign, magnitude) = split_sign(text);
    let fraction = match magnitude.split_once('/') {
        Some((numerator, denominator)) => numerator
            .parse::<u64>()
            .map(i128::from)
            .ok()
            .zip(denominator.parse().ok()),
        None => parse_float(magnitude)
            .ok()
            .and_then(|number| parse_fraction(&number.to_string())),
    };
    let (numerator, denominator) = fraction
        .filter(|(_, denominator)| *denominator > 0)
        .ok_or_else(invalid)?;

    if numerator * BILLION % denominator != 0 {
        refuse!("value is too precise");
    }
    (sign * numerator * BILLION / denominator)
        .try_into()
        .map_err(|_| invalid())
}

pub(crate) fn parse_file_mode(text: &str) -> Result<u32> {
    u32::from_str_radix(text, 8)
        .map_err(|_| Error::new(format!("the mode {text:?} is not an octal number such as 0440")))
}
