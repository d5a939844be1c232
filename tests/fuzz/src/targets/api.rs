//! Fuzz targets for the socket API: JSON bodies and values in text form.

use cluster::settings::SettingsChange;
use model::{
    ClusterSettings, Intent, NetworkSpec, PortSpec, ServiceSpec,
    api::{
        Backup, CaRotate, ClusterInit, ClusterJoin, ClusterLeave, ClusterRenew, ClusterUnlock, ClusterUpdate, Discover,
        EndpointCreate, FilePatch, FileSpec, Publish, Restore, RoleChange, Scale, TaskFiles, TaskStatus, TokenRotate,
        Transfer,
    },
    intent::IntentDelta,
};
use serde::de::DeserializeOwned;

use super::sure;

fn read<T: DeserializeOwned>(octets: &[u8]) -> Option<T> {
    serde_json::from_slice(octets).ok()
}

/// Bodies of requests, and the changes of the intent that nodes get.
pub(super) fn open(octets: &[u8]) {
    let _ = read::<ClusterInit>(octets);
    let _ = read::<ClusterJoin>(octets);
    let _ = read::<ClusterLeave>(octets);
    let _ = read::<ClusterRenew>(octets);
    let _ = read::<ClusterUnlock>(octets);
    let _ = read::<Backup>(octets);
    let _ = read::<Restore>(octets);
    let _ = read::<Transfer>(octets);
    let _ = read::<Discover>(octets);
    let _ = read::<RoleChange>(octets);
    let _ = read::<CaRotate>(octets);
    let _ = read::<TokenRotate>(octets);
    let _ = read::<FileSpec>(octets);
    let _ = read::<FilePatch>(octets);
    let _ = read::<TaskFiles>(octets);
    let _ = read::<Scale>(octets);
    let _ = read::<Publish>(octets);
    let _ = read::<EndpointCreate>(octets);
    let _ = read::<TaskStatus>(octets);
    let _ = read::<NetworkSpec>(octets);
    let _ = read::<ServiceSpec>(octets);
    let _ = read::<model::api::DataSearch>(octets);
    let _ = read::<model::api::MoveVolume>(octets);
    let _ = read::<model::api::UseVolume>(octets);
    let _ = read::<model::api::RemoveVolume>(octets);
    let _ = read::<model::api::SlotHomes>(octets);
    let _ = read::<model::api::ImagePush>(octets);
    let _ = read::<model::api::ImageQuestion>(octets);
    let _ = read::<model::api::PolicyModes>(octets);
    let _ = read::<model::api::PolicyChange>(octets);
    let _ = read::<model::api::PolicyQuestion>(octets);
    let _ = read::<model::api::LogLevel>(octets);
    let _ = read::<model::api::RunnerStatus>(octets);
    let _ = read::<model::api::ReleaseFiles>(octets);
    let _ = read::<model::api::StackChange>(octets);
    let _ = read::<model::api::DataWriter>(octets);
    let _ = read::<model::replica_files::ExpectedFiles>(octets);
    if let Some(update) = read::<ClusterUpdate>(octets) {
        let mut settings = ClusterSettings::default();
        for (key, value) in &update.set {
            let change = model::settings::Change::parse(key, value);
            let _ = change.and_then(|c| settings.set(&c));
        }
        let _ = settings.check();
        let _ = settings.list();
    }
    if let Some(settings) = read::<ClusterSettings>(octets) {
        let _ = (settings.check(), settings.list());
    }
    if let Some(delta) = read::<IntentDelta>(octets) {
        Intent::default().apply(delta);
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let spec = ServiceSpec {
        networks: vec![sure("app".parse())],
        publish: vec![sure("80:8080".parse())],
        command: vec!["serve".into()],
        ..ServiceSpec::default()
    };
    let mut out = vec![
        sure(serde_json::to_vec(&spec)),
        sure(serde_json::to_vec(&NetworkSpec {
            subnet: Some(sure("10.77.0.0/16".parse())),
            subnet6: Some(sure("fd00::/64".parse())),
            ..NetworkSpec::default()
        })),
        sure(serde_json::to_vec(&ClusterSettings::default())),
    ];
    let texts = [
        r#"{"token":"NETD-1-abc","addr":"192.0.2.1:2377","advertise_addr":"eth0","discover":null}"#,
        r#"{"role":"manager","force":true}"#,
        r#"{"data":"c2VjcmV0","labels":{"a":"b"},"template":true}"#,
        r#"{"files":[{"path":"/a","uid":0,"gid":0,"mode":292,"data":"YQ=="}],"registry_auth":"e30="}"#,
        r#"{"replicas":4294967295}"#,
        r#"{"policy_in":"enforce","policy_out":"audit"}"#,
        r#"{"volumes":["data"],"paths":["/srv"]}"#,
        r#"{"service":"web","port":{"published":80,"target":8080,"proto":"tcp"}}"#,
        r#"{"network":"app","netns":"/run/netns/a","interface":"eth0","service":"web"}"#,
        r#"{"state":"running","pid":12,"message":"x"}"#,
        r#"{"secret":"c2VjcmV0","file":"AAAA","force":false}"#,
        r#"{"url":"etcd://192.0.2.1/netd"}"#,
        r#"{"set":{"cert-expiry":"10s","autolock":"true","default-addr-pool":"10.0.0.0/8"}}"#,
        r#"{"from":0,"to":9,"cluster":"c1","nodes":{"1":null},"networks":{},"services":{},"blocks":{},"placements":{},
            "jobs":{"a":{"completed":[[1,2]],"failed":[],"ran_on":{"1":[[1,2]]}}}}"#,
        r#"{"from":0,"to":9,"cluster":"c1","nodes":{},"networks":{},"services":{},"blocks":{},"placements":{},
            "fields":{"cluster":{"example":["a"]},"networks":{"app":{}},"nodes":{"1":null}}}"#,
        r#"{"from":0,"to":9,"cluster":"c1","nodes":{},"networks":{},"services":{},"blocks":{},"placements":{},
            "fields":{"cluster":{"strict_protection":true},"replica_files":{"shop/old/1":null,
            "shop/db/1":{"stack":"shop","service":"db","slot":1,"mount_change":{"former_generation":3},
            "files":[{"target":"/data","source":"data","node":1,"hostname":"host1","state":"current","revision":7}]}}}}"#,
        r#"{"service":"db","path":"/data","node":"@2","source":"data"}"#,
        r#"{"earlier_jobs":["seed"],"secrets":{"key":"YQ=="},"configs":["site"],"modes":{"db":{"policy_in":"enforce"}},
            "steps":[{"store":{"name":"db","spec":{"replicas":2},"take_routes":true}},{"prune":"old"}]}"#,
        r#"{"stack":"shop","sources":["data"],"gives_up":["old"],"takes_over":{"db":{"has_left_file":true}}}"#,
        r#"{"kind":"former","service":"db","is_current":true,"is_orphaned":false,"is_source_handed_over":false,
            "target":"/data","source":"data","node":1,"hostname":"host1","is_local":true,"directory":{"inode":7}}"#,
    ];
    out.extend(texts.map(|t| t.as_bytes().to_vec()));
    out
}

/// Names, ports, settings, sockets.
pub(super) fn open_text(octets: &[u8]) {
    let text = String::from_utf8_lossy(octets);
    netd_api::fuzz::open(&text);
    let _ = text.parse::<model::Name>();
    let _ = text.parse::<model::NodeId>();
    let _ = text.parse::<model::EndpointId>();
    let _ = text.parse::<model::Mac>();
    let _ = text.parse::<u32>().map(model::Vni::try_from);
    let _ = text.parse::<PortSpec>().map(|p| p.to_string());
    let _ = text.parse::<model::spec::PortList>().map(|list| list.texts());
    let _ = text.parse::<model::encryption::WireguardKey>();
    let _ = model::spec::Locality::parse_list(&text);
    let _ = text.parse::<model::spec::Egress>().map(|egress| egress.to_string());
    let _ = model::Release::read(&text);
    let _ = model::units::parse_size(&text);
    let _ = model::text::decode(octets);
    let _ = netd_util::escape::lines_with_colors(&text, |_| true);
    let _ = cluster::placement::constraint::Constraint::parse(&text);
    let _ = netd_swarm::time::parse(&text).map(netd_swarm::time::format_nanos);
    let _ = model::settings::parse_time(&text).map(model::settings::show_time);
    if let Some((key, value)) = text.split_once('=') {
        let intent = Intent::default();
        let change = SettingsChange::parse([(key.to_owned(), value.to_owned())].into(), &intent.fields.cluster);
        let _ = change.map(|change| (change.show(), change.command(&intent)));
    }
    if let Some((key, value)) = text.split_once('=')
        && let Ok(change) = model::settings::Change::parse(key, value)
    {
        let mut settings = ClusterSettings::default();
        let _ = settings.set(&change);
        let _ = settings.list();
    }
}

pub(super) fn text_seeds() -> Vec<Vec<u8>> {
    let mut out: Vec<Vec<u8>> = [
        "web",
        "n12",
        "web.1",
        "02:00:00:00:00:01",
        "4096",
        "80:8080/tcp",
        "53/udp",
        "10000-30000:10000-30000/udp",
        "[fd00::1]:80-82:90-92",
        "node,label:zone",
        "0.3.0",
        "acme-email=me@example.com",
        "acme-dns-resolvers=192.0.2.53, [2001:db8::53]:5353,ns.example.com",
        "trusted-proxies=192.0.2.0/24, 2001:db8::1",
        "192.0.2.7,2001:db8::7",
        "volumes=stay",
        "protection=strict",
        "acme-dns-wait=2m",
        "https-access-log=off",
        "\x1b[1;31mred\x1b[0m\n\x1b[2J",
        "1.5GiB",
        "node.labels.zone!=/^a.*/",
        "2001-09-09T03:46:40.5+02:00",
        "1f-2-a0",
        "a=b,c!=d,!e",
        "/internal/stuck",
        "/v1/nodes/n2/tasks",
        r#"request {"method":"PUT","path":"/v1/a?b=c","content":{"headers":[["if-match","*"]],"body":"e30="}}"#,
        r#"{"status":200,"revision":7,"content":{"headers":[["etag","1"]],"body":"e30="}}"#,
        "1h30m",
        "90d",
        "250ms",
        "external-ca=protocol=cfssl,url=https://ca.example:8888/sign,ca=x",
        "default-addr-pool=10.0.0.0/8,fd00::/48",
    ]
    .map(|t| t.as_bytes().to_vec())
    .into();
    for (key, value) in ClusterSettings::default().list() {
        out.push(format!("{}={value}", key.name()).into_bytes());
    }
    out
}
