//! The queries that netd sends to find its managers, and their responses.

use proptest::prelude::*;

use crate::stub::{SRV, encode_query, parse_response};

proptest! {
    #[test]
    fn dns_garbage_is_no_panic(bytes in proptest::collection::vec(any::<u8>(), 0..120), kind in 0u16..40) {
        let query = encode_query(7, "managers.example.net", kind).unwrap();
        let _ = parse_response(&query, &bytes, kind);
        let _ = parse_response(&query, &[query.as_slice(), &bytes].concat(), kind);
        let mut many = query.clone();
        many[7] = 9;
        many.extend(bytes);
        let _ = parse_response(&query, &many, kind);
    }
}

#[test]
fn srv_records_are_read_through_pointers() {
    use hickory_proto::{
        op::Message,
        rr::{Name, RData, Record, rdata},
    };
    let query = encode_query(7, "_netd._tcp.example.net", SRV).unwrap();
    let mut message = Message::from_vec(&query).unwrap();
    message.metadata.message_type = hickory_proto::op::MessageType::Response;
    let name = Name::from_ascii("_netd._tcp.example.net.").unwrap();
    for (host, port) in [("m1.example.net.", 2377), ("m2.example.net.", 12377)] {
        let srv = rdata::SRV::new(1, 1, port, Name::from_ascii(host).unwrap());
        message.add_answer(Record::from_rdata(name.clone(), 60, RData::SRV(srv)));
    }
    let bytes = message.to_vec().unwrap();
    let found = parse_response(&query, &bytes, SRV).unwrap();
    assert_eq!(
        found,
        (0, vec!["m1.example.net:2377".into(), "m2.example.net:12377".into()])
    );
    for cut in 0..bytes.len() {
        let _ = parse_response(&query, &bytes[..cut], SRV);
    }
    // A pointer to itself must not loop.
    let mut round = query.clone();
    round[7] = 1;
    let at = round.len() as u8;
    round.extend([0xc0, at]);
    assert_eq!(parse_response(&query, &round, SRV), None);
}
