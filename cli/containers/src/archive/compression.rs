//! Compression of archives: recognised by its magic number on import, chosen by the file's extension on export.

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use lzma_rust2::{XzOptions, XzReader, XzWriter};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use ruzstd::encoding::{CompressionLevel, compress_to_vec};
use std::io::{self, BufRead, BufReader, BufWriter, Cursor, Read, Write};
use std::path::Path;

const BUFFER_BYTES: usize = 1 << 17;
const XZ_PRESET: u32 = 3;
const ZSTD_FRAME_BYTES: usize = 4 << 20;

/// Returns the first bytes of `input`, and a reader that still yields them.
pub fn peek(mut input: impl Read, count: u64) -> io::Result<(Vec<u8>, impl Read)> {
    let mut start = Vec::new();
    (&mut input).take(count).read_to_end(&mut start)?;
    Ok((start.clone(), Cursor::new(start).chain(input)))
}

/// Decompresses `input` if it is compressed. Checksums are verified only if the result is read to its end.
pub fn decompress<'a>(input: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let (magic, input) = peek(input, 6)?;
    let input = BufReader::with_capacity(BUFFER_BYTES, input);
    Ok(match magic[..] {
        [0x1f, 0x8b, ..] => Box::new(Streams::new(input, GzDecoder::new, GzDecoder::into_inner)),
        [0xfd, b'7', b'z', b'X', b'Z', 0] => Box::new(XzReader::new(input, true)),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
            Box::new(ZstdReader { input, decoder: FrameDecoder::new(), is_in_frame: false })
        }
        [b'B', b'Z', b'h', b'1'..=b'9', b'1', b'A'] => {
            Box::new(Streams::new(input, BzDecoder::new, BzDecoder::into_inner))
        }
        _ => Box::new(input),
    })
}

/// Skips the zeros with which tar programs pad their output to whole records.
fn has_next_stream(input: &mut impl BufRead) -> io::Result<bool> {
    loop {
        let buffered = input.fill_buf()?;
        match buffered.iter().take_while(|byte| **byte == 0).count() {
            0 => return Ok(!buffered.is_empty()),
            zeros => input.consume(zeros),
        }
    }
}

/// Decodes concatenated streams. The libraries' own decoders for them refuse padding.
struct Streams<R, D> {
    decoder: Option<D>,
    open: fn(R) -> D,
    close: fn(D) -> R,
}

impl<R, D> Streams<R, D> {
    fn new(input: R, open: fn(R) -> D, close: fn(D) -> R) -> Self {
        Streams { decoder: Some(open(input)), open, close }
    }
}

impl<R: BufRead, D: Read> Read for Streams<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let count = decoder.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            if let Some(mut input) = self.decoder.take().map(self.close)
                && has_next_stream(&mut input)?
            {
                self.decoder = Some((self.open)(input));
            }
        }
        Ok(0)
    }
}

/// ruzstd decodes one frame at a time and leaves checking the checksum to its caller.
struct ZstdReader<R> {
    input: R,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl<R: BufRead> Read for ZstdReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let damaged = |error| io::Error::other(format!("the zstd data is damaged or truncated: {error}"));
        loop {
            if !self.is_in_frame {
                if !has_next_stream(&mut self.input)? {
                    return Ok(0);
                }
                match self.decoder.reset(&mut self.input) {
                    Ok(()) => self.is_in_frame = true,
                    Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                        length, ..
                    })) => {
                        io::copy(&mut (&mut self.input).take(length.into()), &mut io::sink())?;
                    }
                    Err(error) => return Err(damaged(error)),
                }
            } else if self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            } else if self.decoder.is_finished() {
                let stored = self.decoder.get_checksum_from_data();
                if stored.is_some() && stored != self.decoder.get_calculated_checksum() {
                    return Err(io::Error::other("the zstd data is damaged: its checksum does not match"));
                }
                self.is_in_frame = false;
            } else {
                self.decoder.decode_blocks(&mut self.input, BlockDecodingStrategy::UptoBlocks(1)).map_err(damaged)?;
            }
        }
    }
}

/// Writes each buffer as a zstd frame of its own, because ruzstd's encoder cannot be fed piece by piece.
struct ZstdFrames<W>(W);

impl<W: Write> Write for ZstdFrames<W> {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.0.write_all(&compress_to_vec(buffer, CompressionLevel::Fastest))?;
        Ok(buffer.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Passes what `produce` writes on to `output`, compressed as the extension of `name` says.
pub fn compress(
    name: &Path,
    output: &mut dyn Write,
    produce: impl FnOnce(&mut dyn Write) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
    match name.extension().and_then(|extension| extension.to_str()) {
        Some("gz" | "tgz") => {
            let mut encoder = GzEncoder::new(&mut output, flate2::Compression::default());
            produce(&mut encoder)?;
            encoder.finish()?;
        }
        Some("xz" | "txz") => {
            let mut encoder = XzWriter::new(&mut output, XzOptions::with_preset(XZ_PRESET))?;
            produce(&mut encoder)?;
            encoder.finish()?;
        }
        Some("zst" | "tzst") => {
            let mut encoder = BufWriter::with_capacity(ZSTD_FRAME_BYTES, ZstdFrames(&mut output));
            produce(&mut encoder)?;
            encoder.flush()?;
        }
        Some("bz2" | "zip") => anyhow::bail!("that format is not supported; use .tar, .tar.gz, .tar.xz or .tar.zst"),
        _ => produce(&mut output)?,
    }
    Ok(output.flush()?)
}
