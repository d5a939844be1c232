//! The prepared table while it grows and shrinks. `same_answers` in `kernel` compares its replies on random tables.

use std::sync::Arc;

use super::*;
use crate::{PreparedNames, kernel_table::KernelTable};

fn with_services(numbers: impl Iterator<Item = u32>) -> KernelTable {
    let mut intent = intent();
    for n in numbers {
        let vip = format!("10.77.{}.{}", 2 + n / 256, n % 256);
        let service = service(10 + n, &[("app", &vip, None)], &[]);
        intent.services.insert(format!("s{n}").parse().unwrap(), service);
    }
    KernelTable {
        services_only: false,
        names: Arc::new(NameTable::new(&intent, &endpoints())),
        networks: [vni(APP)].into(),
    }
}

#[test]
fn it_has_exactly_the_names_of_the_last_table() {
    let (mut prepared, mut before) = (PreparedNames::new(7), KernelTable::default());
    let (view, mut reply, mut expected) = (view(&[APP]), Vec::new(), Vec::new());
    for step in [1, 2, 3, 100, 1] {
        let now = with_services((0..800).step_by(step));
        prepared.apply(&now.changes_since(&before));
        for n in 0..800_usize {
            let query = query(&format!("S{n}.app."), RecordType::A, None);
            assert_eq!(
                prepared.answer(&view, &query, 0, &mut reply),
                n.is_multiple_of(step),
                "{n} of every {step}"
            );
            answer(&now.names, &view, &query, Transport::Udp, 0, &mut expected);
            assert!(!n.is_multiple_of(step) || reply == expected, "{n} of every {step}");
        }
        before = now;
    }
}
