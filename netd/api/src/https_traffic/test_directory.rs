//! A temporary directory for the tests of the log files.

use std::{fs, path::PathBuf};

/// Is removed when it is dropped.
pub(super) struct TestDirectory(pub(super) PathBuf);

impl TestDirectory {
    /// `name` must differ from that of every other test.
    pub(super) fn new(name: &str) -> TestDirectory {
        let path = std::env::temp_dir().join(format!("netd-https-{name}-{}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        TestDirectory(path)
    }
}

impl Drop for TestDirectory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}
