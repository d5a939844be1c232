//! Fits tables to the width of the terminal.

use std::borrow::Cow;

/// Blanks between two columns.
pub(super) const GAP: usize = 2;

/// Replaces control characters with spaces, so that the text stays on one line.
pub(super) fn one_line(text: &str) -> Cow<'_, str> {
    if !text.contains(char::is_control) {
        return Cow::Borrowed(text);
    }
    let parts = text.split(char::is_control).map(str::trim).filter(|p| !p.is_empty());
    Cow::Owned(parts.collect::<Vec<_>>().join(" "))
}

/// Narrows columns until a line fits in `room` characters. Shrinks the widest first and the name column last, never
/// below the heading's width.
pub(super) fn narrow(widths: &mut [usize], heads: &[usize], room: usize) {
    let gaps = GAP * widths.len().saturating_sub(1);
    for (first, least) in [(1, 20_usize), (1, 12), (1, 0), (0, 0)] {
        while widths.iter().sum::<usize>() + gaps > room {
            let columns = widths.iter_mut().zip(heads).skip(first);
            let wide = columns.filter(|(width, head)| **width > least.max(**head));
            match wide.max_by_key(|(width, _)| **width) {
                Some((width, _)) => *width -= 1,
                None => break,
            }
        }
    }
}

/// Truncates a cell to `width` characters. A list keeps whole items and shows how many were omitted.
pub(super) fn cut(text: &str, width: usize) -> Cow<'_, str> {
    if text.chars().count() <= width {
        return Cow::Borrowed(text);
    }
    if !text.contains(' ') {
        let items: Vec<&str> = text.split(',').collect();
        let some = (1..items.len())
            .rev()
            .filter_map(|n| items.get(..n).zip(Some(items.len() - n)));
        let mut some = some.map(|(shown, more)| format!("{} +{more}", shown.join(",")));
        if let Some(list) = some.find(|list| list.chars().count() <= width) {
            return Cow::Owned(list);
        }
    }
    let dots = 3.min(width);
    let start = text.chars().take(width - dots);
    Cow::Owned(start.chain(std::iter::repeat_n('.', dots)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_one_line() {
        for (text, shown) in [
            ("sleep 5", "sleep 5"),
            (
                "sh -c set -e\n  exec srv\t--port 80\n",
                "sh -c set -e exec srv --port 80",
            ),
            ("\x1b[31mred\r\n", "[31mred"),
            ("\n", ""),
        ] {
            assert_eq!(one_line(text), shown);
        }
    }

    #[test]
    fn what_is_too_long_is_cut_where_it_can_be_read() {
        for (text, width, shown) in [
            ("web", 3, "web"),
            ("api,db,web", 10, "api,db,web"),
            ("api,db,web", 9, "api,db +1"),
            ("api,db,web", 8, "api +2"),
            ("api,db,web", 5, "ap..."),
            ("no such file or directory", 10, "no such..."),
            ("größer", 5, "gr..."),
            ("web", 2, ".."),
            ("web", 0, ""),
        ] {
            assert_eq!(cut(text, width), shown, "{text} in {width}");
        }
    }

    #[test]
    fn the_widest_give_way_and_names_stay() {
        let fit = |widths: &[usize], room| {
            let mut widths = widths.to_vec();
            let heads = vec![4; widths.len()];
            narrow(&mut widths, &heads, room);
            widths
        };
        assert_eq!(fit(&[10, 20, 30], 64), [10, 20, 30]);
        assert_eq!(fit(&[10, 20, 1300], 80), [10, 20, 46]);
        assert_eq!(fit(&[30, 40, 50], 60), [30, 13, 13]);
        assert_eq!(fit(&[30, 40, 50], 44), [30, 5, 5]);
        assert_eq!(fit(&[30, 40, 50], 20), [8, 4, 4]);
        assert_eq!(fit(&[30, 40, 50], 1), [4, 4, 4], "headings stay");
    }
}
