//! The fuzz target for encryption: answers of wireguard-go, the files of a node, and its report.

pub(super) fn open(bytes: &[u8]) {
    let _ = kernel::wireguard::uapi::read_answer(bytes);
    let _ = netd_agent::node_file::NodeFile::parse(bytes);
    let _ = serde_json::from_slice::<netd_identity::WireguardKeys>(bytes);
    let _ = serde_json::from_slice::<cluster::encryption::EncryptionReport>(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let examples = [
        "private_key=KEY\nlisten_port=7947\npublic_key=KEY\nendpoint=[fd18::2]:7947\nallowed_ip=10.0.0.2/32\nerrno=0\n\n",
        r#"{"port":"","address":{"advertise":"198.18.0.1"},"encryption":{"cluster":"c","revision":7,"phase":"on"}}"#,
        r#"{"current":{"private":"KEY","public":"KEY","generation":0},"next":null}"#,
        r#"{"phase":"send","unreached":2,"registration":{"public_key":"KEY","generation":9,"underlay_mtu":1500}}"#,
    ];
    examples
        .map(|text| text.replace("KEY", &"a1".repeat(32)).into_bytes())
        .into()
}
