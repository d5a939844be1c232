//! Shortens lists in messages for users, as in "web, db and 3 more".

use std::fmt::Display;

/// Joins the first `limit` items with commas, and counts the rest: "a, b and 3 more".
pub fn list_at_most(items: impl IntoIterator<Item = impl Display>, limit: usize) -> String {
    let mut items = items.into_iter().fuse();
    let shown: Vec<String> = items.by_ref().take(limit).map(|item| item.to_string()).collect();
    and_more(shown.join(", "), items.count())
}

/// Appends " and N more" to `shown`, unless `omitted` is zero.
pub fn and_more(shown: impl Display, omitted: usize) -> String {
    match omitted {
        0 => shown.to_string(),
        _ => format!("{shown} and {omitted} more"),
    }
}

/// Appends " (and N more)" to `shown`, unless `omitted` is zero. This suits a whole sentence.
pub fn and_more_in_parens(shown: impl Display, omitted: usize) -> String {
    match omitted {
        0 => shown.to_string(),
        _ => format!("{shown} (and {omitted} more)"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_omitted_items_are_counted() {
        for (actual, expected) in [
            (list_at_most([0; 0], 2), ""),
            (list_at_most([1], 2), "1"),
            (list_at_most([1, 2], 2), "1, 2"),
            (list_at_most(1..=5, 2), "1, 2 and 3 more"),
            (and_more("web", 0), "web"),
            (and_more("web", 1), "web and 1 more"),
            (and_more_in_parens("web failed", 0), "web failed"),
            (and_more_in_parens("web failed", 2), "web failed (and 2 more)"),
        ] {
            assert_eq!(actual, expected);
        }
    }
}
