//! The story `multicast` with both data paths in one cluster.

#[test]
#[ignore = "needs both data paths: cargo xtask test --lane kernel61 --e2e multicast_mixed"]
fn groups_pass_between_the_data_paths() {
    tests::in_lab("multicast-mixed", 3, |lab| {
        lab.host("n1")?.use_data_path("ipvs")?;
        lab.host("n2")?.use_data_path("ebpf")?;
        crate::multicast::story(lab)
    });
}
