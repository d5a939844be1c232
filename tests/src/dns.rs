//! Steps that ask for names from inside a task's namespace.

use std::collections::BTreeSet;

use lab::{Host, Lab, Output, SWITCH_V4};

/// Starts the resolver that the hosts of the lab use.
pub fn start_resolver(lab: &Lab) -> anyhow::Result<()> {
    let address = format!("{SWITCH_V4}:53");
    lab.switch()
        .serve("names", &["lab-tool", "names", "--listen", &address])
}

/// Asks netd's resolver. Options in `words` override the time limit and the number of tries.
pub fn dig(host: &Host, netns: &str, words: &str) -> anyhow::Result<Output> {
    host.sh_in(Some(netns), &format!("dig @127.0.0.11 +time=3 +tries=2 {words}"))
}

/// Returns the data of the answer's records.
pub fn resolve(host: &Host, netns: &str, words: &str) -> anyhow::Result<BTreeSet<String>> {
    let answer = dig(host, netns, &format!("+short {words}"))?;
    Ok(answer.stdout.lines().map(str::to_owned).collect())
}

/// Finds the response code, such as `NXDOMAIN`, in the output of dig.
pub fn rcode_in(output: &str) -> &str {
    let rest = output.split("status: ").nth(1);
    rest.and_then(|r| r.split(',').next()).unwrap_or("no answer")
}
