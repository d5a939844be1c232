//! Reads the files that users name, each with a limit.
//!
//! A path may lead to a device or to a disk image by mistake. Without a limit, netctl would fill the host's memory.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::Path,
};

use model::text;

/// The limit for configuration files, env files and PEM. A larger file would not fit into a request.
pub(crate) const MAX_TEXT_BYTES: u64 = 1 << 20;

/// Reads a whole file. Fails if it has more than `max_bytes`, which must be a multiple of 1 MiB.
pub(crate) fn read_file(path: impl AsRef<Path>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    check_length(bytes.len(), max_bytes)?;
    Ok(bytes)
}

/// Reads a text file as editors save it.
pub(crate) fn read_text(path: impl AsRef<Path>) -> io::Result<String> {
    text::decode(&read_file(path, MAX_TEXT_BYTES)?).map_err(io::Error::other)
}

/// Reads a file with PEM. The text around the blocks may be in any encoding, such as Latin-1.
pub(crate) fn read_pem(path: impl AsRef<Path>) -> io::Result<String> {
    text::decode_lossy(&read_file(path, MAX_TEXT_BYTES)?).map_err(io::Error::other)
}

/// Reads enough bytes for [`text::decode`] to yield the first line.
///
/// For UTF-8, it stops after the first line end, so that a user at a terminal need not close the input.
pub(crate) fn read_through_first_line(source: impl Read) -> io::Result<Vec<u8>> {
    let mut reader = BufReader::new(source.take(MAX_TEXT_BYTES + 1));
    let mut bytes = Vec::new();
    reader.read_until(b'\n', &mut bytes)?;

    // In UTF-16, the byte of a line feed is only half of a character.
    if text::is_utf16(&bytes) {
        reader.read_to_end(&mut bytes)?;
    }
    check_length(bytes.len(), MAX_TEXT_BYTES)?;
    Ok(bytes)
}

fn check_length(length: usize, max_bytes: u64) -> io::Result<()> {
    if length as u64 <= max_bytes {
        return Ok(());
    }
    let message = format!("it is larger than {} MiB", max_bytes >> 20);
    Err(io::Error::new(io::ErrorKind::FileTooLarge, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endless_file_is_refused() {
        let endless = "/dev/zero";
        for error in [
            read_text(endless).unwrap_err(),
            read_pem(endless).unwrap_err(),
            read_through_first_line(io::repeat(b'x')).unwrap_err(),
        ] {
            assert_eq!(error.to_string(), "it is larger than 1 MiB");
        }
        assert_eq!(
            read_through_first_line(b"one\n".chain(io::repeat(0))).unwrap(),
            b"one\n"
        );
    }
}
