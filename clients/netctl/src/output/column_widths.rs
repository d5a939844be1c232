//! Fits tables to the width of the terminal.

use std::borrow::Cow;

/// Blanks between two columns.
pub(super) const GAP: usize = 2;

/// The passes of [`narrow`]: the first column that may shrink, and the width at which a column stops shrinking.
const NARROWING_PASSES: [(usize, usize); 4] = [(1, 20), (1, 12), (1, 0), (0, 0)];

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
pub(super) fn narrow(widths: &mut [usize], headings: &[usize], room: usize) {
    let gaps = GAP * widths.len().saturating_sub(1);
    for (first_column, min_width) in NARROWING_PASSES {
        while widths.iter().sum::<usize>() + gaps > room {
            let columns = widths.iter_mut().zip(headings).skip(first_column);
            let shrinkable = columns.filter(|(width, heading)| **width > min_width.max(**heading));
            match shrinkable.max_by_key(|(width, _)| **width) {
                Some((width, _)) => *width -= 1,
                None => break,
            }
        }
    }
}

/// Truncates a cell to `width` characters. A list keeps whole items and shows how many were omitted.
pub(super) fn truncate_cell(text: &str, width: usize) -> Cow<'_, str> {
    if text.chars().count() <= width {
        return Cow::Borrowed(text);
    }

    let may_be_list = !text.contains(' ');
    if may_be_list {
        let items: Vec<&str> = text.split(',').collect();
        for kept in (1..items.len()).rev() {
            let list = format!("{} +{}", items[..kept].join(","), items.len() - kept);
            if list.chars().count() <= width {
                return Cow::Owned(list);
            }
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
            assert_eq!(truncate_cell(text, width), shown, "{text} in {width}");
        }
    }

    #[test]
    fn the_widest_give_way_and_names_stay() {
        let fit = |widths: &[usize], room| {
            let mut widths = widths.to_vec();
            let headings = vec![4; widths.len()];
            narrow(&mut widths, &headings, room);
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
