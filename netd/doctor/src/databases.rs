//! Warns of a database's well-known port that is published to everybody. `netctl status` shows the same warning.

use model::{Name, PortSpec, intent::Service, open_databases, problem::Problem};

/// Returns a warning with a hint for each such port of a service.
pub fn open_port_warnings(name: &Name, service: &Service) -> Vec<Problem> {
    let open = open_databases::find(&service.spec).into_iter();
    open.map(|(port, database)| describe(name, port, database)).collect()
}

fn describe(name: &Name, port: PortSpec, database: &str) -> Problem {
    let entry = if port.is_auto() {
        format!("127.0.0.1:auto:{}", port.target)
    } else {
        format!("127.0.0.1:{}", port.published)
    };
    let message = format!("{name} publishes {port}, the port of {database}, to everybody");
    let advice = format!(
        "add {entry} to its label netd.publish.address, or name its clients in netd.allow-from; 0.0.0.0/0,::/0 there keeps it open"
    );
    Problem::new(message, advice).about_service(name).into_warning()
}

#[cfg(test)]
mod tests {
    use model::spec::PortList;

    use super::*;

    #[test]
    fn only_a_database_without_a_guard_gets_a_warning() {
        for (ports, allow_from, entry) in [
            ("5432:5432", "", Some("127.0.0.1:5432")),
            ("15432:5432", "", Some("127.0.0.1:15432")),
            ("auto:6379", "", Some("127.0.0.1:auto:6379")),
            ("27017-27019", "", Some("127.0.0.1:27017")),
            ("20000-29999", "", None),
            ("127.0.0.1:5432:5432", "", None),
            ("5432:5432/udp", "", None),
            ("5432:80", "", None),
            ("5432:5432", "192.0.2.0/24", None),
            ("5432:5432", "0.0.0.0/0", None),
        ] {
            let mut service = Service::default();
            ports.parse::<PortList>().unwrap().store(&mut service.spec);
            service.spec.allow_from = allow_from.parse().into_iter().collect();

            let warnings = open_port_warnings(&"db".parse().unwrap(), &service);
            assert_eq!(warnings.len(), usize::from(entry.is_some()), "{ports}: {warnings:?}");
            if let Some(entry) = entry {
                assert!(warnings[0].to_string().contains(entry), "{warnings:?}");
                entry.parse::<PortList>().unwrap();
            }
        }
    }
}
