//! Maps a container's user and group ids to the host's, under Docker's `userns-remap`.

/// Ranges of host ids, each as first id and length. A container's ids run through them in order, from 0.
#[derive(Debug)]
pub(super) struct IdMap(Vec<(u32, u32)>);

impl IdMap {
    /// Reads subuid(5) or subgid(5) as dockerd does: the lines with the user's name, or else those with its number.
    pub(super) fn parse(text: &str, name: &str, uid: u32) -> Option<IdMap> {
        IdMap::parse_for_owner(text, name).or_else(|| IdMap::parse_for_owner(text, &uid.to_string()))
    }

    /// Collects the lines `OWNER:FIRST:LENGTH`. Returns `None` if `owner` has none.
    fn parse_for_owner(text: &str, owner: &str) -> Option<IdMap> {
        let ranges: Vec<_> = text
            .lines()
            .filter_map(|line| {
                let (first, length) = line.trim().strip_prefix(owner)?.strip_prefix(':')?.split_once(':')?;
                Some((first.parse().ok()?, length.parse().ok()?))
            })
            .collect();
        if ranges.is_empty() { None } else { Some(IdMap(ranges)) }
    }

    /// The text for `/proc/PID/uid_map`.
    pub(super) fn to_kernel(&self) -> String {
        let mut inside = 0;
        let mut text = String::new();
        for (first, length) in &self.0 {
            text += &format!("{inside} {first} {length}\n");
            inside += u64::from(*length);
        }
        text
    }

    /// Translates a container's id into the host's. Returns `None` if it lies beyond the ranges.
    pub(super) fn to_host_id(&self, mut id: u32) -> Option<u32> {
        for &(first, length) in &self.0 {
            if id < length {
                return first.checked_add(id);
            }
            id -= length;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_follow_each_other_in_the_order_of_the_file() {
        let text = "# ids\nme:9000:1\nmetoo:1:5\n me:2000:10 \n7:500:2\n";
        let map = IdMap::parse(text, "me", 7).unwrap();
        assert_eq!(map.to_kernel(), "0 9000 1\n1 2000 10\n");
        assert_eq!(
            [0, 1, 10, 11].map(|id| map.to_host_id(id)),
            [Some(9000), Some(2000), Some(2009), None]
        );
        assert_eq!(IdMap::parse(text, "you", 7).unwrap().to_host_id(0), Some(500));
        assert!(IdMap::parse(text, "you", 8).is_none());
    }
}
