//! Feeds one input to the parsers of dockerd's files and answers.

use super::{
    engine_dns::EngineDns,
    exit, host_devices,
    id_map::IdMap,
    image,
    image_origin::Blob,
    log_position::{LogDecoder, LogPosition},
};

/// Runs each parser on the input, of which `text` is the lossy UTF-8 form. None may panic.
pub(crate) fn open(bytes: &[u8], text: &str) {
    host_devices::cdi_names(bytes);
    if let Some(map) = IdMap::parse(text, "dockremap", 999) {
        let _ = (map.to_kernel(), map.to_host_id(0), map.to_host_id(u32::MAX));
    }
    EngineDns::parse(&Vec::from_iter(text.split('\0')), text);
    exit::parse_signal(text);
    Blob::parse(text);

    let (reference, rest) = text.split_once(' ').unwrap_or_default();
    image::shorten_pull_error(rest, reference);
    image::credentials_for(reference, Some(rest.as_bytes()));

    // The decoded log must not depend on how the stream is cut into chunks.
    for tty in [false, true] {
        assert_eq!(
            decode_log(bytes, tty, usize::MAX),
            decode_log(bytes, tty, bytes.len() / 7 + 1)
        );
    }
}

/// Returns the decoded output, and the time from which a later stream would resume.
fn decode_log(bytes: &[u8], tty: bool, chunk_size: usize) -> (Vec<u8>, i64) {
    let mut decoder = LogDecoder::new(LogPosition::default(), tty);
    let chunks = bytes.chunks(chunk_size).map(Some).chain([None]);
    let output = Vec::from_iter(chunks.flat_map(|chunk| decoder.decode(chunk)));
    (output, decoder.position.since())
}
