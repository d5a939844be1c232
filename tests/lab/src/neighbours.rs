//! Checks and raises the limit of the kernel's neighbour tables, which all namespaces share. A full table drops
//! packets, and only the kernel's log says so ("neighbour table overflow").

use std::fs;
use std::path::PathBuf;

use anyhow::Context;

/// Entries that something else on the machine may need.
const OTHERS: usize = 200;
/// The limit to request if it is too low. The kernel preallocates nothing for it.
const PLENTY: usize = 16_384;

/// The entries needed by fully meshed hosts and their switch.
pub fn needed(hosts: usize) -> usize {
    hosts * (hosts + 1) + OTHERS
}

/// `net.<family>.neigh.default.gc_thresh3` (arp(7)). It applies to all namespaces, but exists only in the initial one.
#[derive(Debug, Clone)]
pub struct Limit(PathBuf);

impl Limit {
    pub fn v4() -> Limit {
        Limit("/proc/sys/net/ipv4/neigh/default/gc_thresh3".into())
    }

    pub fn v6() -> Limit {
        Limit("/proc/sys/net/ipv6/neigh/default/gc_thresh3".into())
    }

    /// The current limit. Fails outside the initial namespace.
    pub fn entries(&self) -> anyhow::Result<usize> {
        let text = fs::read_to_string(&self.0).with_context(|| format!("reading {}", self.0.display()))?;
        let number = text.trim().parse();
        number.with_context(|| format!("{} holds no number", self.0.display()))
    }

    /// Needs root on the machine itself.
    pub fn set(&self, entries: usize) -> anyhow::Result<()> {
        fs::write(&self.0, entries.to_string()).with_context(|| format!("setting {}", self.0.display()))
    }

    /// A warning if the limit is known to be too low.
    pub fn warning(&self, hosts: usize) -> Option<String> {
        let (room, needed) = (self.entries().ok()?, needed(hosts));
        (room < needed).then(|| {
            format!(
                "this machine keeps {room} neighbours for all its namespaces together, and {hosts} hosts that speak to each \
                 other have up to {needed}: packets will be lost\ntry: {}",
                self.command(needed)
            )
        })
    }

    /// The shell command that raises the limit.
    pub fn command(&self, needed: usize) -> String {
        let path = self.0.to_string_lossy();
        let name = path.trim_start_matches("/proc/sys/").replace('/', ".");
        format!("sysctl -w {name}={}", needed.max(PLENTY))
    }

    /// Raises the limit to fit `needed` entries until the result is dropped.
    pub fn raise(self, needed: usize) -> anyhow::Result<Raised> {
        let before = self.entries()?;
        let new = (before < needed).then(|| needed.max(PLENTY));
        if let Some(new) = new {
            self.set(new)
                .with_context(|| format!("try: {}", self.command(needed)))?;
        }
        Ok(Raised {
            limit: self,
            before,
            new,
        })
    }
}

/// Restores a raised limit on drop, unless another program has changed it meanwhile.
#[derive(Debug)]
pub struct Raised {
    limit: Limit,
    before: usize,
    /// None: it was high enough.
    new: Option<usize>,
}

impl Raised {
    /// Whether it had to be raised, and from what to what.
    pub fn change(&self) -> Option<(usize, usize)> {
        Some((self.before, self.new?))
    }

    /// Restores the limit now, for a process that exits without dropping.
    pub fn put_back(&self) {
        if self.new.is_some() && self.limit.entries().ok() == self.new {
            // There is no caller to report an error to.
            let _ = self.limit.set(self.before);
        }
    }
}

impl Drop for Raised {
    fn drop(&mut self) {
        self.put_back();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(name: &str, entries: usize) -> Limit {
        let path = std::env::temp_dir().join(format!("netd-neighbours-{}-{name}", std::process::id()));
        let limit = Limit(path);
        limit.set(entries).unwrap();
        limit
    }

    #[test]
    fn it_is_put_back() {
        let limit = limit("back", 1024);
        let raised = limit.clone().raise(needed(50)).unwrap();
        assert_eq!(raised.change(), Some((1024, PLENTY)));
        assert_eq!(limit.entries().unwrap(), PLENTY);
        drop(raised);
        assert_eq!(limit.entries().unwrap(), 1024);
        // A sufficient limit stays unchanged.
        let raised = limit.clone().raise(needed(10)).unwrap();
        assert_eq!((raised.change(), limit.entries().unwrap()), (None, 1024));
        drop(raised);
        // A limit that another program set meanwhile also stays.
        let raised = limit.clone().raise(5000).unwrap();
        limit.set(9999).unwrap();
        drop(raised);
        assert_eq!(limit.entries().unwrap(), 9999);
        fs::remove_file(&limit.0).unwrap();
    }

    #[test]
    fn too_little_is_said() {
        let limit = limit("said", 1024);
        assert_eq!(limit.warning(5), None);
        let text = limit.warning(40).unwrap();
        assert!(
            text.contains("keeps 1024 neighbours") && text.contains("40 hosts"),
            "{text}"
        );
        assert!(
            Limit::v4()
                .command(0)
                .ends_with("sysctl -w net.ipv4.neigh.default.gc_thresh3=16384")
        );
        fs::remove_file(&limit.0).unwrap();
    }
}
