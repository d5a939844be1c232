//! Packs files into a tar archive, in which a job or the proxy gets them as one secret.

use std::io;

/// Packs pairs of a name and a text. Only root can read the files, and equal inputs give equal bytes.
pub(crate) fn pack_tar(files: Vec<(String, &String)>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}
