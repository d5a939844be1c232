//! Durations, sizes and CPU shares in Docker's notation.

use crate::error::{Error, Result, refuse};

const BILLION: i128 = 1_000_000_000;

fn split_sign(text: &str) -> (i128, &str) {
    match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.strip_prefix('+').unwrap_or(text)),
    }
}

/// `1.25` as 125 and 100.
fn decimal(text: &str) -> Option<(i128, i128)> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let numerator: u64 = format!("{whole}{fraction}").parse().ok()?;
    Some((numerator.into(), 10i128.checked_pow(fraction.len().try_into().ok()?)?))
}

/// Parses Go's durations, such as `1m30.5s`.
pub(crate) fn nanoseconds(text: &str) -> Option<i64> {
    let in_number = |c: char| c.is_ascii_digit() || c == '.';
    let (sign, mut rest) = split_sign(text);
    if rest == "0" {
        return Some(0);
    }
    let mut sum = 0i64;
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
        let (numerator, denominator) = decimal(number)?;
        sum = sum.checked_add((sign * numerator * unit / denominator).try_into().ok()?)?;
        if tail.is_empty() {
            return Some(sum);
        }
        rest = tail;
    }
}

/// Parses sizes such as `1.5G`. All units are powers of 1024.
pub(crate) fn bytes(text: &str) -> Result<i64> {
    let Some(end) = text.rfind(|c: char| c.is_ascii_digit() || c == '.' || c == ' ') else {
        refuse!("invalid size: '{text}'");
    };
    let (number, suffix) = text.split_at(end + 1);
    let number = float(number.strip_suffix(' ').unwrap_or(number))?;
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

pub(crate) fn float(text: &str) -> Result<f64> {
    text.parse()
        .map_err(|_| Error(format!("strconv.ParseFloat: parsing {text:?}: invalid syntax")))
}

/// Parses `0.5`, `5e-1` or `1/2`.
pub(crate) fn nano_cpus(text: &str) -> Result<i64> {
    let invalid = || Error(format!("failed to parse {text} as a rational number"));
    let (sign, magnitude) = split_sign(text);
    let fraction = match magnitude.split_once('/') {
        Some((above, below)) => above.parse::<u64>().map(i128::from).ok().zip(below.parse().ok()),
        None => float(magnitude).ok().and_then(|number| decimal(&number.to_string())),
    };
    let (numerator, denominator) = fraction.filter(|(_, below)| *below > 0).ok_or_else(invalid)?;
    if numerator * BILLION % denominator != 0 {
        refuse!("value is too precise");
    }
    (sign * numerator * BILLION / denominator)
        .try_into()
        .map_err(|_| invalid())
}

pub(crate) fn file_mode(text: &str) -> Result<u32> {
    u32::from_str_radix(text, 8).map_err(|_| Error(format!("the mode {text:?} is not an octal number such as 0440")))
}
