//! One end of an HTTP/2 connection that sends any frame, also an invalid one.

use crate::edge::rig::HOST;
use std::io::{ErrorKind, Read, Write};

pub(crate) const MAGIC: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const ACK: u8 = 0x1;
pub(crate) const END_STREAM: u8 = 0x1;
pub(crate) const END_HEADERS: u8 = 0x4;
pub(crate) const PADDED: u8 = 0x8;
/// The flags of a HEADERS frame that is a whole message.
pub(crate) const WHOLE: u8 = END_STREAM | END_HEADERS;

pub(crate) const PROTOCOL_ERROR: u32 = 1;
pub(crate) const FLOW_CONTROL_ERROR: u32 = 3;
pub(crate) const STREAM_CLOSED: u32 = 5;
pub(crate) const FRAME_SIZE_ERROR: u32 = 6;
pub(crate) const REFUSED_STREAM: u32 = 7;
pub(crate) const CANCEL: u32 = 8;
pub(crate) const COMPRESSION_ERROR: u32 = 9;
pub(crate) const ENHANCE_YOUR_CALM: u32 = 11;

pub(crate) type Fields<'a> = [(&'a str, &'a str)];

/// A received frame. The fields of a HEADERS frame include those of its CONTINUATION frames.
#[derive(Debug, Default)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
    pub(crate) fields: Vec<(String, String)>,
}

impl Frame {
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// Returns the 32-bit number at `offset` of the payload.
    pub(crate) fn number(&self, offset: usize) -> u32 {
        u32::from_be_bytes(self.payload[offset..offset + 4].try_into().unwrap())
    }

    /// Returns the error code of a RST_STREAM or GOAWAY frame.
    pub(crate) fn error(&self) -> Option<u32> {
        match self.kind {
            RST_STREAM => Some(self.number(0)),
            GOAWAY => Some(self.number(4)),
            _ => None,
        }
    }
}

/// A whole message.
#[derive(Debug, Default)]
pub(crate) struct Received {
    /// The HEADERS frames: informational responses, the head, and trailers.
    pub(crate) heads: Vec<Frame>,
    pub(crate) body: String,
}

pub(crate) trait Transport: Read + Write {}
impl<T: Read + Write> Transport for T {}

pub(crate) struct Peer {
    stream: Box<dyn Transport>,
    pub(crate) decoder: loona_hpack::Decoder<'static>,
    /// The first frame of the other end.
    pub(crate) settings: Frame,
    /// Set if this end plays a backend: the client whose requests it gets through the proxy.
    pub(crate) client: Option<Box<Self>>,
    /// Such a backend sends its frames together, once it waits for something. Otherwise the proxy
    /// could cancel a request between two frames, and then rightly ignore the second.
    held: Vec<u8>,
}

/// Encodes fields as HPACK literals, which leave the dynamic table alone.
pub(crate) fn block(fields: &Fields<'_>) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        block.push(0);
        for text in [name, value] {
            block.extend(loona_hpack::encoder::encode_integer(text.len(), 7));
            block.extend(text.bytes());
        }
    }
    block
}

/// Returns the fields of a request for [`HOST`], followed by `more`.
pub(crate) fn request<'a>(method: &'a str, path: &'a str, more: &Fields<'a>) -> Vec<(&'a str, &'a str)> {
    [&[(":method", method), (":scheme", "https"), (":authority", HOST), (":path", path)], more].concat()
}

/// Returns the payload of a SETTINGS frame with one setting.
pub(crate) fn setting(id: u16, value: u32) -> Vec<u8> {
    [&id.to_be_bytes()[..], &value.to_be_bytes()].concat()
}

impl Peer {
    pub(crate) fn new(stream: impl Transport + 'static) -> Self {
        let stream = Box::new(stream);
        let decoder = loona_hpack::Decoder::new();
        Self { stream, decoder, settings: Frame::default(), client: None, held: Vec::new() }
    }

    /// Exchanges the prefaces as a client.
    pub(crate) fn greet(&mut self) -> &mut Self {
        self.write(MAGIC).exchange_settings()
    }

    /// Exchanges the prefaces as a server.
    pub(crate) fn welcome(&mut self) -> &mut Self {
        let mut magic = [0; MAGIC.len()];
        self.stream.read_exact(&mut magic).expect("a preface");
        assert_eq!(magic, MAGIC);
        self.send(SETTINGS, 0, 0, &[]).acknowledge_settings()
    }

    fn exchange_settings(&mut self) -> &mut Self {
        self.send(SETTINGS, 0, 0, &[]).acknowledge_settings();
        assert_eq!(self.until(SETTINGS).flags, ACK);
        self
    }

    fn acknowledge_settings(&mut self) -> &mut Self {
        self.settings = self.next().expect("a first frame");
        assert_eq!((self.settings.kind, self.settings.flags), (SETTINGS, 0));
        self.send(SETTINGS, ACK, 0, &[])
    }

    /// Returns a value from the other end's first SETTINGS frame.
    pub(crate) fn announced(&self, id: u16) -> Option<u32> {
        let position = self.settings.payload.chunks(6).position(|entry| entry[..2] == id.to_be_bytes())?;
        Some(self.settings.number(position * 6 + 2))
    }

    /// Writes bytes. A failure is ignored, because the other end may have closed with good reason.
    pub(crate) fn write(&mut self, bytes: &[u8]) -> &mut Self {
        self.held.extend(bytes);
        if self.client.is_none() {
            self.flush();
        }
        self
    }

    fn flush(&mut self) {
        let _ = self.stream.write_all(&std::mem::take(&mut self.held)).and_then(|()| self.stream.flush());
    }

    pub(crate) fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> &mut Self {
        self.write(&[&payload.len().to_be_bytes()[5..], &[kind, flags], &stream.to_be_bytes(), payload].concat())
    }

    /// Sends a field block, with CONTINUATION frames if it needs them.
    pub(crate) fn headers(&mut self, stream: u32, flags: u8, fields: &Fields<'_>) -> &mut Self {
        let block = block(fields);
        let last = block.chunks(16_384).count() - 1;
        for (position, part) in block.chunks(16_384).enumerate() {
            let (kind, first_flags) = if position == 0 { (HEADERS, flags & !END_HEADERS) } else { (CONTINUATION, 0) };
            self.send(kind, first_flags | if position == last { flags & END_HEADERS } else { 0 }, stream, part);
        }
        self
    }

    /// Returns the fields of a request, or those of a response if this end has a [`Self::client`].
    pub(crate) fn head<'a>(&self, method: &'a str, path: &'a str, more: &Fields<'a>) -> Vec<(&'a str, &'a str)> {
        if self.client.is_some() { [&[(":status", "200")], more].concat() } else { request(method, path, more) }
    }

    /// Sends a message without a body.
    pub(crate) fn get(&mut self, stream: u32, path: &str) -> &mut Self {
        self.headers(stream, WHOLE, &self.head("GET", path, &[]))
    }

    /// Starts a message and leaves its stream open.
    pub(crate) fn post(&mut self, stream: u32, more: &Fields<'_>) -> &mut Self {
        self.headers(stream, END_HEADERS, &self.head("POST", "/", more))
    }

    /// Returns the next frame, or `None` if the connection has ended. It answers a PING.
    pub(crate) fn next(&mut self) -> Option<Frame> {
        let mut frame = self.read_frame()?;
        if frame.kind == PING && frame.flags == 0 {
            self.send(PING, ACK, 0, &frame.payload);
        } else if frame.kind == HEADERS {
            while frame.flags & END_HEADERS == 0 {
                let more = self.read_frame()?;
                assert_eq!((more.kind, more.stream), (CONTINUATION, frame.stream));
                frame.flags |= more.flags;
                frame.payload.extend(more.payload);
            }
            let text = |bytes| String::from_utf8(bytes).unwrap();
            let fields = self.decoder.decode(&frame.payload).expect("valid HPACK");
            frame.fields = fields.into_iter().map(|(name, value)| (text(name), text(value))).collect();
        }
        Some(frame)
    }

    /// Reads a frame, and checks the rules of sections 4.1 and 4.2 that apply to every sender.
    fn read_frame(&mut self) -> Option<Frame> {
        self.flush();
        let mut header = [0; 9];
        if let Err(error) = self.stream.read_exact(&mut header) {
            assert!(!matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "no frame arrived");
            return None;
        }
        let [high, middle, low, kind, flags, stream @ ..] = header;
        let mut payload = vec![0; usize::from_be_bytes([0, 0, 0, 0, 0, high, middle, low])];
        let defined = [0x9, 0x2d, 0, 0, ACK, 0xc, ACK, 0, 0, END_HEADERS][usize::from(kind)];
        assert!(payload.len() <= 16_384 && flags & !defined == 0 && stream[0] < 0x80, "{header:?}");
        self.stream.read_exact(&mut payload).ok()?;
        Some(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload, fields: Vec::new() })
    }

    /// Returns the next frame that `wanted` accepts.
    pub(crate) fn find(&mut self, wanted: impl Fn(&Frame) -> bool) -> Option<Frame> {
        std::iter::from_fn(|| self.next()).find(wanted)
    }

    /// Returns the next frame of a type. No error may come before it.
    pub(crate) fn until(&mut self, kind: u8) -> Frame {
        let frame = self.find(|frame| frame.kind == kind || frame.error().is_some()).expect("an open connection");
        assert_eq!(frame.kind, kind, "{frame:?}");
        frame
    }

    /// Sends a PING, and returns the frames that arrive before its answer.
    pub(crate) fn sync(&mut self) -> Vec<Frame> {
        self.send(PING, 0, 0, b"in order");
        let frames = std::iter::repeat_with(|| self.next().expect("an open connection"));
        frames.take_while(|frame| frame.kind != PING || frame.payload != b"in order").collect()
    }

    /// Reads the rest of the message on `stream`.
    pub(crate) fn message(&mut self, stream: u32) -> Received {
        let mut message = Received::default();
        loop {
            let is_relevant =
                |frame: &Frame| frame.kind == GOAWAY || frame.stream == stream && frame.kind != WINDOW_UPDATE;
            let frame = self.find(is_relevant).expect("an open connection");
            let is_last = frame.flags & END_STREAM != 0;
            match frame.kind {
                HEADERS => message.heads.push(frame),
                DATA => message.body += &String::from_utf8_lossy(&frame.payload),
                _ => panic!("{frame:?}"),
            }
            if is_last {
                return message;
            }
        }
    }

    /// Expects that the client gets 200 on `stream`, and returns the body in lower case.
    pub(crate) fn answered(&mut self, stream: u32) -> String {
        self.flush();
        let response = match &mut self.client {
            Some(client) => client.message(stream),
            None => self.message(stream),
        };
        assert_eq!(response.heads[0].field(":status"), Some("200"));
        response.body.to_lowercase()
    }

    /// Sends a new request through the proxy, and returns the next head on this connection.
    pub(crate) fn next_head(&mut self) -> Frame {
        if self.client.is_some() {
            self.sync();
        }
        match &mut self.client {
            Some(client) => client.get(1001, "/"),
            None => self.get(1001, "/"),
        };
        self.find(|frame| matches!(frame.kind, HEADERS | GOAWAY)).filter(|frame| frame.kind == HEADERS).expect("a head")
    }

    /// Expects that the connection still serves requests.
    pub(crate) fn works(&mut self) {
        let stream = if self.client.is_some() { self.next_head().stream } else { 1001 };
        self.get(stream, "/").answered(1001);
    }

    /// Expects GOAWAY and the end of the connection. Section 5.4 allows PROTOCOL_ERROR in place of
    /// any more specific code.
    pub(crate) fn connection_error(&mut self, code: u32) {
        let frame = self.find(|frame| frame.kind == GOAWAY).expect("GOAWAY");
        assert!([code, PROTOCOL_ERROR].contains(&frame.number(4)), "{frame:?}");
        self.closes();
    }

    /// Expects RST_STREAM, or GOAWAY, which section 5.4.1 allows in its place.
    pub(crate) fn stream_error(&mut self, code: u32) {
        let frame = self.find(|frame| frame.error().is_some()).expect("RST_STREAM or GOAWAY");
        assert!([Some(code), Some(PROTOCOL_ERROR)].contains(&frame.error()), "{frame:?}");
    }

    /// Expects the treatment of a malformed message (section 8.1.1): a stream error, or 400. A
    /// response must not reach the client as a whole.
    pub(crate) fn malformed(&mut self) {
        match self.find(|frame| frame.kind == HEADERS || frame.error().is_some()) {
            Some(frame) => {
                assert!(frame.error() == Some(PROTOCOL_ERROR) || frame.field(":status") == Some("400"), "{frame:?}");
            }
            // nginx ends the connection to its backend instead.
            None => assert!(self.client.is_some(), "no refusal arrived"),
        }
        let Some(client) = &mut self.client else { return };
        let is_refusal = |frame: &Frame| frame.error().is_some() || frame.field(":status") == Some("502");
        let end = client.find(|frame| is_refusal(frame) || frame.stream == 1 && frame.flags & END_STREAM != 0);
        assert!(end.as_ref().is_some_and(is_refusal), "{end:?}");
    }

    /// Expects the end of the connection, and no successful response before it.
    pub(crate) fn closes(&mut self) {
        let response = self.find(|frame| frame.field(":status") == Some("200"));
        assert!(response.is_none(), "{response:?}");
    }
}
