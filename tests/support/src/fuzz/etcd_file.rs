//! Imports a database file that is corrupted past its meta pages. Import may succeed or fail, but
//! must not panic.

use std::{
    io::Cursor,
    sync::{Arc, OnceLock},
};

use tripod_storage::{
    apply::LastApplied,
    bbolt::{Reader, Writer},
    engine::{Engine, MemoryEngine},
    etcd::{file_status, import},
};

/// Size of the checksummed meta pages.
const META_BYTES: usize = 2 * 4096;

static SAMPLE: OnceLock<Vec<u8>> = OnceLock::new();

/// Each entry of `changes` is an offset past the meta pages and the byte to write there.
pub fn run(changes: &[(u16, u8)]) {
    let mut bytes =
        SAMPLE.get_or_init(|| sample().expect("failed to build the sample file")).clone();
    for &(offset, value) in changes {
        if let Some(byte) = bytes.get_mut(META_BYTES + usize::from(offset)) {
            *byte = value;
        }
    }
    let Ok(reader) = Reader::open(bytes) else { return };
    drop(file_status(&reader));
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mark = LastApplied { index: 0, payload: Default::default() };
    drop(import(&reader, &engine, &mark, None));
}

fn sample() -> Option<Vec<u8>> {
    let mut writer = Writer::new(Cursor::new(Vec::new())).ok()?;
    for bucket in ["alarm", "auth", "authUsers", "key", "lease", "meta"] {
        writer.bucket(bucket.as_bytes()).ok()?;
        for revision in 2_u64..if bucket == "key" { 400 } else { 4 } {
            let key = [&revision.to_be_bytes()[..], b"_", &[0; 8]].concat();
            writer.put(&key, b"\x0a\x02k2\x10\x03\x18\x03\x20\x01\x2a\x02v2").ok()?;
        }
    }
    Some(writer.finish().ok()?.0.into_inner())
}
