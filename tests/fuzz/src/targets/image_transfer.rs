//! The fuzz target for the output of `docker save`, and for both directions of an image's transfer.

use std::io::Write;

use model::api::Done;
use netd_images::{Archive, Config, load::LoadWriter, sha256, spool_file, transfer};

use super::sure;

const CONFIG: &[u8] = br#"{"os":"linux","architecture":"amd64","rootfs":{"diff_ids":["sha256:00"]}}"#;
const LAYER: &[u8] = b"layer";

fn block_on<T>(work: impl Future<Output = T>) -> T {
    sure(tokio::runtime::Builder::new_current_thread().enable_time().build()).block_on(work)
}

fn read_archive(bytes: &[u8]) -> std::io::Result<u64> {
    let mut file = sure(spool_file());
    sure(file.write_all(bytes));
    Ok(Archive::open(file)?.bytes_from(0))
}

/// Returns the input of `docker load`.
async fn receive(mut from: &[u8]) -> std::io::Result<Vec<u8>> {
    let config: Config = transfer::read_config(&mut from, &sha256(CONFIG)).await?;
    let mut archive = Vec::new();
    let mut writer = LoadWriter(&mut archive);
    let bytes = transfer::read_layer_length(&mut from).await?;
    writer.layer(0, bytes, from).await?;
    writer.finish(&config, "shop:1").await?;
    Ok(archive)
}

pub(super) fn open(mut bytes: &[u8]) {
    let _ = read_archive(bytes);
    block_on(async {
        let _ = receive(bytes).await;
        let _ = transfer::read_answer::<usize>(&mut bytes).await;
        let _ = transfer::read_answer::<Done>(&mut bytes).await;
    });
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let stream = [CONFIG, LAYER]
        .map(|part| [&(part.len() as u64).to_be_bytes(), part].concat())
        .concat();
    let archive = sure(block_on(receive(&stream)));
    sure(read_archive(&archive));
    vec![stream, archive, b"\n{\"ok\":1}\n\n{\"ok\":{}}\n".to_vec()]
}
