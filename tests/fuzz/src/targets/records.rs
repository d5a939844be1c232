//! The fuzz target for records in JSON: a stack's last deployment, the guards of a removed service, and the origin of a
//! directory.

use model::{Intent, Name, STACK_LABEL, ServiceSpec, api::DeploymentRecord, directory_origin::Origin};
use netd_deployments::guards::released::{DeployRequest, ReleaseRecord, ReleaseRecords, protect_successor};

use super::sure;

const DEPLOYMENT: &str =
    r#"{"open_id":7,"services":{"shop_db":{"before":{"replicas":1},"after":{"replicas":2},"is_stopped":false}}}"#;
const RELEASED_GUARDS: &str = r#"{"service":"shop_db","revision":7,"awaits_successor":true,"networks":[],"released_at":1,
    "spec":{"policy_in":"enforce","publish":[{"published":80,"target":8080,"proto":"tcp"}],
    "labels":{"com.docker.stack.namespace":"shop","netd.publish.address":"127.0.0.1"}}}"#;
const ORIGIN: &str = r#"{"directory":{"inode":7,"born_ns":9},"first_user":"shop_db",
    "writers":[{"service":"shop_db","target":"/data","program":"a","variables":"b"}]}"#;

pub(super) fn open(bytes: &[u8]) {
    let _ = serde_json::from_slice::<DeploymentRecord>(bytes);
    if let Ok(origin) = serde_json::from_slice::<Origin>(bytes) {
        let _ = origin.writers_of(None);
    }
    if let Ok(record) = serde_json::from_slice::<ReleaseRecord>(bytes) {
        deploy_successor(record);
    }
}

/// Deploys the service of [`RELEASED_GUARDS`] again, so that it inherits the record's guards.
fn deploy_successor(record: ReleaseRecord) {
    let name: Name = sure("shop_db".parse());
    let mut spec = ServiceSpec {
        labels: [(STACK_LABEL.to_owned(), "shop".to_owned())].into(),
        publish: vec![sure("80:8080".parse())],
        ..ServiceSpec::default()
    };

    let records = ReleaseRecords::from([("shop_db.7".to_owned(), record)]);
    let request = DeployRequest {
        now: 2,
        omits_addresses: false,
    };
    let _ = protect_successor(&Intent::default(), records, &name, &mut spec, request);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    [DEPLOYMENT, RELEASED_GUARDS, ORIGIN].map(Vec::from).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_examples_are_decoded() {
        serde_json::from_str::<DeploymentRecord>(DEPLOYMENT).unwrap();
        serde_json::from_str::<ReleaseRecord>(RELEASED_GUARDS).unwrap();
        serde_json::from_str::<Origin>(ORIGIN).unwrap();
    }
}
