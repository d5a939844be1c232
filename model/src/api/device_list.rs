//! The device nodes of a host, in a short form: every node of the cluster keeps every other's list.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// Names by folder, such as `"/dev": "fuse tty[0-63]"`. The name `*` stands for anything below a folder.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DeviceList(BTreeMap<String, String>);

impl DeviceList {
    const ANY: &str = "*";

    /// Sets the devices of a folder.
    pub fn insert(&mut self, folder: &str, names: &[String]) {
        let mut sorted = BTreeSet::from_iter(names.iter().map(|name| numbered(name)));
        let mut words = Vec::new();
        while let Some((stem, number)) = sorted.pop_first() {
            let Some(first) = number else {
                words.push(stem.to_owned());
                continue;
            };
            let run = (first..=u16::MAX)
                .skip(1)
                .take_while(|next| sorted.remove(&(stem, Some(*next))));
            words.push(match run.last() {
                Some(last) => format!("{stem}[{first}-{last}]"),
                None => format!("{stem}{first}"),
            });
        }
        if !words.is_empty() {
            self.0.insert(folder.to_owned(), words.join(" "));
        }
    }

    /// Lets every path below a folder count as present.
    pub fn leave_unlisted(&mut self, folder: &str) {
        self.0.retain(|other, _| !is_within(other, folder));
        self.0.insert(folder.to_owned(), Self::ANY.to_owned());
    }

    /// Leaves the largest folders unlisted until its JSON has about `bytes` at most.
    pub fn shrink_to(&mut self, bytes: usize) {
        while self
            .0
            .iter()
            .map(|(folder, names)| folder.len() + names.len() + 6)
            .sum::<usize>()
            > bytes
        {
            let listed = self
                .0
                .iter()
                .filter(|(folder, names)| *folder != "/dev" && *names != Self::ANY);
            let Some(largest) = listed
                .max_by_key(|(_, names)| names.len())
                .map(|(folder, _)| folder.clone())
            else {
                return self.leave_unlisted("/dev");
            };
            self.leave_unlisted(&largest);
        }
    }

    /// Whether `path` is a device, or a folder with one.
    pub fn contains(&self, path: &str) -> bool {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        self.0.iter().any(|(folder, names)| {
            is_within(folder, path)
                || (names == Self::ANY && is_within(path, folder))
                || (folder == parent
                    && names
                        .split(' ')
                        .any(|word| word == name || covers(word, name) == Some(true)))
        })
    }
}

fn is_within(path: &str, folder: &str) -> bool {
    path.strip_prefix(folder)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Splits off a final number, unless it has leading zeros.
fn numbered(name: &str) -> (&str, Option<u16>) {
    let (stem, digits) = name.split_at(name.trim_end_matches(|c: char| c.is_ascii_digit()).len());
    match digits.parse::<u16>() {
        Ok(number) if number.to_string() == digits => (stem, Some(number)),
        _ => (name, None),
    }
}

fn covers(range: &str, name: &str) -> Option<bool> {
    let (stem, number) = numbered(name);
    let (first, last) = range
        .strip_prefix(stem)?
        .strip_prefix('[')?
        .strip_suffix(']')?
        .split_once('-')?;
    Some((first.parse::<u16>().ok()?..=last.parse().ok()?).contains(&number?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_device_list_has_exactly_its_names(names in prop::collection::vec("[ab][0-4]{0,2}", 0..40), name in "[ab][0-4]{0,2}") {
            let mut list = DeviceList::default();
            list.insert("/dev/bus/usb", &names);
            let path = format!("/dev/bus/usb/{name}");
            prop_assert_eq!(list.contains(&path), names.contains(&name));
            prop_assert_eq!(list.contains("/dev/bus"), !names.is_empty());
            prop_assert!(!list.contains("/dev/bu"));
        }
    }

    #[test]
    fn a_long_device_list_loses_no_device() {
        let mut list = DeviceList::default();
        list.insert("/dev", &Vec::from_iter((0..64).map(|n| format!("tty{n}"))));
        list.insert("/dev/disk", &Vec::from_iter((0..64).map(|n| format!("{n}-part"))));
        list.shrink_to(100);
        assert_eq!(
            serde_json::to_string(&list).unwrap(),
            r#"{"/dev":"tty[0-63]","/dev/disk":"*"}"#
        );
        assert!(list.contains("/dev/disk/7-part") && !list.contains("/dev/tty64"));
    }
}
