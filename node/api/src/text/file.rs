//! Text files: UTF-8 with or without a byte order mark, or UTF-16 with one.

use std::fs::File;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::path::Path;

use encoding_rs::{Decoder, DecoderResult, UTF_8};

const BUFFER_BYTES: usize = 8 * 1024;

/// Decodes a stream of text into UTF-8 without a byte order mark. Line ends stay as they are.
///
/// After the text that precedes an invalid byte, every read fails with [`ErrorKind::InvalidData`].
/// The message has the line and the way to convert the file, but not the file's name.
pub struct TextReader<R> {
    source: BufReader<R>,
    decoder: Decoder,
    decoded: Vec<u8>,
    /// The length of the part of `decoded` that has been read.
    consumed: usize,
    /// The line at the end of `decoded`, from 1.
    line: usize,
    state: State,
}

#[derive(PartialEq)]
enum State {
    Decoding,
    Ended,
    Malformed,
}

impl<R: Read> TextReader<R> {
    /// Creates a reader. `source` needs no buffer of its own.
    pub fn new(source: R) -> Self {
        Self {
            source: BufReader::with_capacity(BUFFER_BYTES, source),
            // A byte order mark overrides this encoding.
            decoder: UTF_8.new_decoder(),
            decoded: Vec::new(),
            consumed: 0,
            line: 1,
            state: State::Decoding,
        }
    }

    /// Replaces `decoded` with the next piece, which may be empty.
    fn decode_next(&mut self) -> io::Result<()> {
        let input = self.source.fill_buf()?;
        let is_last = input.is_empty();
        self.decoded.resize(BUFFER_BYTES, 0);
        let (result, read, written) =
            self.decoder.decode_to_utf8_without_replacement(input, &mut self.decoded, is_last);
        self.source.consume(read);
        self.decoded.truncate(written);
        self.consumed = 0;
        self.line += self.decoded.iter().filter(|byte| **byte == b'\n').count();
        self.state = match result {
            DecoderResult::Malformed(..) => State::Malformed,
            DecoderResult::InputEmpty if is_last => State::Ended,
            DecoderResult::InputEmpty | DecoderResult::OutputFull => State::Decoding,
        };
        Ok(())
    }

    fn malformed(&self) -> io::Error {
        let message = format!(
            "line {} is not valid {}. Save the file as UTF-8, or convert it from its encoding, as in \
             `iconv -f WINDOWS-1252 -t UTF-8 FILE > NEW_FILE`",
            self.line,
            self.decoder.encoding().name()
        );
        io::Error::new(ErrorKind::InvalidData, message)
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.decoded.len() && self.state == State::Decoding {
            self.decode_next()?;
        }
        if self.consumed == self.decoded.len() && self.state == State::Malformed {
            return Err(self.malformed());
        }
        Ok(&self.decoded[self.consumed..])
    }

    fn consume(&mut self, bytes: usize) {
        self.consumed = (self.consumed + bytes).min(self.decoded.len());
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(buffer)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

/// Reads all the text of `source`.
///
/// # Errors
/// Those of [`TextReader`], and [`ErrorKind::FileTooLarge`] if the text has more than `bytes_max`
/// bytes in UTF-8.
pub fn read_text(source: impl Read, bytes_max: u64) -> io::Result<String> {
    let mut bytes = Vec::new();
    TextReader::new(source).take(bytes_max.saturating_add(1)).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        let message = format!("it is larger than the limit of {bytes_max} bytes");
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    String::from_utf8(bytes).map_err(io::Error::other)
}

/// Reads a text file.
///
/// # Errors
/// Those of the file system and of [`TextReader`].
pub fn read_text_file(path: impl AsRef<Path>) -> io::Result<String> {
    read_text(File::open(path)?, u64::MAX)
}

/// Like [`read_text`] without a limit, for PEM and lists of secrets, which people join with `cat`.
/// It also removes the byte order marks of the later parts, each of which would hide a line.
///
/// # Errors
/// Those of [`TextReader`].
pub fn read_bundle(source: impl Read) -> io::Result<String> {
    Ok(read_text(source, u64::MAX)?.replace('\u{feff}', ""))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Yields one byte at a time, like a slow pipe.
    struct Trickle<'a>(&'a [u8]);

    impl Read for Trickle<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(&mut buffer[..1])
        }
    }

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        format!("\u{feff}{text}").encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        for text in [String::new(), "a".to_owned(), "é 日本 🔥\r\n".repeat(1000)] {
            for bytes in [
                text.clone().into_bytes(),
                format!("\u{feff}{text}").into_bytes(),
                utf16(&text, u16::to_le_bytes),
                utf16(&text, u16::to_be_bytes),
            ] {
                assert_eq!(read_text(&bytes[..], u64::MAX).unwrap(), text);
                assert_eq!(read_text(Trickle(&bytes), u64::MAX).unwrap(), text);
            }
        }
    }

    #[test]
    fn invalid_bytes_are_reported_with_their_line_after_the_valid_lines() {
        let mut lines = TextReader::new(&b"a\r\nb\nM\xfcller\n"[..]).lines();
        assert_eq!(lines.next().unwrap().unwrap(), "a");
        assert_eq!(lines.next().unwrap().unwrap(), "b");
        let error = lines.next().unwrap().unwrap_err().to_string();
        assert!(error.starts_with("line 3 is not valid UTF-8. "), "{error}");
        assert!(error.contains("iconv"), "{error}");

        for (truncated, expected) in [
            (&b"a\n\xc3"[..], "line 2 is not valid UTF-8"),
            (b"\xff\xfea\0b", "line 1 is not valid UTF-16LE"),
        ] {
            let error = read_text(truncated, u64::MAX).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn the_limit_never_truncates() {
        let bytes = utf16("aéé", u16::to_le_bytes);
        assert_eq!(read_text(&bytes[..], 5).unwrap(), "aéé");
        assert_eq!(read_text(&bytes[..], 3).unwrap_err().kind(), ErrorKind::FileTooLarge);
    }
}
