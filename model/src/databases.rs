//! Recognises databases by their well-known ports.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{handover::is_nested, spec::Mount, task_data::normalize_target};

/// Default TCP ports. Those that other programs often use too, such as 9000, are left out.
const DATABASES: &[(u16, &str)] = &[
    (1433, "SQL Server"),
    (1521, "Oracle"),
    (2379, "etcd"),
    (3306, "MySQL"),
    (5432, "PostgreSQL"),
    (5984, "CouchDB"),
    (6379, "Redis"),
    (6432, "PgBouncer"),
    (7687, "Neo4j"),
    (9042, "Cassandra"),
    (9200, "Elasticsearch"),
    (11211, "Memcached"),
    (26257, "CockroachDB"),
    (27017, "MongoDB"),
];

/// The ports of those that keep no files: a pool of connections, and a cache.
const WITHOUT_FILES: [u16; 2] = [6432, 11211];

/// Where those keep their data whose makers' images declare no `VOLUME`.
const UNDECLARED_DATA: [&str; 5] = [
    "/cockroach/cockroach-data",
    "/opt/oracle/oradata",
    "/usr/share/elasticsearch/data",
    "/usr/share/opensearch/data",
    "/var/opt/mssql",
];

/// Returns the name of the database that listens on this TCP port by default.
pub fn database_on(port: u16) -> Option<&'static str> {
    let (_, name) = DATABASES.iter().find(|(number, _)| *number == port)?;
    Some(name)
}

/// An image that exposes a database's port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DatabaseImage {
    /// The paths that it declares as `VOLUME`s.
    volumes: BTreeSet<String>,
}

impl DatabaseImage {
    /// Reads the `Config` in Docker's description of an image or a container. Returns `None` for any other program.
    pub fn from_config(config: &Value) -> Option<DatabaseImage> {
        let keys = |field: &str| config[field].as_object().into_iter().flat_map(|map| map.keys());
        let mut ports = keys("ExposedPorts").filter_map(|port| port.trim_end_matches("/tcp").parse().ok());
        ports
            .any(|port| database_on(port).is_some() && !WITHOUT_FILES.contains(&port))
            .then(|| DatabaseImage {
                volumes: keys("Volumes").map(|path| normalize_target(path)).collect(),
            })
    }

    /// Whether a server's data is among the directories that it has in common with another task. `directories` has the
    /// mounts through which its service writes.
    ///
    /// If the service mounts something at the image's `VOLUME` or the database's usual directory, the data is there. Two
    /// servers can then share another directory, such as one for backups or certificates. Otherwise any may have the data.
    pub fn has_data_in_common(&self, directories: &[&Mount], is_common: impl Fn(&Mount) -> bool) -> bool {
        let is_at_usual_path = |mount: &Mount| {
            let target = normalize_target(&mount.target);
            let mut usual = self.volumes.iter().map(String::as_str).chain(UNDECLARED_DATA);
            usual.any(|path| is_nested(path, &target))
        };
        let is_known = directories.iter().any(|mount| is_at_usual_path(mount));
        let mut with_data = directories.iter().filter(|mount| !is_known || is_at_usual_path(mount));
        with_data.any(|mount| is_common(mount))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_image_is_a_database_by_its_tcp_ports() {
        for (ports, is_database) in [
            (json!({"5432/tcp": {}}), true),
            (json!({"80/tcp": {}, "6379": {}}), true),
            (json!({"5432/udp": {}}), false),
            (json!({"9000/tcp": {}, "6432/tcp": {}}), false),
            (json!(null), false),
        ] {
            let found = DatabaseImage::from_config(&json!({"ExposedPorts": ports}));
            assert_eq!(found.is_some(), is_database, "{ports}");
        }
    }
}
