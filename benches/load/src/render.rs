//! Encodes keys, values and request bodies directly, bypassing the generated message types.
//!
//! Each value starts with a stamp that identifies the key, client and request, so it can be
//! verified when read back. The rest is filler derived from the seed.

use base64::{Engine, engine::general_purpose::STANDARD};

use super::{
    plan::{Op, Plan, Protocol},
    wire::Method,
};

/// Key length: a prefix and twelve digits. A multiple of three, so its base64 encoding needs no
/// padding.
pub(crate) const KEY_BYTES: usize = 18;
const KEY_PREFIX: &[u8; 6] = b"bench/";
const KEY_BASE64_BYTES: usize = KEY_BYTES / 3 * 4;
/// Length of the stamp at the start of each value. Also a multiple of three.
pub(crate) const STAMP_BYTES: usize = 24;
const STAMP_BASE64_BYTES: usize = STAMP_BYTES / 3 * 4;

/// A small seeded PRNG (splitmix64), sufficient for distributing keys.
#[derive(Clone, Debug)]
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// Returns a number below `bound`. Modulo bias is negligible at these sizes.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound
    }
}

/// Identifies the request that wrote a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Key index.
    pub(crate) key: u64,
    /// Per-client sequence number.
    pub(crate) sequence: u64,
    /// Client index.
    pub(crate) client: u32,
    /// Run ID, used to detect values written with a different seed.
    pub(crate) run: u32,
}

impl Stamp {
    fn to_bytes(self) -> [u8; STAMP_BYTES] {
        let mut bytes = [0; STAMP_BYTES];
        bytes[..8].copy_from_slice(&self.key.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.sequence.to_be_bytes());
        bytes[16..20].copy_from_slice(&self.client.to_be_bytes());
        bytes[20..].copy_from_slice(&self.run.to_be_bytes());
        bytes
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let u64_at = |offset: usize| {
            Some(u64::from_be_bytes(bytes.get(offset..offset + 8)?.try_into().ok()?))
        };
        let u32_at = |offset: usize| {
            Some(u32::from_be_bytes(bytes.get(offset..offset + 4)?.try_into().ok()?))
        };
        Some(Self { key: u64_at(0)?, sequence: u64_at(8)?, client: u32_at(16)?, run: u32_at(20)? })
    }
}

/// The operation of a single request, with mixed workloads resolved to a read or a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Put,
    Get,
    Serializable,
    Txn,
}

impl Action {
    pub(crate) fn method(self) -> Method {
        match self {
            Self::Put => Method::Put,
            Self::Get | Self::Serializable => Method::Range,
            Self::Txn => Method::Txn,
        }
    }

    pub(crate) fn writes(self) -> bool {
        matches!(self, Self::Put | Self::Txn)
    }
}

/// Encodes the request bodies of one run.
#[derive(Debug)]
pub(crate) struct Renderer {
    protocol: Protocol,
    op: Op,
    read_percent: u64,
    run: u32,
    value_bytes: usize,
    /// The bytes that follow the stamp.
    filler: Vec<u8>,
    filler_base64: Vec<u8>,
}

impl Renderer {
    pub(crate) fn new(plan: &Plan) -> Self {
        let mut rng = Rng::new(plan.seed);
        let run = u32::try_from(rng.next() >> 32).unwrap_or(0);
        let length = plan.value_bytes.saturating_sub(STAMP_BYTES);
        let filler: Vec<u8> =
            std::iter::repeat_with(|| rng.next().to_be_bytes()).flatten().take(length).collect();
        Self {
            protocol: plan.protocol,
            op: plan.op,
            read_percent: plan.read_percent.into(),
            run,
            value_bytes: plan.value_bytes,
            filler_base64: STANDARD.encode(&filler).into_bytes(),
            filler,
        }
    }

    /// Chooses the operation for the next request.
    pub(crate) fn next_action(&self, rng: &mut Rng) -> Action {
        match self.op {
            Op::Put => Action::Put,
            Op::Get => Action::Get,
            Op::Serializable => Action::Serializable,
            Op::Txn => Action::Txn,
            Op::Mixed if rng.below(100) < self.read_percent => Action::Get,
            Op::Mixed => Action::Put,
        }
    }

    /// Returns the stamp for a write.
    pub(crate) fn stamp(&self, key: u64, sequence: u64, client: u32) -> Stamp {
        Stamp { key, sequence, client, run: self.run }
    }

    /// Encodes a request into `body`, replacing its contents.
    pub(crate) fn write_body(&self, body: &mut Vec<u8>, action: Action, stamp: Stamp) {
        body.clear();
        match self.protocol {
            Protocol::Grpc => self.protobuf(body, action, stamp),
            Protocol::Http => self.json(body, action, stamp),
        }
    }

    fn protobuf(&self, body: &mut Vec<u8>, action: Action, stamp: Stamp) {
        let key = key(stamp.key);
        match action {
            Action::Put => self.put_message(body, &key, stamp),
            Action::Get | Action::Serializable => {
                encode_field(body, 1, &key);
                if action == Action::Serializable {
                    body.extend_from_slice(&[7 << 3, 1]);
                }
            }
            Action::Txn => {
                // compare { result: GREATER, target: VERSION, key, version: 0 }. Both branches put,
                // so each transaction performs one write whether or not the key exists.
                let mut compare = vec![1 << 3, 1];
                encode_field(&mut compare, 3, &key);
                compare.extend_from_slice(&[4 << 3, 0]);
                let mut put = vec![];
                self.put_message(&mut put, &key, stamp);
                let mut op = vec![];
                encode_field(&mut op, 2, &put);
                encode_field(body, 1, &compare);
                encode_field(body, 2, &op);
                encode_field(body, 3, &op);
            }
        }
    }

    fn put_message(&self, out: &mut Vec<u8>, key: &[u8], stamp: Stamp) {
        encode_field(out, 1, key);
        out.push(2 << 3 | 2);
        prost::encoding::encode_varint(self.value_bytes as u64, out);
        let stamp = stamp.to_bytes();
        out.extend_from_slice(&stamp[..self.value_bytes.min(STAMP_BYTES)]);
        out.extend_from_slice(&self.filler);
    }

    fn json(&self, body: &mut Vec<u8>, action: Action, stamp: Stamp) {
        let mut key_text = [0; KEY_BASE64_BYTES];
        base64(&key(stamp.key), &mut key_text);
        match action {
            Action::Put => self.put_object(body, &key_text, stamp),
            Action::Get => append_all(body, &[b"{\"key\":\"", &key_text, b"\"}"]),
            Action::Serializable => {
                append_all(body, &[b"{\"key\":\"", &key_text, b"\",\"serializable\":true}"]);
            }
            Action::Txn => {
                let mut put = vec![];
                self.put_object(&mut put, &key_text, stamp);
                let parts: [&[u8]; 7] = [
                    b"{\"compare\":[{\"result\":\"GREATER\",\"target\":\"VERSION\",\"version\":\"0\",\"key\":\"",
                    &key_text,
                    b"\"}],\"success\":[{\"requestPut\":",
                    &put,
                    b"}],\"failure\":[{\"requestPut\":",
                    &put,
                    b"}]}",
                ];
                append_all(body, &parts);
            }
        }
    }

    fn put_object(&self, out: &mut Vec<u8>, key_text: &[u8], stamp: Stamp) {
        append_all(out, &[b"{\"key\":\"", key_text, b"\",\"value\":\""]);
        let stamp = stamp.to_bytes();
        if self.value_bytes >= STAMP_BYTES {
            let mut text = [0; STAMP_BASE64_BYTES];
            base64(&stamp, &mut text);
            append_all(out, &[&text, &self.filler_base64]);
        } else {
            out.extend_from_slice(STANDARD.encode(&stamp[..self.value_bytes]).as_bytes());
        }
        out.extend_from_slice(b"\"}");
    }

    /// Checks that this run wrote `value` under `key`. Returns the stamp if the value is long
    /// enough to hold one.
    pub(crate) fn check(&self, key: u64, value: &[u8]) -> Result<Option<Stamp>, String> {
        if value.len() != self.value_bytes {
            return Err(format!("{} bytes instead of {}", value.len(), self.value_bytes));
        }
        let Some((start, rest)) = value.split_at_checked(STAMP_BYTES) else { return Ok(None) };
        let stamp = Stamp::from_bytes(start).ok_or("no stamp")?;
        if stamp.key != key || stamp.run != self.run {
            return Err(format!("stamp of another key or run: {stamp:?}"));
        }
        if rest != self.filler {
            return Err("filler differs".into());
        }
        Ok(Some(stamp))
    }
}

/// Returns the key with the given index.
pub(crate) fn key(number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'0'; KEY_BYTES];
    key[..KEY_PREFIX.len()].copy_from_slice(KEY_PREFIX);
    let mut rest = number;
    for digit in key[KEY_PREFIX.len()..].iter_mut().rev() {
        *digit = b'0' + u8::try_from(rest % 10).expect("a digit");
        rest /= 10;
    }
    key
}

fn base64(input: &[u8], output: &mut [u8]) {
    STANDARD.encode_slice(input, output).expect("output is sized for the encoded input");
}

fn append_all(out: &mut Vec<u8>, parts: &[&[u8]]) {
    for part in parts {
        out.extend_from_slice(part);
    }
}

/// Appends a length-delimited protobuf field. `number` must be below 16.
pub(crate) fn encode_field(out: &mut Vec<u8>, number: u8, data: &[u8]) {
    out.push(number << 3 | 2);
    prost::encoding::encode_varint(data.len() as u64, out);
    out.extend_from_slice(data);
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use tripod_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest, request_op::Request};

    fn renderer(op: Op, protocol: Protocol, value_bytes: usize) -> Renderer {
        Renderer::new(&Plan { op, protocol, value_bytes, ..Plan::default() })
    }

    fn render(renderer: &Renderer, action: Action) -> (Vec<u8>, Stamp) {
        let stamp = renderer.stamp(42, 7, 3);
        let mut body = b"old".to_vec();
        renderer.write_body(&mut body, action, stamp);
        (body, stamp)
    }

    #[test]
    fn protobuf_bodies_decode_as_etcd_messages() {
        for value_bytes in [0, 5, 24, 256, 100_000] {
            let renderer = renderer(Op::Put, Protocol::Grpc, value_bytes);
            let (body, stamp) = render(&renderer, Action::Put);
            let put = PutRequest::decode(body.as_slice()).unwrap();
            assert_eq!(put.key, &b"bench/000000000042"[..]);
            let want = (value_bytes >= STAMP_BYTES).then_some(stamp);
            assert_eq!(renderer.check(42, &put.value), Ok(want), "{value_bytes}");

            let (body, _) = render(&renderer, Action::Txn);
            let txn = TxnRequest::decode(body.as_slice()).unwrap();
            assert_eq!((txn.compare.len(), txn.compare[0].key.as_ref()), (1, &put.key[..]));
            for ops in [&txn.success, &txn.failure] {
                assert_eq!(ops[0].request, Some(Request::RequestPut(put.clone())));
            }
        }
        for (action, serializable) in [(Action::Get, false), (Action::Serializable, true)] {
            let (body, _) = render(&renderer(Op::Get, Protocol::Grpc, 10), action);
            let range = RangeRequest::decode(body.as_slice()).unwrap();
            assert_eq!((range.key.len(), range.serializable), (KEY_BYTES, serializable));
        }
    }

    #[test]
    fn json_bodies_carry_the_same_values() {
        for value_bytes in [0, 5, 24, 25, 256] {
            let renderer = renderer(Op::Put, Protocol::Http, value_bytes);
            let (body, _) = render(&renderer, Action::Put);
            let put: serde_json::Value = serde_json::from_slice(&body).unwrap();
            let value = STANDARD.decode(put["value"].as_str().unwrap()).unwrap();
            assert!(renderer.check(42, &value).is_ok(), "{value_bytes}");
            let (body, _) = render(&renderer, Action::Txn);
            let txn: serde_json::Value = serde_json::from_slice(&body).unwrap();
            assert_eq!(txn["success"][0]["requestPut"], put);
        }
        let (body, _) = render(&renderer(Op::Get, Protocol::Http, 0), Action::Serializable);
        let range: serde_json::Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(range["serializable"], true);
    }

    #[test]
    fn detects_incorrect_value() {
        let renderer = renderer(Op::Put, Protocol::Grpc, 64);
        let (body, _) = render(&renderer, Action::Put);
        let mut value = PutRequest::decode(body.as_slice()).unwrap().value.to_vec();
        assert!(renderer.check(43, &value).is_err(), "value of another key");
        assert!(renderer.check(42, &value[1..]).is_err(), "wrong length");
        value[60] ^= 1;
        assert!(renderer.check(42, &value).is_err(), "flipped bit");
    }

    #[test]
    fn mixed_workload_honors_read_percent() {
        let plan = Plan { op: Op::Mixed, read_percent: 80, ..Plan::default() };
        let (renderer, mut rng) = (Renderer::new(&plan), Rng::new(1));
        let reads = (0..10_000).filter(|_| renderer.next_action(&mut rng) == Action::Get).count();
        assert!((7_800..8_200).contains(&reads), "{reads}");
    }
}
