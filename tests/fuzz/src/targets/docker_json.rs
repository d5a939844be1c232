//! The fuzz target for the bodies and filters of Docker's API, with their conversion to netd's objects and back.

use netd_swarm::{Filters, cluster, json, network, service};
use serde_json::Value;

use super::stack_file;

pub(super) fn open(bytes: &[u8]) {
    if let Ok(filters) = Filters::parse(&String::from_utf8_lossy(bytes), &["name", "label"]) {
        let _ = (filters.prefix("name", "wéb"), filters.labels("label", &[].into()));
    }
    if let Ok(spec) = json::from_slice::<cluster::Spec>(bytes) {
        let _ = spec.check(None).map(|()| spec.settings());
    }
    let Ok(body) = json::from_slice::<Value>(bytes) else {
        return;
    };
    let _ = network::from_docker(&body);
    if let Ok((name, spec, _)) = service::translate(&body) {
        service::spec(&name, &spec, &());
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        r#"{"name":{"web":true},"label":["a=b"]}"#,
        r#"{"Name":"default","Orchestration":{"TaskHistoryRetentionLimit":5},"Dispatcher":{"HeartbeatPeriod":5000000000},
            "Raft":{"SnapshotInterval":10000},"EncryptionConfig":{"AutoLockManagers":true},
            "CAConfig":{"NodeCertExpiry":7776000000000000,"ExternalCAs":[{"Protocol":"cfssl","URL":"https://ca.example"}]}}"#,
        r#"{"Name":"a","Driver":"overlay","EnableIPv6":true,"Options":{"encrypted":"","com.docker.network.driver.mtu":"1400"},
            "IPAM":{"Config":[{"Subnet":"10.9.0.0/24","IPRange":"10.9.0.128/25","Gateway":"10.9.0.1"},{"Subnet":"fd09::/64"}]}}"#,
        r#"{"name":"Job","labels":{"netd.prefer":"node"},"mode":{"ReplicatedJob":{"MaxConcurrent":2,"TotalCompletions":3}},
            "TaskTemplate":{"ContainerSpec":{"Image":"a","Privileges":{"Seccomp":{"Mode":"custom","Profile":"e30="}}}}}"#,
    ];
    let stack = stack_file::example_requests();
    let bodies = stack.services.iter().chain(&stack.networks);
    bodies
        .map(|body| body.to_string().into_bytes())
        .chain(examples.map(Vec::from))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_example_is_converted() {
        let body = seeds().into_iter().max_by_key(Vec::len).unwrap();
        service::translate(&json::from_slice(&body).unwrap()).unwrap();
    }
}
