//! Feeds one input to the parsers of dockerd's files and answers.

use super::{
    engine_dns::EngineDns,
    exit, host_devices,
    id_map::IdMap,
    image,
    log_position::{LogDecoder, LogPosition},
};

pub(crate) fn open(bytes: &[u8], text: &str) {
    host_devices::cdi_names(bytes);
    if let Some(map) = IdMap::parse(text, "dockremap", 999) {
        let _ = (map.to_kernel(), map.on_host(0), map.on_host(u32::MAX));
    }
    EngineDns::parse(&Vec::from_iter(text.split('\0')), text);
    exit::parse_signal(text);
    let (reference, rest) = text.split_once(' ').unwrap_or_default();
    image::cause(rest, reference);
    image::credentials(reference, Some(rest.as_bytes()));
    for tty in [false, true] {
        let decode = |chunk_size| {
            let mut decoder = LogDecoder::new(LogPosition::default(), tty);
            let chunks = bytes.chunks(chunk_size).map(Some).chain([None]);
            let output = Vec::from_iter(chunks.flat_map(|chunk| decoder.decode(chunk)));
            (output, decoder.position.since())
        };
        assert_eq!(decode(usize::MAX), decode(bytes.len() / 7 + 1));
    }
}
