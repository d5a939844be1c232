//! `/v1/datapath` and `/v1/cluster/bypassed-rules`.

use axum::extract::State;
use model::api::{BypassedRules, DatapathChoice};

use crate::{
    ApiState,
    http::answer::{Answer, Fail},
};

pub(crate) async fn choice(State(d): State<ApiState>) -> Result<Answer<DatapathChoice>, Fail> {
    let chosen = d.cluster()?.datapath().chosen().clone();
    Ok(Answer(DatapathChoice {
        datapath: chosen.datapath,
        why: chosen.why,
    }))
}

pub(crate) async fn bypassed(State(d): State<ApiState>) -> Result<Answer<Vec<BypassedRules>>, Fail> {
    let c = d.cluster()?;
    Ok(Answer(c.manager()?.bypassed_rules(&c.intent())))
}
