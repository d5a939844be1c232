//! The story `policy` with IPVS on one node and eBPF on the other.

#[test]
#[ignore = "needs both data paths: cargo xtask test --lane kernel61 --e2e policy_mixed"]
fn policy_holds_between_the_data_paths() {
    for steps in [crate::policy::all_steps, crate::policy::sctp_steps] {
        tests::in_lab("policy-mixed", 2, |lab| {
            lab.host("n1")?.use_data_path("ipvs")?;
            lab.host("n2")?.use_data_path("ebpf")?;
            steps(lab)
        });
    }
}
