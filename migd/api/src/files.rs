//! Reads the text files that users name.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The most bytes of settings, keys and other files that people type.
pub const TYPED: u64 = 1 << 20;

/// Reads a text of at most `most` bytes, without the mark that some editors put at its beginning.
pub fn read_text(path: &Path, most: u64) -> io::Result<String> {
    let (file, mut bytes) = (File::open(path)?, Vec::new());
    // A pipe tells no length.
    if file.metadata()?.len() > most || file.take(most + 1).read_to_end(&mut bytes)? as u64 > most {
        let most = crate::quantity::bytes(most);
        return Err(io::Error::other(format!("it has more than {most}: is it the right file?")));
    }
    let text =
        String::from_utf8(bytes).map_err(|_| io::Error::other("it is no text in UTF-8: save it as such"))?;
    Ok(text.strip_prefix('\u{feff}').map(String::from).unwrap_or(text))
}
