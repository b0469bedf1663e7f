//! Length-prefixed framing: a little-endian `u32` length, followed by that many bytes.

use std::io::{self, Read, Write};

/// The maximum frame size in bytes, excluding the length prefix.
pub const BYTES_MAX: usize = 48 << 20;

/// Reads the next frame from stdin.
pub fn read() -> io::Result<Vec<u8>> {
    let mut input = io::stdin().lock();
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if BYTES_MAX < length {
        return Err(io::Error::other(format!(
            "the host sent a frame of {length} bytes; the limit is {BYTES_MAX}"
        )));
    }
    let mut frame = vec![0; length];
    input.read_exact(&mut frame)?;
    Ok(frame)
}

/// Prefixes a message with its length.
pub fn framed(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_le_bytes(), message].concat()
}

/// Responds to the first frame with an error, and waits until the host closes stdin. If the worker
/// exited immediately, the host could fail to write the code, and would never read the error.
pub fn turn_away(error: &str) {
    if read().is_ok() {
        let frame = framed(serde_json::json!({ "error": error }).to_string().as_bytes());
        let _ = io::stdout().write_all(&frame).and_then(|()| io::stdout().flush());
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
    }
}
