//! Corruption must be detected and reported, never repaired by dropping data.

use super::*;
use crate::{
    disk::Disk as _,
    log::record::{
        HEADER_USED_BYTES, Header, Kind, RECORD_HEADER_BYTES, RecordCodec, decode_segment_header,
        record_bytes,
    },
};

/// Copies all files to a new disk, passing each through `modify`.
fn copy(disk: &FaultDisk, modify: impl Fn(&str, &mut Vec<u8>)) -> FaultDisk {
    let copy = FaultDisk::new(99);
    for name in disk.list().unwrap() {
        let mut bytes = disk.contents(&name).unwrap();
        modify(&name, &mut bytes);
        let file = copy.create(&name).unwrap();
        file.write_at(&bytes, 0).unwrap();
        file.sync().unwrap();
    }
    copy.sync().unwrap();
    copy
}

/// Creates a log of several segments, with a sync after every entry.
fn sample() -> FaultDisk {
    let disk = FaultDisk::new(1);
    let mut wal = open(&disk).unwrap();
    wal.set_meta(1, b"vote").unwrap();
    for index in 1..=40 {
        fill(&mut wal, index, index, 1000);
        wal.sync().unwrap();
        if index == 20 {
            wal.truncate_after(Some(18)).unwrap();
            fill(&mut wal, 19, 20, 900);
        }
    }
    disk
}

#[test]
fn last_record_is_kept_aside_whichever_byte_is_damaged() {
    let disk = FaultDisk::new(1);
    let mut wal = open(&disk).unwrap();
    fill(&mut wal, 1, 1, 40);
    wal.sync().unwrap();
    let name = disk.list().unwrap().into_iter().find(|name| name.ends_with(".wal")).unwrap();
    let bytes = disk.contents(&name).unwrap();
    let start = bytes.windows(40).position(|part| part == payload(1, 40)).unwrap();
    for offset in start - RECORD_HEADER_BYTES..start + 40 {
        // As after a power loss that has taken the watermark.
        let damaged = copy(&disk, |file, bytes| match file == name {
            true => bytes[offset] ^= 0x40,
            false => bytes.fill(0),
        });
        let options = WalOptions { keeps_dropped: true, ..SMALL };
        assert!(indexes(&Wal::open_in(Arc::new(damaged.clone()), options).unwrap()).is_empty());
        let kept = damaged.contents("00000001.dropped");
        assert!(kept.is_some_and(|kept| kept.len() >= RECORD_HEADER_BYTES + 40), "{offset}");
    }
}

#[test]
fn bit_flip_is_reported_and_never_drops_synced_entry() {
    let disk = sample();
    let names: Vec<String> = disk.list().unwrap();
    let segments: Vec<&String> = names.iter().filter(|name| name.ends_with(".wal")).collect();
    assert!(segments.len() >= 3, "{names:?}");
    let all = indexes(&open(&copy(&disk, |_, _| ())).unwrap());
    let offsets = (100..16_000).rev();
    let last_bytes = disk.contents(segments[segments.len() - 1]).unwrap();
    // The last batch is one 1024-byte entry, followed by zeros.
    let end = offsets.clone().find(|&pos| last_bytes[pos] != 0).unwrap();
    let last_batch = end.next_multiple_of(8) - 1024;

    let (mut detected, mut harmless) = (0, 0);
    for (position, name) in segments.iter().enumerate() {
        let is_last = position + 1 == segments.len();
        for offset in (0..if is_last { last_batch } else { 16 << 10 }).step_by(11) {
            let corrupted = copy(&disk, |file_name, bytes| {
                if file_name == name.as_str() {
                    bytes[offset] ^= 1 << (offset % 8);
                }
            });
            match open(&corrupted) {
                Ok(wal) => {
                    assert_eq!(indexes(&wal), all, "{name} at {offset}");
                    harmless += 1;
                }
                Err(Error::Corrupt { subject, .. }) => {
                    assert!(subject.contains(name.as_str()), "{name} at {offset}: {subject}");
                    let (_, pos) = subject.rsplit_once("offset ").unwrap();
                    let pos: usize = pos.parse().unwrap();
                    assert!(pos <= offset && offset < pos + 4096, "{name} at {offset}: {subject}");
                    detected += 1;
                }
                Err(other) => panic!("{name} at {offset}: {other}"),
            }
        }
    }
    // Only flips in header padding, record padding or the space after a seal may go undetected.
    assert!(detected > 2 * harmless, "{detected} detected, {harmless} harmless");
}

#[test]
fn watermark_detects_corruption_in_last_batch() {
    let disk = sample();
    let name = disk.list().unwrap().into_iter().rfind(|name| name.ends_with(".wal")).unwrap();
    let bytes = disk.contents(&name).unwrap();
    let end = bytes.iter().rposition(|byte| *byte != 0).unwrap();
    let corrupted = copy(&disk, |file_name, bytes| {
        if file_name == name {
            bytes[end] ^= 1;
        }
    });
    let error = open(&corrupted).unwrap_err();
    assert!(
        matches!(error, Error::Corrupt { .. }),
        "the entry may have been acknowledged: {error}"
    );
    // After a power loss, the watermark may be stale or missing.
    corrupted.remove(watermark::FILE).unwrap();
    assert_eq!(open(&corrupted).unwrap().bounds(), Some((1, 39)));
}

#[test]
fn detects_missing_segment() {
    let disk = sample();
    let segments: Vec<String> =
        disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal")).collect();
    for name in &segments {
        let corrupted = copy(&disk, |_, _| ());
        corrupted.remove(name).unwrap();
        let error = open(&corrupted).unwrap_err();
        assert!(matches!(error, Error::Corrupt { .. }), "{name}: {error}");
        assert!(error.to_string().contains("file is missing"), "{name}: {error}");
    }
}

#[test]
fn missing_segments_can_be_restored_after_failed_open() {
    let disk = sample();
    let segments = || disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal"));
    let names: Vec<String> = segments().collect();
    for name in &names {
        disk.rename(name, &format!("{name}.away")).unwrap();
    }
    let error = open(&disk).unwrap_err().to_string();
    assert!(error.contains(names.last().unwrap()), "{error}");
    assert_eq!(segments().count(), 0);
    for name in &names {
        disk.rename(&format!("{name}.away"), name).unwrap();
    }
    assert_eq!(open(&disk).unwrap().bounds(), open(&sample()).unwrap().bounds());
}

#[test]
fn detects_truncated_segment() {
    let disk = sample();
    for name in disk.list().unwrap().iter().filter(|name| name.ends_with(".wal")) {
        for len in [0, 100, 4096, 6000, 8192] {
            let corrupted = copy(&disk, |file_name, bytes| {
                if file_name == name {
                    bytes.truncate(len);
                }
            });
            let error = open(&corrupted).unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }), "{name} to {len}: {error}");
        }
    }
}

#[test]
fn detects_swapped_segments() {
    let disk = sample();
    let segments: Vec<String> =
        disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal")).collect();
    disk.rename(&segments[0], "x").unwrap();
    disk.rename(&segments[1], &segments[0]).unwrap();
    disk.rename("x", &segments[1]).unwrap();
    disk.kill_process();
    let error = open(&disk).unwrap_err().to_string();
    assert!(error.contains("header belongs to segment 2"), "{error}");
}

/// Simulates a torn write: entry 1 is synced, and of the batch with entries 2 to 4, entry 2 never
/// reached the disk.
fn torn(with_later_batch: bool) -> FaultDisk {
    let disk = FaultDisk::new(1);
    let mut wal = open(&disk).unwrap();
    fill(&mut wal, 1, 1, 1000);
    wal.sync().unwrap();
    let start = wal.written;
    fill(&mut wal, 2, 4, 1000);
    wal.sync().unwrap();
    if with_later_batch {
        fill(&mut wal, 5, 5, 1000);
        wal.sync().unwrap();
    }
    let start = usize::try_from(start).unwrap();
    let torn = copy(&disk, |name, bytes| {
        if name.ends_with(".wal") {
            bytes[start..start + 1024].fill(0);
        }
    });
    torn.remove(watermark::FILE).unwrap();
    torn
}

#[test]
fn torn_batch_is_truncated_permanently() {
    let disk = torn(false);
    let mut wal = open(&disk).unwrap();
    assert_eq!(wal.bounds(), Some((1, 1)));
    // Append an entry of the same size, so that the stale entry 3 lines up with it.
    fill(&mut wal, 2, 2, 1000);
    wal.sync().unwrap();
    drop(wal);
    assert_eq!(open(&disk).unwrap().bounds(), Some((1, 2)));
}

#[test]
fn hole_in_synced_data_is_corruption() {
    let error = open(&torn(true)).unwrap_err().to_string();
    assert!(error.contains("0000000000000001.wal at offset "), "{error}");
    assert!(error.contains("restore this member from a peer or a backup"), "{error}");
}

#[test]
fn read_detects_corruption_after_open() {
    let disk = sample();
    disk.kill_process();
    let wal = open(&disk).unwrap();
    let name = disk.list().unwrap().into_iter().find(|name| name.ends_with(".wal")).unwrap();
    assert!(disk.flip_bit(&name, 4096 + 24 + 3000, 2));
    let error = wal.read(1, 10, usize::MAX).unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }), "{error}");
}

/// CVE-2020-15106: the reader trusted a length field.
#[test]
fn rejects_forged_length() {
    let disk = sample();
    for len in [u32::MAX, 1 << 31, 12_000, 0] {
        let corrupted = copy(&disk, |name, bytes| {
            if name.ends_with(".wal") {
                bytes[4096 + 4..4096 + 8].copy_from_slice(&len.to_le_bytes());
            }
        });
        let opened = open(&corrupted);
        assert!(matches!(opened, Err(Error::Corrupt { .. })), "{len}: {opened:?}");
    }
}

/// CVE-2020-15112: an attacker with write access can also forge checksums. A noncontiguous entry
/// must be reported as corruption. Other forged fields must not cause a panic, and lengths must not
/// be trusted.
#[test]
fn handles_forged_headers_with_valid_checksums() {
    let disk = sample();
    let (mut entries, mut others) = (0, 0);
    for (name, pos, header) in records(&disk) {
        let mut forgeries = Vec::new();
        for index in [0, 1, header.index ^ 1, 1 << 40, u64::MAX - 1, u64::MAX] {
            forgeries.push(Header { index, ..header });
        }
        for len in [0, header.len + 24, 12_000, 1 << 31, u32::MAX] {
            forgeries.push(Header { len, ..header });
        }
        for synced in [0, 1 << 31, u32::MAX] {
            forgeries.push(Header { synced, ..header });
        }
        for forged in forgeries.into_iter().filter(|forged| *forged != header) {
            let corrupted = copy(&disk, |other, bytes| {
                if *other == *name {
                    forge(bytes, pos, forged);
                }
            });
            let opened = open(&corrupted);
            let is_wrong_entry = header.kind == Kind::Entry && forged.index != header.index;
            if is_wrong_entry {
                assert!(matches!(opened, Err(Error::Corrupt { .. })), "{name} {pos}: {forged:?}");
                entries += 1;
            } else {
                // Expect either an error or ordered entries, but no panic.
                if let Ok(wal) = opened {
                    assert!(indexes(&wal).is_sorted(), "{name} {pos}: {forged:?}");
                }
                others += 1;
            }
        }
    }
    assert!(entries > 100 && others > 100, "too few forgeries: {entries} and {others}");
}

/// Returns the file name, offset and header of every record.
fn records(disk: &FaultDisk) -> Vec<(String, usize, Header)> {
    let mut headers = Vec::new();
    for name in disk.list().unwrap().into_iter().filter(|name| name.ends_with(".wal")) {
        let bytes = disk.contents(&name).unwrap();
        let (_, codec) = segment_header(&bytes);
        let mut pos = 4096;
        while let Some(raw) = bytes.get(pos..pos + RECORD_HEADER_BYTES) {
            let Some(header) = codec.parse(raw.try_into().unwrap()) else { break };
            headers.push((name.clone(), pos, header));
            pos += record_bytes(header.len as usize);
        }
    }
    headers
}

fn segment_header(bytes: &[u8]) -> (u64, RecordCodec) {
    let raw = bytes[..HEADER_USED_BYTES].try_into().unwrap();
    decode_segment_header(raw, bytes.len() as u64).unwrap()
}

/// Overwrites a record header, with a checksum over as much of the claimed payload as exists.
fn forge(bytes: &mut [u8], pos: usize, forged: Header) {
    let (_, codec) = segment_header(bytes);
    let start = pos + RECORD_HEADER_BYTES;
    let end = start.saturating_add(forged.len as usize).min(bytes.len());
    let payload = bytes[start..end].to_vec();
    let len = u32::try_from(payload.len()).unwrap();
    let mut encoded = Vec::new();
    codec.encode(Header { len, ..forged }, &[&payload], &mut encoded);
    bytes[pos..start].copy_from_slice(&encoded[..RECORD_HEADER_BYTES]);
    // If the length exceeds the file, no checksum can match.
    bytes[pos + 4..pos + 8].copy_from_slice(&forged.len.to_le_bytes());
}
