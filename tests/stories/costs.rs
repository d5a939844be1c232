//! The maps of an idle node are as large as `tests/costs.json` says.

use tests::{costs, in_lab};

#[test]
fn idle_maps_have_their_recorded_size() {
    in_lab("costs", 2, |lab| {
        costs::compare(&costs::measure_idle_maps(lab)?, &costs::read_recorded()?)
    });
}
