//! The root certificates of the cluster's CA, and the phases of replacing one.
//!
//! All nodes first learn to trust the new root, then renew their certificates with it, and only then is the old
//! root distrusted. The parent module decides when each phase ends.

use serde::{Deserialize, Serialize};

/// Number of former roots kept. Their certificates can still be renewed, and they cross-sign their successors.
const MAX_FORMER_ROOTS: usize = 4;

/// A root of the CA: a real certificate in netd, a number in the simulator.
pub trait RootCertificate {
    /// The public part, as nodes receive it.
    fn cert(&self) -> &str;
    /// The name under which nodes report it.
    fn fingerprint(&self) -> String;
    /// Discards the private key.
    fn without_key(self) -> Self;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaPhase {
    /// All nodes learn to trust the new root; the old one signs.
    Trust,
    /// The new root signs; all nodes renew their certificates.
    Renew,
}

/// A CA rotation in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaChange<R> {
    pub phase: CaPhase,
    /// The trusted root that is not signing: first the new one, then the old one.
    other: R,
    /// Start of the phase, in ms of log time.
    pub since_ms: u64,
}

/// The CA's current, coming and former roots. The log stores this as JSON, so the field names must stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRoots<R> {
    /// The signing root.
    root: R,
    /// The rotation in progress, if any.
    pub change: Option<CaChange<R>>,
    /// How many roots there have been.
    number: u32,
    /// Cross-certificates in PEM, newest first.
    #[serde(default)]
    crosses: Vec<String>,
    /// Certificates of roots that are not trusted any more, newest first, PEM.
    #[serde(default)]
    former: Vec<String>,
}

impl<R: RootCertificate> CaRoots<R> {
    pub fn new(root: R) -> Self {
        CaRoots {
            root,
            change: None,
            number: 1,
            crosses: Vec::new(),
            former: Vec::new(),
        }
    }

    /// The root that signs.
    pub fn root(&self) -> &R {
        &self.root
    }

    /// Roots that are trusted, the one that signs first.
    pub fn trusted(&self) -> Vec<&R> {
        let other = self.change.iter().map(|change| &change.other);
        std::iter::once(&self.root).chain(other).collect()
    }

    /// Certificates of all roots, also of those that are not trusted any more, PEM.
    pub fn known(&self) -> impl Iterator<Item = &str> {
        let trusted = self.trusted().into_iter().map(R::cert);
        trusted.chain(self.former.iter().map(String::as_str))
    }

    /// Returns the root that signs once any rotation in progress has ended.
    pub fn coming(&self) -> &R {
        match &self.change {
            Some(change) if change.phase == CaPhase::Trust => &change.other,
            _ => &self.root,
        }
    }

    /// Cross certificates that lead from former roots to the newest one, newest first, PEM.
    pub fn crosses(&self) -> &[String] {
        &self.crosses
    }

    /// The serial number of the next root; the first root has 1.
    pub fn next_number(&self) -> u32 {
        self.number + 1
    }

    /// Starts a rotation to `new`. `cross` is its certificate signed by the current root, if that key is available.
    ///
    /// Returns false, and changes nothing, if a rotation is in progress or `new` signs already.
    #[must_use]
    pub fn rotate_to(&mut self, new: R, cross: Option<String>, now_ms: u64) -> bool {
        if self.change.is_some() || new.cert() == self.root.cert() {
            return false;
        }

        if let Some(cross) = cross {
            self.crosses.insert(0, cross);
            self.crosses.truncate(MAX_FORMER_ROOTS);
        }
        self.number += 1;
        self.change = Some(CaChange {
            phase: CaPhase::Trust,
            other: new,
            since_ms: now_ms,
        });
        true
    }

    /// Starts signing with the new root and discards the old key. All nodes must trust the new root by now.
    pub(super) fn begin_renewal(&mut self, now_ms: u64) {
        if let Some(change) = self.change.take() {
            let old = std::mem::replace(&mut self.root, change.other).without_key();
            self.change = Some(CaChange {
                phase: CaPhase::Renew,
                other: old,
                since_ms: now_ms,
            });
        }
    }

    /// Stops trusting the old root, once all nodes have renewed.
    pub(super) fn finish(&mut self) {
        if let Some(change) = self.change.take() {
            self.former.insert(0, change.other.cert().to_owned());
            self.former.truncate(MAX_FORMER_ROOTS);
        }
    }
}
