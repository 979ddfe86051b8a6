//! The subset of SPDY/3.1 used by Kubernetes clients: client-initiated bidirectional streams.
//!
//! Flow control is not implemented, because these clients do not use it. Headers use one
//! compression context per session with a preset dictionary.
//! Source: <https://www.chromium.org/spdy/spdy-protocol/spdy-protocol-draft3-1/>.

mod channels;

use std::{collections::BTreeMap, io};

use bytes::{Bytes, BytesMut};
pub(super) use channels::relay;
use flate2::{Decompress, FlushDecompress};
use hyper::HeaderMap;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::mpsc,
};
use tripod_kube_api::status::Status;

use super::{CHUNK_BYTES, Chunk, Headers, header_list};

/// Maximum size of a control frame and of a decompressed header block.
const HEADERS_BYTES_MAX: usize = 64 << 10;
/// Maximum payload of a data frame, whose length field has 24 bits.
const DATA_BYTES_MAX: usize = (1 << 24) - 1;
/// The control frame bit, which is followed by the version.
const CONTROL: u8 = 0x80;
const VERSION: u8 = 3;
/// Flag that half-closes the stream.
const FIN: u8 = 1;

const SYN_STREAM: u8 = 1;
const SYN_REPLY: u8 = 2;
const RST_STREAM: u8 = 3;
const PING: u8 = 6;
const HEADERS: u8 = 8;

/// The length-prefixed words of the compression dictionary.
const DICTIONARY_WORDS: &str = "options head post put delete trace accept accept-charset accept-encoding accept-language \
    accept-ranges age allow authorization cache-control connection content-base content-encoding content-language \
    content-length content-location content-md5 content-range content-type date etag expect expires from host if-match \
    if-modified-since if-none-match if-range if-unmodified-since last-modified location max-forwards pragma \
    proxy-authenticate proxy-authorization range referer retry-after server te trailer transfer-encoding upgrade \
    user-agent vary via warning www-authenticate method get status 200_OK version HTTP/1.1 url public set-cookie \
    keep-alive origin";
/// The remainder of the dictionary.
const DICTIONARY_TAIL: &str = "100101201202205206300302303304305306307402405406407408409410411412413414415416417502504505\
    203 Non-Authoritative Information204 No Content301 Moved Permanently400 Bad Request401 Unauthorized\
    403 Forbidden404 Not Found500 Internal Server Error501 Not Implemented503 Service Unavailable\
    Jan Feb Mar Apr May Jun Jul Aug Sept Oct Nov Dec 00:00:00 Mon, Tue, Wed, Thu, Fri, Sat, Sun, GMT\
    chunked,text/html,image/png,image/jpg,image/gif,application/xml,application/xhtml+xml,text/plain,text/javascript,\
    publicprivatemax-age=gzip,deflate,sdchcharset=utf-8charset=iso-8859-1,utf-,*,enq=0.";

fn dictionary() -> Vec<u8> {
    let mut bytes = Vec::new();
    for word in DICTIONARY_WORDS.split(' ') {
        bytes.extend([0, 0, 0]);
        bytes.extend(u8::try_from(word.len()));
        bytes.extend(word.replace('_', " ").into_bytes());
    }
    bytes.extend(DICTIONARY_TAIL.as_bytes());
    bytes
}

/// Selects the first `supported` protocol that the client offers and returns the upgrade response
/// headers.
pub(super) fn accept(headers: &HeaderMap, supported: &[&'static str]) -> Result<Headers, Status> {
    const PROTOCOL: &str = "x-stream-protocol-version";
    let offered = header_list(headers, PROTOCOL);
    let chosen =
        supported.iter().find(|supported| offered.contains(supported)).ok_or_else(|| {
            Status::bad_request(format!(
                "unsupported protocols {}; supported protocols: {}",
                offered.join(", "),
                supported.join(", ")
            ))
        })?;
    Ok(vec![
        ("upgrade", "SPDY/3.1".to_owned()),
        ("connection", "Upgrade".to_owned()),
        (PROTOCOL, (*chosen).to_owned()),
    ])
}

/// Decompresses header blocks.
struct HeaderDecoder {
    inflate: Decompress,
    has_started: bool,
}

impl HeaderDecoder {
    fn new() -> io::Result<Self> {
        let mut inflate = Decompress::new(false);
        // Preload the dictionary by inflating it as a stored block.
        let dictionary = dictionary();
        let length = u16::try_from(dictionary.len()).map_err(io::Error::other)?;
        let mut block = vec![0];
        block.extend(length.to_le_bytes());
        block.extend((!length).to_le_bytes());
        block.extend(dictionary);
        inflate.decompress_vec(
            &block,
            &mut Vec::with_capacity(block.len()),
            FlushDecompress::Sync,
        )?;
        Ok(Self { inflate, has_started: false })
    }

    fn decode(&mut self, mut block: &[u8]) -> io::Result<BTreeMap<String, String>> {
        if !self.has_started {
            // Skip the zlib header and the dictionary checksum.
            block = block.get(6..).ok_or(io::ErrorKind::InvalidData)?;
            self.has_started = true;
        }
        let mut decompressed = Vec::with_capacity(1024);
        loop {
            let (before, length) = (self.inflate.total_in(), decompressed.len());
            self.inflate.decompress_vec(block, &mut decompressed, FlushDecompress::Sync)?;
            let consumed =
                usize::try_from(self.inflate.total_in() - before).map_err(io::Error::other)?;
            block = &block[consumed..];
            // A call can return early with room to spare, so only a lack of progress is the end.
            if consumed == 0 && decompressed.len() == length {
                return parse_headers(&decompressed)
                    .ok_or_else(|| io::ErrorKind::InvalidData.into());
            }
            if decompressed.len() > HEADERS_BYTES_MAX {
                return Err(io::Error::other("header block exceeds the size limit"));
            }
            decompressed.reserve(1);
        }
    }
}

fn read_u32(bytes: &mut &[u8]) -> Option<u32> {
    bytes.split_off(..4)?.try_into().ok().map(u32::from_be_bytes)
}

fn parse_headers(mut block: &[u8]) -> Option<BTreeMap<String, String>> {
    let read_string = |block: &mut &[u8]| {
        let length = usize::try_from(read_u32(block)?).ok()?;
        String::from_utf8(block.split_off(..length)?.to_vec()).ok()
    };
    let count = read_u32(&mut block)?;
    (0..count)
        .map(|_| Some((read_string(&mut block)?.to_lowercase(), read_string(&mut block)?)))
        .collect()
}

/// A stream event received from the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// The stream was opened with these headers.
    Opened(BTreeMap<String, String>),
    /// Data was received.
    Data(Bytes),
    /// The client half-closed the stream.
    Ended,
    /// The client reset the stream.
    Reset,
}

/// The unread part of a data frame.
struct PartialFrame {
    stream: u32,
    remaining: usize,
    is_fin: bool,
}

/// Reads client frames and replies to control frames.
pub(super) struct Reader<R> {
    reader: R,
    data: Option<PartialFrame>,
    headers: HeaderDecoder,
    has_replied: bool,
    replies: mpsc::Sender<Vec<u8>>,
}

impl<R: AsyncRead + Unpin> Reader<R> {
    /// Creates a reader. The receiver of `replies` must be passed to [`write()`].
    pub(super) fn new(reader: R, replies: mpsc::Sender<Vec<u8>>) -> io::Result<Self> {
        Ok(Self { reader, data: None, headers: HeaderDecoder::new()?, has_replied: false, replies })
    }

    /// Returns the next event and its stream ID. Not cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<(u32, Event)> {
        loop {
            if let Some(data) = &mut self.data {
                let stream = data.stream;
                if data.remaining > 0 {
                    let mut chunk = BytesMut::with_capacity(data.remaining.min(CHUNK_BYTES));
                    let limit = u64::try_from(chunk.capacity().min(data.remaining))
                        .map_err(io::Error::other)?;
                    if (&mut self.reader).take(limit).read_buf(&mut chunk).await? == 0 {
                        return Err(io::ErrorKind::UnexpectedEof.into());
                    }
                    data.remaining -= chunk.len();
                    return Ok((stream, Event::Data(chunk.freeze())));
                }
                let is_fin = data.is_fin;
                self.data = None;
                if is_fin {
                    return Ok((stream, Event::Ended));
                }
            }
            let mut head = [0; 8];
            self.reader.read_exact(&mut head).await?;
            let [first, second, third, frame_type, flags, length @ ..] = head;
            let [high, middle, low] = length.map(usize::from);
            let (length, is_fin) = (high << 16 | middle << 8 | low, flags & FIN != 0);
            if first & CONTROL == 0 {
                let stream = u32::from_be_bytes([first, second, third, frame_type]);
                self.data = Some(PartialFrame { stream, remaining: length, is_fin });
            } else if let Some(event) = self.read_control_frame(frame_type, length, is_fin).await? {
                return Ok(event);
            }
        }
    }

    async fn read_control_frame(
        &mut self,
        frame_type: u8,
        length: usize,
        is_fin: bool,
    ) -> io::Result<Option<(u32, Event)>> {
        if length > HEADERS_BYTES_MAX {
            return Err(io::Error::other("control frame exceeds the size limit"));
        }
        let mut content = vec![0; length];
        self.reader.read_exact(&mut content).await?;
        let mut rest = &content[..];
        let stream = read_u32(&mut rest).unwrap_or(0);
        match frame_type {
            SYN_STREAM => {
                // Skip the associated stream ID and the priority.
                let headers = self.headers.decode(rest.get(6..).unwrap_or_default())?;
                self.reply(SYN_REPLY, stream, self.empty_header_block()).await?;
                self.has_replied = true;
                self.data = Some(PartialFrame { stream, remaining: 0, is_fin });
                return Ok(Some((stream, Event::Opened(headers))));
            }
            // The headers are unused, but must be decoded to keep the compression context in sync.
            HEADERS => drop(self.headers.decode(rest)?),
            RST_STREAM => return Ok(Some((stream, Event::Reset))),
            PING => self.reply(PING, stream, &[]).await?,
            _ => {}
        }
        Ok(None)
    }

    /// Returns an empty compressed header block: a zero count in a stored block, then a sync flush.
    fn empty_header_block(&self) -> &'static [u8] {
        const FIRST: &[u8] = &[0x78, 0x01, 0, 4, 0, 0xfb, 0xff, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff];
        if self.has_replied { &FIRST[2..] } else { FIRST }
    }

    async fn reply(&self, frame_type: u8, id: u32, rest: &[u8]) -> io::Result<()> {
        let length = u8::try_from(4 + rest.len()).map_err(io::Error::other)?;
        let mut frame = vec![CONTROL, VERSION, 0, frame_type, 0, 0, 0, length];
        frame.extend(id.to_be_bytes());
        frame.extend(rest);
        self.replies.send(frame).await.map_err(io::Error::other)
    }
}

/// Writes control replies and stream data until `chunks` is closed, then shuts down the writer.
pub(super) async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut replies: mpsc::Receiver<Vec<u8>>,
    mut chunks: mpsc::Receiver<Chunk>,
) -> io::Result<()> {
    loop {
        let (stream, content) = tokio::select! {
            // SYN_REPLY must precede any data on its stream.
            biased;
            Some(reply) = replies.recv() => {
                writer.write_all(&reply).await?;
                writer.flush().await?;
                continue;
            }
            chunk = chunks.recv() => match chunk {
                Some(chunk) => chunk,
                None => return writer.shutdown().await,
            },
        };
        let flags = if content.is_none() { FIN } else { 0 };
        for part in content
            .as_deref()
            .map_or_else(|| vec![&[][..]], |content| content.chunks(DATA_BYTES_MAX).collect())
        {
            writer.write_u32(stream).await?;
            writer
                .write_u32(
                    u32::from(flags) << 24 | u32::try_from(part.len()).map_err(io::Error::other)?,
                )
                .await?;
            writer.write_all(part).await?;
        }
        writer.flush().await?;
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::io::Write as _;

    use flate2::{Compression, write::DeflateEncoder};

    use super::*;

    /// Two zlib-generated header blocks of one session, each with `streamtype`, `port` and
    /// `requestid`.
    const BLOCKS: [&str; 2] = [
        "78f9e3c6a7c202253a703a2b294a4dcc851625aca9a0808614cb45a024cc64610024398b209198094adc8c0600000000ffff",
        "c2aa15540a2512d209000000ffff",
    ];

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len())
            .step_by(2)
            .map(|index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap())
            .collect()
    }

    /// The expected Adler-32 checksum comes from the specification.
    #[test]
    fn dictionary_matches_spec_checksum() {
        let (low, high) = dictionary().iter().fold((1_u32, 0), |(low, high), byte| {
            let low = (low + u32::from(*byte)) % 65521;
            (low, (high + low) % 65521)
        });
        assert_eq!(high << 16 | low, 0xe3c6_a7c2);
    }

    /// Returns the frames that open streams 1 and 3.
    pub(in crate::apiserver::streams) fn syn_stream_frames() -> Vec<u8> {
        let mut sent = Vec::new();
        for (stream, block) in [1, 3].into_iter().zip(BLOCKS.map(bytes)) {
            let length = u8::try_from(block.len() + 10).unwrap();
            sent.extend([CONTROL, VERSION, 0, SYN_STREAM, 0, 0, 0, length]);
            sent.extend([0, 0, 0, stream, 0, 0, 0, 0, 0, 0]);
            sent.extend(block);
        }
        sent
    }

    /// Returns the frames that open streams 1, 3, 5 and so on with these headers.
    pub(in crate::apiserver::streams) fn open_streams<'a>(
        streams: impl Iterator<Item = Vec<(&'a str, &'a str)>>,
    ) -> Vec<u8> {
        let number = |number: usize| u32::try_from(number).unwrap().to_be_bytes();
        // The zlib header and the dictionary checksum precede the first block.
        let mut deflate = DeflateEncoder::new(vec![0; 6], Compression::default());
        let mut sent = Vec::new();
        for (index, headers) in streams.enumerate() {
            deflate.write_all(&number(headers.len())).unwrap();
            for text in headers.into_iter().flat_map(|(name, value)| [name, value]) {
                deflate.write_all(&[&number(text.len())[..], text.as_bytes()].concat()).unwrap();
            }
            deflate.flush().unwrap();
            let block = std::mem::take(deflate.get_mut());
            sent.extend([CONTROL, VERSION, 0, SYN_STREAM]);
            sent.extend([number(block.len() + 10), number(2 * index + 1)].concat());
            sent.extend([0; 6]);
            sent.extend(block);
        }
        sent
    }

    async fn first_event(sent: &[u8]) -> io::Result<Event> {
        let (replies, _reply_rx) = mpsc::channel(1);
        Ok(Reader::new(sent, replies)?.next().await?.1)
    }

    #[tokio::test]
    async fn frames_and_headers_are_bounded() {
        let header = |bytes| open_streams([vec![("a", &*"a".repeat(bytes))]].into_iter());
        assert!(first_event(&header(HEADERS_BYTES_MAX / 2)).await.is_ok());
        let error = first_event(&header(4 * HEADERS_BYTES_MAX)).await.unwrap_err();
        assert_eq!(error.to_string(), "header block exceeds the size limit");
        let error = first_event(&[CONTROL, VERSION, 0, PING, 0, 1, 0, 1]).await.unwrap_err();
        assert_eq!(error.to_string(), "control frame exceeds the size limit");
        let data = [vec![0, 0, 0, 1, 0, 255, 255, 255], vec![0; 2 * CHUNK_BYTES]].concat();
        assert_eq!(first_event(&data).await.unwrap(), Event::Data(vec![0; CHUNK_BYTES].into()));
    }

    #[tokio::test]
    async fn exec_ignores_streams_beyond_those_requested() {
        let types = ["error", "stdin", "resize"];
        let mut sent = open_streams(types.into_iter().map(|name| vec![("streamtype", name)]));
        sent.extend([0, 0, 0, 5, 0, 0, 0, 1, b'r', 0, 0, 0, 3, 0, 0, 0, 1, b'i']);
        let io = tokio::io::join(io::Cursor::new(sent), tokio::io::sink());
        let (inbound, mut from_client) = mpsc::channel(4);
        let (_to_client, outbound) = mpsc::channel(4);
        relay(Box::new(io), 2, inbound, outbound).await;
        assert_eq!(from_client.recv().await, Some((0, Some("i".into()))));
        assert_eq!(from_client.recv().await, None);
    }

    #[tokio::test]
    async fn reads_session_and_writes_replies() {
        let mut sent = syn_stream_frames();
        sent.extend([CONTROL, VERSION, 0, PING, 0, 0, 0, 4, 0, 0, 0, 9]);
        sent.extend([0, 0, 0, 3, FIN, 0, 0, 2, b'h', b'i']);
        sent.extend([CONTROL, VERSION, 0, RST_STREAM, 0, 0, 0, 8, 0, 0, 0, 1, 0, 0, 0, 5]);
        let (replies, reply_rx) = mpsc::channel(8);
        let (chunks, chunk_rx) = mpsc::channel(8);
        let mut reader = Reader::new(&sent[..], replies).unwrap();
        for (stream, stream_type) in [(1, "error"), (3, "data")] {
            let headers = [("streamtype", stream_type), ("port", "80"), ("requestid", "0")];
            let headers = headers.map(|(name, value)| (name.to_owned(), value.to_owned()));
            assert_eq!(reader.next().await.unwrap(), (stream, Event::Opened(headers.into())));
        }
        assert_eq!(reader.next().await.unwrap(), (3, Event::Data("hi".into())));
        assert_eq!(reader.next().await.unwrap(), (3, Event::Ended));
        assert_eq!(reader.next().await.unwrap(), (1, Event::Reset));
        assert!(reader.next().await.is_err(), "client disconnected");
        drop(reader);
        chunks.send((3, Some("yes".into()))).await.unwrap();
        chunks.send((3, None)).await.unwrap();
        drop(chunks);
        let mut written = Vec::new();
        write(&mut written, reply_rx, chunk_rx).await.unwrap();
        let first = "80030002 00000014 00000001 7801 000400fbff00000000 000000ffff";
        let second = "80030002 00000012 00000003 000400fbff00000000 000000ffff";
        let rest = "80030006 00000004 00000009 00000003 00000003 796573 00000003 01000000";
        assert_eq!(written, bytes(&[first, second, rest].concat().replace(' ', "")));
    }
}
